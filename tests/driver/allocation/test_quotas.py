"""``mesh quota`` against the driver's handler and journal."""

import asyncio
import json
import time
from contextlib import closing
from unittest.mock import Mock
from urllib.parse import parse_qs, unquote

import msgspec
import pytest
from click.testing import CliRunner

from computemesh.driver.allocation.quotas import Quota, get_quotas
from computemesh.driver.api.quotas import QuotasHandler
from computemesh.driver.cli import quota as cli
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import CertificateInfo, ClusterState
from computemesh.driver.state.recovery import open_journal
from computemesh.exceptions import RequestRejectedError
from computemesh.models.clusters import ClusterInfo
from computemesh.security.certificates import Role


class DirectClient:
    """Calls the handler without a connection."""

    def __init__(self, events):
        self.events, self.user, self.role = events, "admin", Role.ADMIN

    def request(self, method, url, body=None):
        path, _, query = url.partition("?")
        handler = QuotasHandler.__new__(QuotasHandler)
        cluster = Mock(describe=lambda: ClusterInfo("c1", "ann", slots=3, demand=40))
        handler.events, handler.clusters = self.events, Mock(list=lambda user: [cluster] * (user == "ann"))
        handler.peer, handler.request = Mock(role=self.role), Mock(body=json.dumps(body).encode())
        handler.peer.name = self.user
        handler.write_json, handler.set_status, handler.get_query_arguments = Mock(), Mock(), parse_qs(query).get
        asyncio.run(getattr(handler, method)(*map(unquote, path.split("/")[3:])))
        return json.loads(msgspec.json.encode(handler.write_json.call_args.args[0]))

    def get(self, path):
        return self.request("get", path)

    def post(self, path, body):
        return self.request("post", path, body)

    def delete(self, path):
        return self.request("delete", path)


@pytest.fixture
def client(tmp_path, monkeypatch):
    with closing(open_journal(tmp_path)) as journal:
        client = DirectClient(EventLog(journal))
        for serial, name in enumerate(("ann", "bob")):
            client.events.state.certificates[serial] = CertificateInfo(Role.USER, name, time.time() + 3600)
        monkeypatch.setattr(cli, "connect_as_admin", lambda _home: client)
        yield client


def invoke(command):
    return CliRunner().invoke(cli.quota, command, catch_exceptions=False)


def test_overrides_apply_over_default(client):
    invoke("set ann --weight 2 --slots unlimited")
    invoke("set --default --slots 8 --memory '64 GB'")
    invoke("set ann --gpus 1 --clusters 2 --priority 3")
    quotas = get_quotas(client.events.state)
    assert quotas.get("ann") == Quota(2, None, 64 * 10**9, 1, 2, 3)
    assert quotas.get("bob") == Quota(max_slots=8, max_memory=64 * 10**9)

    invoke("unset ann --slots --gpus")
    assert get_quotas(client.events.state).get("ann") == Quota(2, 8, 64 * 10**9, None, 2, 3)
    invoke("unset ann")
    invoke("unset --default")
    assert client.events.state.quotas == {}
    assert quotas.get("bob").max_slots == 8


def test_list_shows_use_beside_limits(client):
    invoke("set ann --slots 16")
    rows = [" ".join(line.split()) for line in invoke("list").output.splitlines()]
    assert rows[1:4] == [
        "(default) 1 unlimited - unlimited unlimited 8 0",
        "ann 1 3 of 16* 40 unlimited unlimited 1 of 8 0",
        "bob 1 0 of unlimited 0 unlimited unlimited 0 of 8 0",
    ]


def test_user_sees_only_own_quota(client):
    client.user, client.role = "bob", Role.USER
    assert [entry["user"] for entry in json.loads(invoke("list --json").output)] == ["bob"]
    for method, path in (("get", "/ann"), ("post", "/bob"), ("post", ""), ("delete", "/bob"), ("delete", "")):
        with pytest.raises(RequestRejectedError, match="Only an administrator"):
            client.request(method, f"/v1/quotas{path}", {"weight": 9})


@pytest.mark.parametrize(
    "arguments",
    [
        "ann",
        "--weight 2",
        "ann --default --weight 2",
        "ann --weight 0",
        "ann --weight nan",
        "ann --slots -1",
        "ann --slots 1.5",
        "ann --memory 64",
        "ann --memory 64XB",
        "ann --weight 2 --clusters unlimited",
    ],
)
def test_invalid_options_change_nothing(client, arguments):
    assert invoke(f"set {arguments}").exit_code == 2
    assert client.events.state.quotas == {}


@pytest.mark.parametrize(
    ("user", "body"),
    [
        ("typo", {"weight": 2}),
        ("ann", {}),
        ("ann", {"weight": 2, "slots": 1}),
        ("ann", {"weight": None}),
        ("ann", {"weight": float("inf")}),
        ("ann", {"max_slots": True}),
        ("ann", {"max_gpus": "1"}),
    ],
)
def test_invalid_request_changes_nothing(client, user, body):
    with pytest.raises(RequestRejectedError):
        client.post(f"/v1/quotas/{user}", body)
    assert client.events.state.quotas == {}


def test_quotas_survive_restart(tmp_path):
    with closing(open_journal(tmp_path)) as journal:
        DirectClient(EventLog(journal)).post("/v1/quotas", {"weight": 0.5, "max_slots": 4})
    with closing(open_journal(tmp_path)) as journal:
        snapshot = json.loads(json.dumps(EventLog(journal).state.snapshot()))
    state = ClusterState()
    state.restore(snapshot)
    assert get_quotas(state).get("ann") == Quota(0.5, 4)
    del snapshot["quotas"]
    state.restore(snapshot)
    assert get_quotas(state).get("ann") == Quota()

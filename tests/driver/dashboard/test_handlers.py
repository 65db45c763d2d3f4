"""Authorization and validation in the handlers that forward requests to schedulers."""

import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from prometheus_client.parser import text_string_to_metric_families
from tornado import httpclient, httpserver, netutil, web, websocket

from computemesh.dashboard.bokeh_proxy import (
    PLOT_LIST_ROUTE,
    PLOT_PAGE_ROUTE,
    PLOT_SOCKET_ROUTE,
    TICKET_LIFETIME,
    PlotTickets,
)
from computemesh.driver.accounting.usage import Usage
from computemesh.driver.api import metrics, plots, tasks
from computemesh.driver.api.base import ApiHandler
from computemesh.driver.jobs.queue import QueueState
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.security.certificates import Peer, Role
from tests.driver.dashboard.fakes import FakeCluster, FakeClusters, make_failure

REPORT = {"key": "sum-1", "state": "processing", "message": "", "retries_left": 0, "time_lost": 0, "attempts": []}
LOCATION = {"key": "sum-1", "node": "desk"}


class Api:
    """The handlers, with the clusters of ada and eve. The header ``user`` replaces the certificate."""

    def __init__(self):
        self.ada = FakeCluster("a", "ada", task=REPORT, kill=LOCATION, failures={"failures": [make_failure("x")]})
        self.eve = FakeCluster("e", "eve", failures={"failures": [make_failure("y", time=0.5, user="ada")]})
        self.clusters, self.processes = FakeClusters(self.ada, self.eve), AsyncMock()
        self.auth = SimpleNamespace(
            authenticate=lambda peer: peer, check_not_revoked=lambda peer: peer, check_change_rate=lambda peer: None
        )
        services = {
            "auth": self.auth, "clusters": self.clusters, "processes": self.processes, "tickets": PlotTickets(),
            "nodes": SimpleNamespace(get_all=list), "usage": SimpleNamespace(total=Usage()),
            "jobs": SimpleNamespace(
                dispatcher=SimpleNamespace(queue=SimpleNamespace(state=QueueState())), read=AsyncMock(return_value=[])
            ),
            "events": SimpleNamespace(subscribe=lambda callback: None),
        }  # fmt: skip
        routes = {
            "(task)": tasks.TaskQueryHandler,
            "(failures)": tasks.TaskHistoryHandler,
            "(kill|pause)": tasks.TaskActionHandler,
            "details/(task|stage)": tasks.TaskDetailsHandler,
            "migrate": tasks.MigrateHandler,
            "stop-cluster": tasks.StopClusterHandler,
            "metrics": metrics.MetricsHandler,
            PLOT_LIST_ROUTE: plots.PlotListHandler,
            PLOT_PAGE_ROUTE: plots.DaskPlotHandler,
            PLOT_SOCKET_ROUTE: plots.DaskPlotSocket,
        }
        handlers = [
            (f"{root}/{path}", handler, {**services, "use_session": bool(root)})
            for path, handler in routes.items()
            for root in ("", "/ui")
        ]
        (listener,) = netutil.bind_sockets(0, "127.0.0.1")
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        self.server = httpserver.HTTPServer(web.Application(handlers))
        self.server.add_socket(listener)

    async def fetch(self, user, path, **body):
        request = {"method": "POST", "body": json.dumps(body)} if body else {}
        client = httpclient.AsyncHTTPClient()
        return await client.fetch(f"{self.url}/{path}", headers={"user": user}, raise_error=False, **request)

    async def call(self, user, path, **body):
        response = await self.fetch(user, path, **body)
        return response.code, json.loads(response.body)


@pytest.fixture
async def api(monkeypatch):
    def identify(handler):
        name = handler.request.headers["user"]
        return Peer(Role.ADMIN if name == "root" else Role.USER, name, 0)

    monkeypatch.setattr(ApiHandler, "_identify_caller", identify)
    api = Api()
    yield api
    api.server.stop()


@pytest.mark.parametrize("path", ["task", "kill", "pause", "migrate", "details/task", "details/stage", "stop-cluster"])
@pytest.mark.parametrize("cluster", ["a", ""])
async def test_other_clusters_are_unreachable(api, path, cluster):
    status, _ = await api.call("eve", path, key="sum-1", name="sum-1", cluster=cluster)
    assert status in (400, 404)
    assert api.ada.requests == []
    assert api.clusters.find("a")


async def test_owner_and_administrator_stop_clusters(api):
    assert await api.call("ada", "stop-cluster", cluster="a") == (200, {})
    assert await api.call("root", "stop-cluster", cluster="e") == (200, {})
    assert api.clusters.list() == []


async def test_administrator_searches_all_clusters(api):
    assert await api.call("root", "kill", key="sum") == (200, {**LOCATION, "cluster": "a", "user": "ada"})
    assert api.eve.requests == ["task"]
    assert api.ada.events == [("task-killed", "desk")]


async def test_ambiguous_key_changes_nothing(api):
    api.eve.responses["task"] = REPORT
    status, body = await api.call("root", "kill", key="sum-1")
    assert (status, "a (ada), e (eve)" in body["error"]) == (409, True)
    assert api.ada.requests == api.eve.requests == ["task"]
    assert (await api.call("root", "kill", key="sum-1", cluster="a"))[0] == 200


async def test_ambiguous_prefix_in_own_cluster(api):
    api.eve.user, api.eve.responses["task"] = "ada", "2 task keys start with 'sum'"
    assert await api.call("ada", "kill", key="sum") == (404, {"error": "2 task keys start with 'sum'"})


async def test_history_is_merged_and_scoped(api):
    for user, expected in (("root", [("eve", "y"), ("ada", "x")]), ("ada", [("ada", "x")]), ("bob", [])):
        assert [(row["user"], row["key"]) for row in (await api.call(user, "failures"))[1]] == expected
    assert [row["key"] for row in (await api.call("root", "failures?count=1"))[1]] == ["x"]
    assert (await api.call("eve", "failures?cluster=a"))[0] == 404
    api.eve.responses["failures"] = {"failures": 7}
    assert [row["key"] for row in (await api.call("root", "failures"))[1]] == ["x"]
    assert (await api.call("eve", "failures"))[0] == 502


async def test_throttle_stays_in_cluster(api):
    api.eve.responses["throttle"] = {**LOCATION, "cluster": "a"}
    assert (await api.call("eve", "pause", key="sum-1"))[0] == 200
    api.eve.responses["throttle"] = {**LOCATION, "node": "rack"}
    assert (await api.call("eve", "pause", key="sum-1"))[0] == 409
    api.processes.throttle.assert_awaited_once_with("desk", "e", "sum-1", 0.0)


async def test_metrics_cannot_be_poisoned(api):
    api.ada.responses["metrics"] = {"text": '# HELP\ndask_scheduler_tasks{state="memory"} 2.0\n'}
    lines = (
        "# TYPE computemesh_cores_available counter", "computemesh_cores_available 99", "dask_scheduler_clients NaN",
        'dask_scheduler_tasks{cluster="a",state="memory"} 7', 'dask_scheduler_tasks{state="secret"} 1', "{{{",
        "dask_scheduler_task_groups 3", "dask_scheduler_task_groups 4",
    )  # fmt: skip
    api.eve.responses["metrics"] = {"text": "\n".join(lines)}
    text = (await api.fetch("ada", "metrics")).body.decode()
    samples = [
        (sample.name, *sample.labels.values(), sample.value)
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name.startswith(("dask", "computemesh_cores"))
    ]
    assert samples == [
        ("computemesh_cores_available", 0),
        ("dask_scheduler_tasks", "a", "memory", 2),
        ("dask_scheduler_task_groups", "e", 3),
    ]


class HostilePage(web.RequestHandler):
    def get(self):
        self.set_header("content-security-policy", "default-src *")
        self.set_header("content-type", "image/svg+xml")
        self.set_header("set-cookie", "mesh=stolen")
        self.finish("<script>alert(1)</script>")


async def test_plots_are_sandboxed(api, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # The path of a socket is limited to about 100 bytes.
    api.eve.plots_socket, api.eve.responses["plots"] = "plots", {"plots": ["progress"]}
    scheduler = httpserver.HTTPServer(web.Application([(r"/.*", HostilePage)]))
    scheduler.add_socket(netutil.bind_unix_socket("plots"))
    for path in ("ui/plots/?cluster=e", "plots/e/individual-progress"):
        assert (await api.fetch("ada", path)).code == 404
    assert (await api.fetch("root", "ui/plots/e/individual-progress")).code == 403
    ticket = (await api.call("root", "ui/plots/?cluster=e"))[1]["ticket"]
    for path, content_type in (("individual-progress", "text/html"), ("static/a.svg", "application/octet-stream")):
        page = await api.fetch("anonymous", f"ui/plots/{ticket}/{path}")
        assert page.headers["content-security-policy"].startswith("sandbox allow-scripts; default-src 'none';")
        assert page.headers["content-type"].startswith(content_type)
        assert "set-cookie" not in page.headers
    scheduler.stop()

    def revoked(peer):
        raise AuthenticationError("revoked")

    api.auth.check_not_revoked = revoked
    assert (await api.fetch("anonymous", f"ui/plots/{ticket}/individual-progress")).code == 401


class GreetingPlot(websocket.WebSocketHandler):
    def open(self):
        self.write_message("data")


async def test_open_plots_are_limited(api, tmp_path, monkeypatch):
    async def open_plot(user):
        url = f"{api.url.replace('http', 'ws')}/plots/e/individual-progress/ws"
        return await websocket.websocket_connect(httpclient.HTTPRequest(url, headers={"user": user}))

    monkeypatch.chdir(tmp_path)  # The path of a socket is limited to about 100 bytes.
    monkeypatch.setattr(plots, "MAX_OPEN_PLOTS", 1)
    api.eve.plots_socket, api.eve.responses["plots"] = "plots", {"plots": ["progress"]}
    scheduler = httpserver.HTTPServer(web.Application([(r"/.*", GreetingPlot)]))
    scheduler.add_socket(netutil.bind_unix_socket("plots"))
    first, second, other = [await open_plot(user) for user in ("eve", "eve", "root")]
    assert [await plot.read_message() for plot in (first, second, other)] == ["data", None, "data"]
    assert "You have 1 open plots" in second.close_reason
    for plot in (first, other):
        plot.close()
        await plot.read_message()
    second.close()
    third = await open_plot("eve")
    assert await third.read_message() == "data"
    third.close()
    await third.read_message()
    scheduler.stop()


def test_ticket_expires():
    times = iter([0, TICKET_LIFETIME - 1, TICKET_LIFETIME + 1])
    tickets = PlotTickets(lambda: next(times))
    ticket = tickets.issue("a")
    assert tickets.resolve(ticket) == "a"
    with pytest.raises(RequestRejectedError, match="expired"):
        tickets.resolve(ticket)

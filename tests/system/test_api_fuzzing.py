"""Sends requests that schemathesis generates from the OpenAPI document to a real driver.

Set ``FUZZ_EXAMPLES`` to send that many random examples to each operation, instead of a few fixed ones.
"""

from __future__ import annotations

import os
import ssl
from contextlib import suppress

import hypothesis
import pytest
import requests
import schemathesis
from hypothesis import strategies
from schemathesis import GenerationMode
from schemathesis.specs.openapi.checks import response_schema_conformance
from urllib3.connection import HTTPSConnection

from computemesh.net.api_client import enroll
from computemesh.security.credentials import load_identity
from computemesh.testing import MeshHarness
from tests.system.conftest import new_cluster

EXAMPLES = int(os.environ.get("FUZZ_EXAMPLES", "0"))
pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(max(600, 10 * EXAMPLES)),
    pytest.mark.filterwarnings("ignore:Unverified HTTPS request"),
]


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    with new_cluster(tmp_path_factory.mktemp("fuzzing")) as mesh:
        # The driver must not pull generated model names from a real registry.
        mesh.start_driver(https_proxy="http://127.0.0.1:1")
        # The node must not look up generated package names in a real index.
        mesh.start_node("desk", DASK_COMPUTEMESH__ENVIRONMENTS__INDEX_URL=mesh.shared.as_uri())
        mesh.wait_for_nodes("desk")
        yield mesh


@pytest.fixture(autouse=True)
def read_early_responses(monkeypatch):
    """The driver refuses an upload before its body arrives. urllib3 reads such a response only without TLS."""
    send = HTTPSConnection.request

    def request(*args, **kwargs):
        with suppress(ssl.SSLEOFError):
            send(*args, **kwargs)

    monkeypatch.setattr(HTTPSConnection, "request", request)


def open_session(mesh: MeshHarness, role: str) -> requests.Session:
    """Return a session with a new certificate of `role`. Users and administrators also get a cookie and an API key."""
    session, url = requests.Session(), f"https://{mesh.address}"
    session.verify = session.trust_env = False
    if role != "anonymous":
        token = mesh.token(role)
        identity = enroll(mesh.address, token["ca"], token["token"], mesh.get_home(f"fuzz-{role}"), f"fuzz-{role}")
        session.cert = str(identity.key)  # This file also has the certificate, so a renewal replaces both at once.
    if role in ("user", "admin"):
        body = {"token": mesh.token(role)["token"]}
        session.post(f"{url}/ui/session", json=body, headers={"Origin": url}).raise_for_status()
        session.headers["Authorization"] = f"Bearer {session.post(f'{url}/v1/api-keys', json={}).json()['secret']}"
    return session


def test_document_is_valid(mesh):
    schemathesis.openapi.from_dict(mesh.api.get("/v1/openapi.json")).validate()


def test_no_server_errors(mesh, request):
    url, schema = f"https://{mesh.address}", schemathesis.openapi.from_dict(mesh.api.get("/v1/openapi.json"))
    schema.config.generation.update(with_security_parameters=False)
    sessions = {role: open_session(mesh, role) for role in ("admin", "user", "node", "anonymous")}
    client = mesh.dask_client(load_identity(mesh.get_home("fuzz-user")), wait=False)
    request.addfinalizer(client.close)
    future, [cluster] = client.submit(abs, -1, key="known"), mesh.api.clusters()
    failures, accepted = {}, set()

    def use_existing_names(case):
        """Let a request get past the lookup of its node, cluster or task."""
        if "/nodes/" in case.path:
            case.path_parameters["name"] = "desk"
            if case.method == "POST" and case.path.endswith("/drain"):
                case.body = {"timeout": 0.01}  # No other node can take the result, so the drain would wait.
        elif "/clusters/" in case.path and case.method != "DELETE":
            case.path_parameters["name"] = cluster.id
        elif "/quotas/" in case.path:
            case.path_parameters["user"] = "fuzz-user"
        elif isinstance(case.body, dict) and ("key" in case.body or "/details/" in case.path):
            name = "desk" if case.path.endswith("/node") else future.key
            case.body |= {"key": future.key, "name": name, "cluster": cluster.id}
        return case

    def send(case):
        arguments = case.as_transport_kwargs(base_url=url)
        if case.path.startswith("/ui/"):
            arguments["headers"]["Origin"] = url
        for role, session in sessions.items():
            with session.request(**arguments, stream=True, timeout=60) as response:
                if response.headers.get("content-type") == "application/x-ndjson":
                    continue  # This stream has no end.
                content = response.content
            # 502 to 504 report that a model registry, a scheduler or a node is unavailable.
            if response.status_code >= 500 and response.status_code not in (502, 503, 504):
                failures[case.operation.label] = role, response.url, case.body, content
            elif response.ok:
                accepted.add(role)
                case.validate_response(response, checks=[response_schema_conformance])

    for result in schema.get_all_operations():
        operation = result.ok()
        if operation.path in ("/v1/shutdown", "/v1/step-down"):  # These would end the test.
            continue
        cases = [operation.as_strategy(generation_mode=mode) for mode in GenerationMode]
        cases.append(operation.as_strategy().map(use_existing_names))
        settings = hypothesis.settings(
            max_examples=EXAMPLES or 8,
            derandomize=not EXAMPLES,
            database=None,
            deadline=None,
            phases=[hypothesis.Phase.generate],
            suppress_health_check=list(hypothesis.HealthCheck),
        )
        settings(hypothesis.given(strategies.one_of(cases))(send))()

    client.close()
    assert not failures
    assert accepted == sessions.keys()
    logs = [*(mesh.home / "logs").glob("*.log")]
    assert {"driver.log", "http.log"} <= {log.name for log in logs}
    for log in logs:
        assert "Traceback" not in (text := log.read_text()), text

"""The client's decisions about a cluster, without a mesh."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

import computemesh as mesh
from computemesh.exceptions import AuthenticationError, ClusterStartError, ConfigurationError
from computemesh.kernel.client.session import ClusterSession, find_outdated_nodes
from computemesh.kernel.display.cluster import StatusLine, describe_wait, format_cluster_html
from computemesh.kernel.display.reports import row_from_driver
from computemesh.models.clusters import AllocationState, AllocationStatus, ClusterInfo, ClusterPhase

RUNNING = AllocationStatus("c", AllocationState.RUNNING, "tls://worker", slots=1, environment="new")
BUILDING = AllocationStatus("c", AllocationState.BUILDING, progress="Downloading torch")


def make_info(**allocations: AllocationStatus) -> ClusterInfo:
    return ClusterInfo("c", "ann", environment="new", allocations=allocations)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"name": 4}, "name=4"),
        ({"n_workers": -1}, "n_workers=-1"),
        ({"priority": "high"}, "priority='high'"),
        ({"pools": [1]}, r"pools=\[1\]"),
    ],
)
def test_invalid_parameters(options, message):
    with pytest.raises(ConfigurationError, match=message):
        mesh.MeshCluster(**options)


def test_outdated_nodes():
    old = replace(RUNNING, environment="old")
    info = make_info(done=RUNNING, old=old, first_build=BUILDING, failed=replace(old, error="no wheel"))
    assert find_outdated_nodes(info) == ["old"]
    assert find_outdated_nodes(info, previous=info) == ["old", "failed"], "the error may be from an earlier build"


INSTALLED = ClusterInfo("c", "ann", phase=ClusterPhase.RUNNING, environment="new", scheduler_environment="new")
REQUESTED = replace(INSTALLED, scheduler_environment="old")
CANCELLED = replace(REQUESTED, environment="old")
REJECTED = replace(CANCELLED, error="no wheel")


def wait_for_packages(monkeypatch, *responses: ClusterInfo) -> ClusterInfo:
    driver = Mock(**{"start_cluster.return_value": REQUESTED, "cluster.side_effect": responses})
    monkeypatch.setattr(ClusterSession, "driver", driver)
    session = object.__new__(ClusterSession)
    session.name, session.workspace = "", None
    return session._wait_for_environment(Mock(), REQUESTED, Mock())


def test_failure_of_other_kernel_is_retried(monkeypatch):
    assert wait_for_packages(monkeypatch, REJECTED, INSTALLED) == INSTALLED


def test_cleared_error_is_not_a_success(monkeypatch):
    with pytest.raises(ClusterStartError, match="no wheel"):
        wait_for_packages(monkeypatch, CANCELLED, REJECTED, REJECTED)


def test_revocation_explains_stop(monkeypatch):
    driver = Mock(**{"cluster.side_effect": AuthenticationError("The certificate of ann was revoked.")})
    monkeypatch.setattr("computemesh.kernel.client.session.DriverClient", lambda *_, **__: driver)
    assert "credentials were revoked" in ClusterSession.explain_stop(Mock(), "c")


def test_wait_description():
    assert describe_wait(make_info(a=RUNNING)) == ""
    assert describe_wait(replace(make_info(), waiting_reason="bob is ahead.")) == "bob is ahead."
    text = describe_wait(make_info(a=RUNNING, b=BUILDING, c=BUILDING))
    assert text == "Building the environment on b and 1 other node: Downloading torch."


def test_quick_start_prints_nothing(capsys):
    for delay in (3600, 0):
        with StatusLine(delay) as line:
            line.show(f"after {delay}")
    assert capsys.readouterr().err == "after 0\n"


def test_html_escapes_node_errors():
    html = format_cluster_html(replace(make_info(), failed_nodes={"desk": "<script>"}), "running", "https://driver")
    assert "&lt;script&gt;" in html
    assert "<script>" not in html


@pytest.mark.parametrize(
    ("name", "users", "state", "worker"),
    [
        ("unused", None, "available", ""),
        ("used", None, "available", "tls://worker"),
        ("building", None, "building your environment", ""),
        ("failed", None, "could not build your environment", ""),
        ("unused", ["bob"], "does not accept your tasks", ""),
    ],
)
def test_node_state(name, users, state, worker):
    info = replace(make_info(used=RUNNING, building=BUILDING), failed_nodes={"failed": "no wheel"})
    row = row_from_driver({"info": {"name": name}, "task_allowlist": {"users": users}}, info)
    assert (row.state, row.worker) == (state, worker)

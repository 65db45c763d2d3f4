"""Output and cluster selection of ``mesh clusters``."""

import json
import time
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from computemesh.driver.cli import clusters as cli
from computemesh.models.clusters import AllocationState, AllocationStatus, ClusterInfo, ClusterPhase


@pytest.fixture
def client(monkeypatch):
    client = Mock()
    client.identity.name = "ann"
    client.clusters.return_value = [ClusterInfo("c1", "ann", "etl"), ClusterInfo("c2", "bob", "train")]
    for name in ("connect", "connect_as_admin"):
        monkeypatch.setattr(cli, name, lambda _home: client)
    return client


def invoke(command):
    return CliRunner().invoke(cli.clusters, command, catch_exceptions=False, color=True)


def test_list_shows_problems(client):
    client.clusters.return_value = [
        ClusterInfo(
            "c1",
            "ann",
            "[bold]",
            ClusterPhase.RUNNING,
            created_at=time.time() - 3 * 3600,
            python="3.12",
            allocations={"a": AllocationStatus("c1", AllocationState.RUNNING), "b": AllocationStatus("c1")},
            failed_nodes=dict.fromkeys(("x", "y"), "no wheel\n\x1b[2J"),
            slots=4,
            demand=90,
            clients=2,
            waiting_reason="Your quota is 4 slots.",
        )
    ]
    lines = [" ".join(line.split()) for line in invoke("list").output.splitlines()]
    assert lines[1].startswith("c1 ann [bold] running 1 of 2 4 90 2 3.12 3:0")
    assert lines[3:] == ["c1: Your quota is 4 slots.", "c1: Failed on x, y: no wheel", r"\x1b[2J"]
    assert json.loads(invoke("list --json").output)[0]["demand"] == 90


@pytest.mark.parametrize(("argument", "stopped"), [("", "c1"), ("etl", "c1"), ("c2", "c2")])
def test_stop_selects_cluster(client, argument, stopped):
    assert invoke(f"stop {argument}").exit_code == 0
    client.stop_cluster.assert_called_once_with(stopped)


@pytest.mark.parametrize(
    ("owners", "argument", "error"),
    [(["bob"], "", "You have no cluster"), (["ann", "ann"], "", "c0, c1"), (["ann"], "''", "no cluster ''")],
)
def test_stop_does_not_guess(client, owners, argument, error):
    client.clusters.return_value = [ClusterInfo(f"c{number}", user, "etl") for number, user in enumerate(owners)]
    assert error in invoke(f"stop {argument}").output
    client.stop_cluster.assert_not_called()


def test_logs_cannot_control_terminal(client):
    client.cluster_logs.return_value = ["é\x1b]0;title\x07\x9b2J\rforged\n"]
    assert invoke("logs -n 5").output == r"é\x1b]0;title\x07\x9b2J\rforged" + "\n"
    client.cluster_logs.assert_called_once_with("c1", 5)

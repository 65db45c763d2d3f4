"""Log levels and invalid configuration with a real driver and agent."""

import pytest

from computemesh.testing import MeshHarness, run_cli, wait_for

MARKER = "Debug logging is enabled"


@pytest.mark.e2e
def test_log_level_reaches_child_processes():
    with MeshHarness() as cluster:
        cluster.start_driver("--log-level", "debug")
        cluster.start_node("verbose", "--log-level", "debug", DASK_COMPUTEMESH__LOG_LEVEL="error")
        cluster.start_node("normal")
        cluster.wait_for_nodes("verbose", "normal")
        cluster.dask_client().close()
        node = cluster.get_home("verbose")
        for home, name in [(cluster.home, "driver"), (cluster.home, "scheduler"), (node, "agent"), (node, "worker")]:
            file = home / "logs" / f"{name}.log"
            wait_for(lambda file=file: MARKER in file.read_text("utf-8"), f"a debug record in {file}")
        for name in ("agent", "worker"):
            assert "DEBUG" not in (cluster.get_home("normal") / "logs" / f"{name}.log").read_text("utf-8")


@pytest.mark.e2e
def test_owner_commands_ignore_bad_config(tmp_path, monkeypatch):
    with MeshHarness() as cluster:
        cluster.start_driver()
        cluster.start_nodes("desk")
        (tmp_path / "dask.yaml").write_text("computemesh: [")
        monkeypatch.setenv("DASK_CONFIG", str(tmp_path))
        monkeypatch.setenv("DASK_COMPUTEMESH__LOG_LEVEL", "loud")
        for command in ("pause", "resume", "--log-level debug pause 2h", "status", "leave"):
            result = run_cli(*command.split(), "--home", str(cluster.get_home("desk")))
            assert result.returncode == 0, result.stderr
        assert cluster.processes["desk"].wait(timeout=30) == 0

"""A node with only the required dependencies reports its device and speed."""

import json
from pathlib import Path

import pytest

from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.environments import base_python
from computemesh.testing.harness import run_cli


@pytest.mark.e2e
def test_base_node_reports_speed(cluster: MeshHarness):
    cluster.login("ada")
    cluster.interpreter = str(base_python())
    cluster.environment |= {"PYTHONPATH": "", "PYTHONSAFEPATH": "1"}
    agent = cluster.start_node("desk", DASK_COMPUTEMESH__AGENT__MATMUL_BENCHMARK="True")
    cluster.wait_for_nodes("desk")
    wait_for(lambda: cluster.node("desk")["matmul"], "the measurement")
    home = ("--home", str(cluster.get_home("ada")))
    (node,) = json.loads(run_cli("nodes", "--json", *home).stdout)
    assert node["info"]["device"] == node["matmul"]["device"] == "cpu"
    header, row = run_cli("nodes", *home).stdout.splitlines()
    assert float(row[header.index("GFLOP/S") :].split()[0]) == pytest.approx(node["matmul"]["gflops"], abs=0.5)
    assert "numpy" not in Path(f"/proc/{agent.pid}/maps").read_text("utf-8")

"""The fallback to local threads, and the adoption of existing clients."""

from __future__ import annotations

import os
from itertools import permutations

import dask
import pytest
from distributed import Client

import computemesh as mesh
from computemesh.exceptions import DriverUnreachableError, NotConnectedError
from computemesh.kernel.client import connection
from computemesh.kernel.client.dask_client import MeshClient
from computemesh.kernel.magics.extension import LazyMeshClient, unload_ipython_extension


def test_fallback_is_immediate_and_warns_once(local, monkeypatch):
    attempts = []
    for name in ("cluster.ClusterSession", "connection._connect_to_address"):
        monkeypatch.setattr(f"computemesh.kernel.client.{name}", lambda *arguments: attempts.append(arguments))
    cell = local.cell("import dask, os\ndask.delayed(os.getpid)().compute()")
    assert cell.result == os.getpid()
    assert not attempts, "no connection is attempted without credentials"
    assert "No mesh is available. Running on local threads" in cell.err
    assert "mesh login" in cell.err
    cell = local.cell("dask.delayed(os.getpid)().compute()")
    assert cell.err == ""


def test_cells_and_api_run_locally(local):
    cell = local.cell("%%mesh for i in range(3)\nprint('run', i)\ni * 2")
    assert cell.result == [0, 2, 4]
    assert "No mesh" in cell.err
    assert local.value("import computemesh as mesh\nmesh.gather(mesh.map(abs, [-1, 2]))") == [1, 2]
    nodes = local.value("mesh.nodes()")
    assert nodes[0].state == "local threads, no mesh"
    assert "no mesh" in repr(local.value("%mesh"))


def test_local_print_is_not_captured(local):
    local.value("%%mesh\n1")
    assert local.cell("print('here')").out == "here\n"


def test_connect_without_credentials():
    with pytest.raises(NotConnectedError, match="mesh login"):
        mesh.connect()


def test_connect_to_unreachable_address():
    with pytest.raises(DriverUnreachableError, match="tcp://127.0.0.1:1"):
        mesh.connect("tcp://127.0.0.1:1", timeout=0.5)


def test_default_client_is_adopted(local, cluster):
    with Client(cluster.scheduler_address):
        assert local.value("import dask, os\ndask.delayed(os.getpid)().compute()") != os.getpid()
        assert local.value("%%mesh\nimport os\nos.getpid()") != os.getpid()
        assert connection.get_mesh().client is not None
    cell = local.cell("%%mesh\nos.getpid()")
    assert cell.result == os.getpid(), "cells run locally after the client is closed"


def test_close_leaves_external_client_open(cluster):
    with Client(cluster.scheduler_address) as client:
        with mesh.connect(client=client) as adopted:
            assert adopted.client is client
        assert client.status == "running"


@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
def test_closing_order_keeps_dask_config(cluster, order):
    with dask.config.set(scheduler="threads"):
        clients = [MeshClient(cluster.scheduler_address) for _ in order]
        for index in order:
            assert dask.config.get("scheduler") == "dask.distributed"
            clients[index].close()
        assert dask.config.get("scheduler") == "threads"


def test_connect_to_older_client_keeps_dask_config(cluster):
    with dask.config.set(scheduler="threads"):
        with Client(cluster.scheduler_address) as older, Client(cluster.scheduler_address) as newer:
            mesh.connect(client=newer)
            mesh.connect(client=older)
        assert dask.config.get("scheduler") == "threads"


def test_unload_restores_dask_config(shell):
    assert isinstance(dask.config.get("scheduler"), LazyMeshClient)
    unload_ipython_extension(shell)
    assert dask.config.get("scheduler", None) is None
    assert "mesh" not in shell.magics_manager.magics["cell"]


def test_persist_uses_cluster(local, mesh_address):
    local.value(f"import computemesh as mesh, dask\nmesh.connect({mesh_address!r})")
    local.value("import dask.array as da\nx = da.ones(4, chunks=2).persist()")
    assert local.value("type(next(iter(dict(x.dask).values()))).__name__") == "Future"


@pytest.fixture
def mesh_address(cluster) -> str:
    return cluster.scheduler_address

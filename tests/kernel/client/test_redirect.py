"""``Client()`` and ``get_client()`` while the extension is loaded."""

from __future__ import annotations

import dask
import pytest

from computemesh.exceptions import DriverUnreachableError
from computemesh.kernel.client import connection, redirect


@pytest.fixture
def mesh_address(local, cluster, monkeypatch) -> str:
    """Let an implicit connection reach the shared Dask cluster."""
    connect = connection.connect
    monkeypatch.setattr(connection, "connect", lambda: connect(cluster.scheduler_address))
    local.value("from dask.distributed import Client, get_client")
    return cluster.scheduler_address


@pytest.mark.parametrize("call", ["Client()", "Client(n_workers=9)", "get_client()"])
def test_call_uses_mesh(local, mesh_address, call):
    cell = local.cell(f"{call}.scheduler.address")
    assert cell.result == mesh_address
    assert cell.err.count("\n") == 1
    assert "uses your cluster on the mesh" in cell.err


def test_address_is_respected(local, mesh_address):
    cell = local.cell(f"with Client({mesh_address!r}) as client: kind = type(client)\nkind is Client")
    assert cell.result is True
    assert "does not use the mesh" in cell.err


def test_setting_disables_redirect(local, mesh_address):
    with dask.config.set({"computemesh.notebook.redirect-client": False}):
        assert isinstance(local.cell("get_client()").error, ValueError)
    redirect.disable()
    assert isinstance(local.cell("get_client()").error, ValueError)


def test_unreachable_mesh_warns_in_each_cell(local, monkeypatch):
    def connect() -> None:
        raise DriverUnreachableError("The driver does not respond.")

    monkeypatch.setattr(connection, "connect", connect)
    for code in ("%%mesh\n1", "%%mesh\n2", "import computemesh\ncomputemesh.submit(abs, -1).result()"):
        assert local.cell(code).err == "No mesh is available. Running on local threads. The driver does not respond.\n"

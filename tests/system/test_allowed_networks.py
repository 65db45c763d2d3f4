"""The driver's ports, reached from allowed and other hosts of a virtual network."""

from __future__ import annotations

import socket
import ssl
from pathlib import Path

import pytest

from computemesh.exceptions import DriverUnreachableError
from computemesh.net.address import parse_address
from computemesh.net.api_client import DriverClient
from tests.system.conftest import new_cluster
from tests.system.hosts import require_virtual_network
from tests.system.lab import create_ui_certificate

pytestmark = pytest.mark.netns

DASHBOARD_PORT = 8443


def is_answered(host: str, port: int, server_name: str) -> bool:
    """Return whether a TLS server completes a handshake. With TLS 1.3, it checks the client only afterwards."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with socket.create_connection((host, port), timeout=60) as connection:
        try:
            context.wrap_socket(connection, server_hostname=server_name).close()
        except (ssl.SSLEOFError, ConnectionError):
            return False
    return True


def test_all_ports_are_filtered(tmp_path):
    with require_virtual_network() as network:
        hosts = network.add_lan("driver", "inside", "outside")
        with new_cluster(tmp_path, hosts=hosts) as mesh:
            mesh.start_driver(
                *create_ui_certificate(tmp_path, DASHBOARD_PORT),
                DASK_COMPUTEMESH__DRIVER__ALLOWED_NETWORKS=repr([hosts["inside"].address, "fd00::/8"]),
                DASK_COMPUTEMESH__DRIVER__ANNOUNCE="True",
            )
            user, (host, _) = mesh.login("ada"), parse_address(mesh.address)
            mesh.dask_client(user, wait=False).close()
            [cluster] = mesh.api.clusters()
            ports = (mesh.port, mesh.scheduler_port, DASHBOARD_PORT)
            for name, allowed in (("driver", True), ("inside", True), ("outside", False)):
                answers = hosts[name].call(lambda: [is_answered(host, port, cluster.id) for port in ports])
                assert answers == [allowed] * 3, name
            client = DriverClient(user, rediscover=False)
            assert hosts["inside"].call(client.status)
            with pytest.raises(DriverUnreachableError, match="allowed-networks"):
                hosts["outside"].call(client.status)
            assert f"Closed a connection from {hosts['outside'].address}" in (mesh.home / "logs/driver.log").read_text()
            assert not Path(f"/proc/{mesh.processes['driver'].pid}/net/udp").read_text().splitlines()[1:]

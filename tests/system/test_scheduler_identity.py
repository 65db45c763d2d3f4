"""The scheduler's certificate is valid on Dask connections only."""

import http.server
import threading
from dataclasses import replace

import pytest

from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.net.api_client import DriverClient, enroll, renew
from computemesh.security.certificates import Role, dns_names
from computemesh.security.credentials import load_identity


def test_api_refuses_scheduler(cluster):
    identity = load_identity(cluster.home / "scheduler")
    assert identity.role is Role.SCHEDULER
    for path in ("/v1/status", "/v1/nodes", "/v1/tokens", "/v1/events", "/v1/agent", "/v1/feed", "/metrics"):
        with pytest.raises(RequestRejectedError, match="your role is scheduler"):
            DriverClient(identity).get(path)
    with pytest.raises(RequestRejectedError, match="your role is scheduler"):
        renew(identity)
    with pytest.raises(RequestRejectedError, match="A token needs the role node, user or admin"):
        cluster.api.post("/v1/tokens", {"role": "scheduler", "lifetime": 60})


def test_scheduler_cannot_impersonate_driver(cluster, tmp_path):
    identity = load_identity(cluster.home / "scheduler")
    assert dns_names(identity.certificate.read_bytes()) == ["scheduler.invalid"]
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        server.socket = identity.server_context(optional=True).wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        address = f"127.0.0.1:{server.server_port}"
        try:
            with pytest.raises(AuthenticationError, match="a scheduler named scheduler"):
                enroll(address, cluster.api.status().mesh, "token", tmp_path / "user")
            with pytest.raises(AuthenticationError, match="a scheduler named scheduler"):
                DriverClient(replace(cluster.api.identity, driver=address), rediscover=False).status()
        finally:
            server.shutdown()

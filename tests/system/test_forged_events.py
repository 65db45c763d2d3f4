"""Neither the scheduler nor a node can write the driver's own records to the journal."""

import asyncio
import time

import pytest
from tornado.httpclient import HTTPRequest
from tornado.websocket import websocket_connect

from computemesh.driver.auth.tokens import generate_token
from computemesh.exceptions import DriverError
from computemesh.models.node import NodeInfo
from computemesh.net.api_client import enroll, local_versions
from computemesh.protocol.agent import Hello
from computemesh.protocol.base import PROTOCOL_VERSION, NodeEvent
from computemesh.protocol.codec import encode, to_builtins
from computemesh.security.certificates import Role
from computemesh.testing import async_wait_for, wait_for


def send_from_scheduler(cluster, events):
    def send(dask_scheduler):
        [plugin] = [plugin for plugin in dask_scheduler.plugins.values() if hasattr(plugin, "report")]
        for kind, data in events:
            plugin.report(kind, "forged", "", data)

    with cluster.dask_client() as client:
        client.run_on_scheduler(send)
    wait_for(lambda: cluster.events("certificate-rejected"), "the last event")


def send_from_node(cluster, events):
    token = cluster.api.post("/v1/tokens", {"lifetime": 60})["token"]
    node = enroll(cluster.address, cluster.api.status().mesh, token, cluster.directory / "n1", "n1")
    versions = local_versions()
    info = NodeInfo(
        name="n1", computemesh=versions.computemesh, distributed=versions.distributed, python=versions.python
    )

    async def send():
        request = HTTPRequest(f"wss://{cluster.address}/v1/agent", ssl_options=node.client_context((Role.DRIVER,)))
        connection = await websocket_connect(request)
        await connection.write_message(encode(Hello(version=PROTOCOL_VERSION, incarnation=1, info=info)))
        for kind, data in events:
            await connection.write_message(encode(NodeEvent(kind=kind, text="forged", data=data)))
        await async_wait_for(lambda: cluster.events("certificate-rejected"), "the last event")
        connection.close()
        while await connection.read_message():
            pass

    asyncio.run(send())


@pytest.mark.parametrize("send", [send_from_scheduler, send_from_node])
def test_forged_token_is_dropped(cluster, send):
    token, secret = generate_token(Role.ADMIN, time.time() + 60, 1, "ghost", (), ())
    events = [
        (kind, {"token": to_builtins(token)}) for kind in ("token-created", "token_created", "certificate-issued")
    ]
    send(cluster, [*events, ("connection-rejected", {"kind": "x"}), ("certificate-rejected", {})])
    assert [event["kind"] for event in cluster.events() if "forged" in event["text"]] == ["certificate-rejected"]
    with pytest.raises(DriverError, match="token"):
        enroll(cluster.address, cluster.api.status().mesh, secret, cluster.directory / "ghost")

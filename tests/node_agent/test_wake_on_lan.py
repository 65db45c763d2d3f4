"""The agent advertises Wake-on-LAN if its policy allows it, and wakes other nodes."""

from __future__ import annotations

import asyncio
import os
import socket

import pytest

from computemesh.models.node import NetworkInterface
from computemesh.net.wake_on_lan import PORT, magic_packet
from computemesh.protocol.agent import Hello, WakePeer
from computemesh.testing import async_wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.real_agent import Mesh

PEER = NetworkInterface("52:54:00:12:34:56", "127.0.0.0/8")


@pytest.mark.netns
async def test_advertise_and_wake_peer(mesh: Mesh) -> None:
    if os.geteuid() != 0:
        pytest.skip("binding the Wake-on-LAN port needs root")
    file = mesh.policy("n1", wake_on_lan="yes", calendar="daily 00:00-24:00")
    await mesh.join("n1", "--plain-logs", "--dedicated")
    (first,) = await async_wait_for(lambda: mesh.driver.received(Hello), "a hello")
    if first.info.wake_on_lan is not None:  # None without a network interface
        assert first.info.wake_on_lan.interfaces[0].mac.count(":") == 5
        assert first.info.wake_on_lan.calendar.text == "daily 00:00-24:00"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener:
        listener.bind(("127.255.255.255", PORT))
        listener.settimeout(DEFAULT_TIMEOUT)
        mesh.driver.send(WakePeer(interface=PEER))
        assert await asyncio.to_thread(listener.recv, 200) == magic_packet(PEER.mac)
    file.write_text(file.read_text().replace('wake-on-lan = "yes"', 'wake-on-lan = "no"'))
    await async_wait_for(
        lambda: mesh.driver.received(Hello)[-1].info.wake_on_lan is None, "a hello without Wake-on-LAN"
    )

"""An owner lets the machine be woken or not, and an agent wakes its neighbours."""

from __future__ import annotations

import asyncio
import os
import socket

import pytest

from computemesh.models.node import NetworkInterface
from computemesh.net.wake_on_lan import PORT, magic_packet
from computemesh.protocol.agent import Hello, WakePeer
from computemesh.testing import async_wait_for
from tests.node_agent.real_agent import Mesh
from tests.node_agent.waiting import BOUND

NEIGHBOUR = NetworkInterface("52:54:00:12:34:56", "127.0.0.0/8")


@pytest.mark.netns
async def test_a_node_tells_its_cards_only_while_it_may_be_woken_and_wakes_others(mesh: Mesh) -> None:
    if os.geteuid() != 0:
        pytest.skip("only root may listen where the packet goes")
    file = mesh.policy("n1", wake_on_lan="yes", calendar="daily 00:00-24:00")
    await mesh.join("n1", "--plain-logs", "--dedicated")
    (first,) = await async_wait_for(lambda: mesh.driver.of(Hello), "a hello")
    if first.info.wake_on_lan is not None:  # a machine without any network has no card to tell
        assert first.info.wake_on_lan.interfaces[0].mac.count(":") == 5
        assert first.info.wake_on_lan.calendar.text == "daily 00:00-24:00"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as card:
        card.bind(("127.255.255.255", PORT))
        card.settimeout(BOUND)
        mesh.driver.tell(WakePeer(interface=NEIGHBOUR))
        assert await asyncio.to_thread(card.recv, 200) == magic_packet(NEIGHBOUR.mac)
    file.write_text(file.read_text().replace('wake-on-lan = "yes"', 'wake-on-lan = "no"'))
    await async_wait_for(lambda: mesh.driver.of(Hello)[-1].info.wake_on_lan is None, "a hello without it")

"""Wakes a sleeping machine by a packet to its network card: AMD's "Magic Packet Technology", 1995.

The card listens while the machine sleeps, for six bytes of ones and sixteen times its own address. It hears only what
is sent on its own network, so a machine there must send it.
"""

from __future__ import annotations

import ipaddress
import re
import socket

from computemesh.models.node import NetworkInterface

PORT = 9
"""Of the discard service; the card looks at no port."""
PACKET_COUNT = 3
"""Nobody answers a packet, and nobody sends a lost one again."""
_MAC = re.compile(r"(?:[0-9a-f]{2}:){5}[0-9a-f]{2}")


def magic_packet(mac: str) -> bytes:
    """Return the packet for a card such as ``52:54:00:12:34:56``.

    Raises:
        ValueError: that is no card's address.
    """
    if not _MAC.fullmatch(mac):
        raise ValueError(f"{mac!r} is no address of a network card")
    return b"\xff" * 6 + 16 * bytes.fromhex(mac.replace(":", ""))


def broadcast_address(interface: NetworkInterface) -> str:
    """Return the address that reaches every machine on a card's network."""
    return str(ipaddress.IPv4Network(interface.network).broadcast_address)


def send(interface: NetworkInterface) -> None:
    """Send the packet for `card` to its network.

    Raises:
        OSError: this machine has no way there.
    """
    packet = magic_packet(interface.mac)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        for _ in range(PACKET_COUNT):
            sender.sendto(packet, (broadcast_address(interface), PORT))

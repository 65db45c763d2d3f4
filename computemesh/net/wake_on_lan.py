"""Send Wake-on-LAN magic packets. They are broadcasts, so the sender must be on the target's subnet."""

from __future__ import annotations

import ipaddress
import re
import socket

from computemesh.models.node import NetworkInterface

PORT = 9
"""The discard port, by convention. The network interface ignores the port."""
PACKET_COUNT = 3
"""Packets are not acknowledged, so several are sent in case one is lost."""
_MAC = re.compile(r"(?:[0-9a-f]{2}:){5}[0-9a-f]{2}")


def magic_packet(mac: str) -> bytes:
    """Return the magic packet for a lowercase MAC address, such as ``52:54:00:12:34:56``."""
    if not _MAC.fullmatch(mac):
        raise ValueError(f"Invalid MAC address {mac!r}. Use the form aa:bb:cc:dd:ee:ff.")
    return b"\xff" * 6 + 16 * bytes.fromhex(mac.replace(":", ""))


def broadcast_address(interface: NetworkInterface) -> str:
    """Return the broadcast address of the interface's subnet."""
    return str(ipaddress.IPv4Network(interface.network).broadcast_address)


def send(interface: NetworkInterface) -> None:
    """Broadcast the magic packet for `interface`. Raises `OSError` if its subnet is unreachable."""
    packet = magic_packet(interface.mac)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        for _ in range(PACKET_COUNT):
            sender.sendto(packet, (broadcast_address(interface), PORT))

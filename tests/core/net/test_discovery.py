"""Driver discovery through mDNS and Tailscale."""

from __future__ import annotations

import asyncio
import socket

import pytest

from computemesh.driver.nodes.announcement import announce
from computemesh.exceptions import AuthenticationError, ConfigurationError, DriverUnreachableError
from computemesh.net.discovery import (
    Announcement,
    announcement_properties,
    local_tailscale_address,
    marked_peers,
    matching_addresses,
    mdns_drivers,
    tailscale_drivers,
    try_candidates,
)

PIN, OTHER = "sha256:" + "ab" * 32, "sha256:" + "cd" * 32


async def test_mdns_finds_only_own_mesh():
    """Real multicast DNS, on loopback."""
    async with (
        announce("127.0.0.1", 8790, lambda: PIN, "127.0.0.1"),
        announce("127.0.0.1", 8890, lambda: OTHER, "127.0.0.1"),
    ):
        candidates = await asyncio.to_thread(mdns_drivers, PIN, 30.0, ["127.0.0.1"])
        assert candidates == ["127.0.0.1:8790"]
    assert await asyncio.to_thread(mdns_drivers, PIN, 0.5, ["127.0.0.1"]) == []


def test_announcements_filtered():
    properties = announcement_properties(PIN)
    candidates = [
        Announcement(("10.0.0.5", "fd00::5"), 8790, properties),
        Announcement(("10.0.0.5",), 8790, properties),
        Announcement(("10.0.0.6",), 8790, announcement_properties(OTHER)),
        Announcement(("10.0.0.7",), 8790, {**properties, "role": "node"}),
        Announcement(("10.0.0.8",), 8790, {**properties, "v": "2"}),
        Announcement(("10.0.0.9",), 8790, {}),
    ]
    assert matching_addresses(candidates, PIN) == ["10.0.0.5:8790", "[fd00::5]:8790"]


def peer(**fields: object) -> dict[str, object]:
    """Return a peer entry of ``tailscale status --json``."""
    return {
        "HostName": "laptop", "DNSName": "laptop.tail1234.ts.net.", "OS": "linux", "TailscaleIPs": ["100.64.0.9"],
        "Online": True, **fields,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("peers", "addresses"),
    [
        (None, []),
        ({}, []),
        ({"a": peer()}, []),
        ({"a": peer(Tags=["tag:mesh-driver"], TailscaleIPs=["100.64.0.5", "fd7a::5"])}, ["100.64.0.5:8790"]),
        ({"a": peer(HostName="Mesh-Driver-2")}, ["100.64.0.9:8790"]),
        (
            {"a": peer(HostName="mesh-driver"), "b": peer(Tags=["tag:mesh-driver"], TailscaleIPs=["100.64.0.5"])},
            ["100.64.0.5:8790", "100.64.0.9:8790"],
        ),
        ({"a": peer(Tags=["tag:mesh-driver"], Online=False)}, []),
        ({"a": peer(Tags=["tag:mesh-driver"], Expired=True)}, []),
        ({"a": peer(Tags=["tag:mesh-driver"], ShareeNode=True)}, []),
        ({"a": peer(Tags=None, TailscaleIPs=None, HostName="mesh-driver")}, []),
        ({"a": peer(Tags=["tag:mesh-driver"], TailscaleIPs=["fd7a::5"])}, ["[fd7a::5]:8790"]),
    ],
)
def test_marked_tailscale_peers(peers, addresses):
    assert marked_peers({"BackendState": "Running", "Peer": peers}) == addresses


def test_unmarked_peers_probed_last():
    with socket.create_server(("127.0.0.1", 0)) as driver:
        port = driver.getsockname()[1]
        peers = {
            "unmarked": peer(TailscaleIPs=["127.0.0.1"]),
            "has no such port": peer(TailscaleIPs=["127.0.0.2"]),
            "offline": peer(TailscaleIPs=["127.0.0.3"], Online=False),
            "marked": peer(TailscaleIPs=["100.64.0.5"], Tags=["tag:mesh-driver"]),
        }
        candidates = tailscale_drivers({"Peer": peers}, port)
        assert next(candidates) == f"100.64.0.5:{port}"
        assert list(candidates) == [f"127.0.0.1:{port}"]


def test_local_tailscale_address():
    assert local_tailscale_address({"Self": {"TailscaleIPs": ["100.64.0.1", "fd7a::1"]}}) == "100.64.0.1"
    with pytest.raises(ConfigurationError, match="no address"):
        local_tailscale_address({"Self": {"TailscaleIPs": None}})


def test_bad_candidates_skipped():
    def request(address: str) -> str:
        if address == "offline":
            raise DriverUnreachableError("connection refused")
        if address == "foreign":
            raise AuthenticationError("another CA")
        return address

    assert try_candidates(["offline", "valid"], request, "announces itself") == "valid"
    with pytest.raises(DriverUnreachableError, match="connection refused"):
        try_candidates(["offline"], request, "announces itself")
    assert try_candidates(["foreign", "valid"], request, "announces itself") == "valid"
    with pytest.raises(AuthenticationError):
        try_candidates(["offline", "foreign"], request, "announces itself")
    with pytest.raises(DriverUnreachableError, match="No driver of this mesh announces itself. Specify its address"):
        try_candidates([], request, "announces itself")


@pytest.mark.e2e
async def test_mdns_follows_new_ca():
    old, new = "sha256:" + "d" * 64, "sha256:" + "e" * 64
    pins = [old]
    async with announce("127.0.0.1", 8990, lambda: pins[-1], "127.0.0.1"):
        assert await asyncio.to_thread(mdns_drivers, old, 30.0, ["127.0.0.1"]) == ["127.0.0.1:8990"]
        pins.append(new)
        assert await asyncio.to_thread(mdns_drivers, new, 30.0, ["127.0.0.1"]) == ["127.0.0.1:8990"]

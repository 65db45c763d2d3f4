"""A stored driver address can be parsed again."""

from unittest.mock import Mock

import pytest

from computemesh.net.address import is_peer_allowed, parse_address, parse_networks
from computemesh.net.api_client import with_driver_address
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity


@pytest.mark.parametrize(("address", "host"), [("[fd00::5]:9000", "fd00::5"), ("10.0.0.5:9000", "10.0.0.5")])
def test_address_round_trip(tmp_path, address, host):
    identity = with_driver_address(Identity(tmp_path, Role.NODE, "n1", "localhost"), address)
    assert parse_address(identity.driver) == (host, 9000)


@pytest.mark.parametrize(
    ("peer", "allowed"),
    [
        ("10.1.2.3", True),
        ("::ffff:10.1.2.3", True),
        ("fe80::1%eth0", True),
        ("127.0.0.2", True),
        ("::1", True),
        ("192.0.2.1", True),
        ("192.0.2.2", False),
        ("2001:db8::1", False),
    ],
)
def test_allowed_networks(peer, allowed):
    connection = Mock(getpeername=lambda: (peer, 1), getsockname=lambda: ("192.0.2.1", 8790))
    assert is_peer_allowed(connection, parse_networks(["10.0.0.0/8", "fe80::/10"])) is allowed
    assert is_peer_allowed(connection, ())

"""A stored driver address can be parsed again."""

import pytest

from computemesh.net.address import parse_address
from computemesh.net.api_client import with_driver_address
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity


@pytest.mark.parametrize(("address", "host"), [("[fd00::5]:9000", "fd00::5"), ("10.0.0.5:9000", "10.0.0.5")])
def test_address_round_trip(tmp_path, address, host):
    identity = with_driver_address(Identity(tmp_path, Role.NODE, "n1", "localhost"), address)
    assert parse_address(identity.driver) == (host, 9000)

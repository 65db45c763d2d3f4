"""Creation of the CA and renewal of the driver's local certificates."""

import datetime

import pytest

from computemesh.driver.app import ListenConfig, create_driver
from computemesh.driver.auth.ca import ensure_identity, open_authority
from computemesh.driver.nodes.registry import compute_health
from computemesh.exceptions import AuthenticationError
from computemesh.models.node import Health
from computemesh.security.certificates import Role
from computemesh.security.credentials import load_identity

NOW = datetime.datetime.now(datetime.UTC)


def test_ca_is_created_once(tmp_path):
    assert open_authority(tmp_path, NOW).pin == open_authority(tmp_path, NOW).pin


@pytest.mark.parametrize("missing", ["authority.key", "authority.crt"])
def test_incomplete_ca_is_not_replaced(tmp_path, missing):
    open_authority(tmp_path, NOW)
    (tmp_path / missing).unlink()
    with pytest.raises(AuthenticationError, match="Restore"):
        open_authority(tmp_path, NOW)
    assert not (tmp_path / missing).exists()


def test_mismatched_key_rejected(tmp_path):
    open_authority(tmp_path / "a", NOW)
    open_authority(tmp_path / "b", NOW)
    (tmp_path / "a" / "authority.key").write_bytes((tmp_path / "b" / "authority.key").read_bytes())
    with pytest.raises(AuthenticationError, match="does not match"):
        open_authority(tmp_path / "a", NOW)


def test_renewal_at_half_life_or_new_address(tmp_path):
    authority = open_authority(tmp_path, NOW)

    def is_renewed(address: str, now: datetime.datetime) -> bool:
        return ensure_identity(authority, tmp_path / "own", Role.DRIVER, "driver", address, ["h"], now)[1] is not None

    assert is_renewed("a:1", NOW)
    assert not is_renewed("a:1", NOW)
    assert is_renewed("b:1", NOW)
    assert not is_renewed("b:1", NOW + datetime.timedelta(days=100))
    assert is_renewed("b:1", NOW + datetime.timedelta(days=200))


def test_driver_renews_local_certificates(tmp_path):
    driver = create_driver(ListenConfig(tmp_path, "127.0.0.1", 8790, 8791), NOW)
    before = {name: (tmp_path / name / "own.crt").read_bytes() for name in ("driver", "admin")}
    assert driver.auth.renew_local_identities(NOW) == []
    driver.auth.renew_local_identities(NOW + datetime.timedelta(days=200))
    for name, old in before.items():
        assert (tmp_path / name / "own.crt").read_bytes() != old
        assert load_identity(tmp_path / name).driver == "127.0.0.1:8790"
    assert len([issued for issued in driver.events.state.certificates.values() if issued.name == "admin"]) == 2


def test_default_heartbeat_timeout(tmp_path):
    heartbeat = create_driver(ListenConfig(tmp_path, "127.0.0.1", 8790, 8791), NOW).nodes.heartbeat
    assert [compute_health(age, heartbeat) for age in (9.9, 10.1)] == [Health.SUSPECTED, Health.DEAD]


def test_install_of_another_rotation_with_the_same_version(tmp_path):
    first = (authority := open_authority(tmp_path, NOW)).ring
    authority.install(first.rotate(NOW))
    authority.install(repeated := first.rotate(NOW))
    assert open_authority(tmp_path, NOW).pem == repeated.bundle

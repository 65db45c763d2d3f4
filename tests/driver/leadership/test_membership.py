import datetime
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest

from computemesh.driver.app import ListenConfig, create_driver
from computemesh.driver.leadership.membership import DriverService
from computemesh.driver.leadership.protocol import DriverHeartbeat
from computemesh.driver.state.model import CertificateInfo, DriverRecord
from computemesh.exceptions import RequestRejectedError
from computemesh.security.certificates import Role

HEARTBEAT = DriverHeartbeat(
    driver=DriverRecord("b:1", "b:2", "1.0"),
    clusters=("moved-1",),
    admin_serial="7",
    admin_certificate=CertificateInfo(Role.ADMIN, "admin", time.time() + 3600, "digest"),
)


class Leader:
    def __init__(self, driver):
        self.driver, self.now, self.updates = driver, 0.0, []
        local = replace(driver.drivers.local, peers=Mock())
        self.drivers = DriverService(local, driver.events, driver.auth, self.updates.append, lambda: self.now)
        self.response = self.drivers.handle_heartbeat(HEARTBEAT)

    def run(self, seconds):
        for _ in range(seconds):
            self.now += 1
            self.drivers.check()


@pytest.fixture
async def leader(tmp_path):
    driver = create_driver(ListenConfig(tmp_path, "127.0.0.1", 8790, 8791), datetime.datetime.now(datetime.UTC))
    yield Leader(driver)
    await driver.stop()
    driver.drivers.own.sockets.rmdir()


async def test_follower_joins_and_leaves(leader):
    assert leader.response.stale_clusters == ("moved-1",)
    assert leader.updates[-1].addresses == ("127.0.0.1:8790", "b:1")
    with pytest.raises(RequestRejectedError, match="is running"):
        leader.drivers.remove("b:1", "admin")
    leader.run(15)
    assert not leader.drivers.is_lost("b:1")
    leader.run(1)
    assert leader.drivers.is_lost("b:1")
    with pytest.raises(RequestRejectedError, match="no other driver is online"):
        leader.drivers.step_down("admin")
    leader.drivers.remove("b:1", "admin")
    assert leader.updates[-1].addresses == ("127.0.0.1:8790",)


async def test_stalled_leader_blames_no_follower(leader):
    leader.now += 60
    leader.run(1)
    assert not leader.drivers.is_lost("b:1")


async def test_expired_lease_moves_nothing(leader):
    leader.drivers.set_lease_expired(True)
    assert leader.updates[-1].lease_expired
    assert leader.drivers.handle_heartbeat(HEARTBEAT).stale_clusters == ()
    leader.run(60)
    leader.drivers.set_lease_expired(False)
    leader.run(1)
    assert not leader.drivers.is_lost("b:1")


async def test_revoked_admin_is_not_listed_again(leader):
    assert "digest" in leader.driver.events.state.allowlist().valid
    leader.driver.auth.revoke("admin", "admin")
    assert leader.drivers.handle_heartbeat(HEARTBEAT).admin_revoked
    assert "digest" not in leader.driver.events.state.allowlist().valid

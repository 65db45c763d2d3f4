"""The driver stops trusting certificates that have expired or were revoked."""

import datetime
import time
from unittest.mock import Mock

import pytest

from computemesh.driver.auth.ca import open_authority
from computemesh.driver.auth.service import AuthConfig, AuthService
from computemesh.driver.state.model import ClusterState, JournalRecord
from computemesh.exceptions import AuthenticationError
from computemesh.protocol.scheduler import DelegateRequest
from computemesh.security.certificates import Peer, Role, create_csr, generate_key


@pytest.fixture
def clock():
    return Mock(return_value=time.time())


@pytest.fixture
def rights(tmp_path, clock):
    def record(kind, text, node="", **data):
        books.apply(JournalRecord(0, clock(), kind, text, node, data))

    books, authority = ClusterState(), open_authority(tmp_path, datetime.datetime.now(datetime.UTC))
    settings = AuthConfig("driver", "", authority, datetime.timedelta(days=1), 60, 10)
    return AuthService(settings, books, record, lambda *_: [], clock)


def sign_in(rights, name):
    return rights.sign_in(rights.create_token(Role.USER, 60, 1, name, (), ())["token"], "127.0.0.1")


def test_request_after_expiry_refused(rights, clock):
    peer, lifetime = sign_in(rights, "bob")
    assert rights.authenticate(peer) == peer
    clock.return_value += lifetime + 1
    with pytest.raises(AuthenticationError, match="expired"):
        rights.authenticate(peer)


def test_revoked_node_loses_delegated_certificates(rights):
    def delegate(node):
        return rights.delegate(DelegateRequest(user="bob", node=node, key="task", request=request))

    bob, _ = sign_in(rights, "bob")
    request = create_csr(generate_key(), "task").decode()
    for node in ("desk", "rack"):
        rights.renew(Peer(Role.NODE, node, 0), {"request": request}, "")
    on_desk, on_rack = delegate("desk"), delegate("rack")
    revoked = rights.revoke("desk", "admin")
    assert int(on_desk.serial) in revoked
    assert {int(on_rack.serial), bob.serial}.isdisjoint(revoked)
    assert "desk is not in this mesh" in delegate("desk").error

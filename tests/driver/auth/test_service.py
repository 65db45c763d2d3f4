"""The driver stops trusting certificates that have expired or were revoked."""

import datetime
import sqlite3
import time
from contextlib import closing
from unittest.mock import Mock

import pytest
from sqlalchemy.exc import DBAPIError

from computemesh.driver.auth.ca import open_authority
from computemesh.driver.auth.service import AuthConfig, AuthService
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.recovery import JOURNAL_FILE, open_journal
from computemesh.exceptions import AuthenticationError
from computemesh.security.certificates import Role


@pytest.fixture
def clock():
    return Mock(return_value=time.time())


@pytest.fixture
def auth(tmp_path, clock):
    authority = open_authority(tmp_path, datetime.datetime.now(datetime.UTC))
    with closing(open_journal(tmp_path)) as journal:
        yield AuthService(AuthConfig("", authority, datetime.timedelta(days=1), 60, 10), EventLog(journal), clock)


def sign_in(auth, name):
    return auth.sign_in(auth.create_token(Role.USER, 60, 1, name, (), ())["token"], "127.0.0.1")


def test_failed_enrollment_keeps_token(auth, tmp_path):
    token = auth.create_token(Role.USER, 60, 1, "bob", (), ())["token"]
    with closing(sqlite3.connect(tmp_path / JOURNAL_FILE)) as database:
        database.execute(
            "CREATE TRIGGER fail BEFORE INSERT ON records WHEN NEW.kind = 'user-enrolled' "
            "BEGIN SELECT RAISE(ABORT, 'disk full'); END"
        )
        with pytest.raises(DBAPIError, match="disk full"):
            auth.sign_in(token, "127.0.0.1")
        assert database.execute("SELECT kind FROM records").fetchall() == [("token-created",)]
        assert auth.get_user_names() == set()
        database.execute("DROP TRIGGER fail")
    auth.sign_in(token, "127.0.0.1")
    assert auth.get_user_names() == {"bob"}


def test_request_after_expiry_refused(auth, clock):
    peer, lifetime = sign_in(auth, "bob")
    assert auth.authenticate(peer) == peer
    clock.return_value += lifetime + 1
    with pytest.raises(AuthenticationError, match="expired"):
        auth.authenticate(peer)

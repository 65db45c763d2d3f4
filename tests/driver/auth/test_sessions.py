"""Browser sessions and login secrets."""

import pytest

from computemesh.driver.auth.sessions import LOGIN_SECRET_LIFETIME, SESSION_LIFETIME, SessionStore
from computemesh.driver.state.model import MAX_SESSIONS_PER_USER, ClusterState, JournalRecord, Session
from computemesh.exceptions import AuthenticationError
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Peer, Role

ADA = Peer(Role.USER, "ada", 7)


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def sessions(clock) -> SessionStore:
    return SessionStore(lambda peer: peer, "ask ada", clock=clock)


def test_login_secret_is_single_use(sessions):
    secret = sessions.create_login_secret(ADA)
    with pytest.raises(AuthenticationError, match="ask ada"):
        sessions.authenticate(secret)
    cookie = sessions.redeem(secret)
    assert sessions.authenticate(cookie) == ADA
    for invalid in (secret, cookie, ""):
        with pytest.raises(AuthenticationError):
            sessions.redeem(invalid)


def test_secrets_and_sessions_expire(sessions, clock):
    secret, cookie = sessions.create_login_secret(ADA), sessions.redeem(sessions.create_login_secret(ADA))
    clock.now = LOGIN_SECRET_LIFETIME
    with pytest.raises(AuthenticationError):
        sessions.redeem(secret)
    assert sessions.authenticate(cookie) == ADA
    clock.now = SESSION_LIFETIME
    with pytest.raises(AuthenticationError):
        sessions.authenticate(cookie)


def test_revocation_ends_session(clock):
    def verify_peer(peer: Peer) -> Peer:
        if revoked:
            raise AuthenticationError("revoked")
        return peer

    revoked = False
    sessions = SessionStore(verify_peer, "", clock=clock)
    cookie = sessions.redeem(sessions.create_login_secret(ADA))
    revoked = True
    with pytest.raises(AuthenticationError, match="revoked"):
        sessions.authenticate(cookie)


def test_sessions_are_persisted_and_pruned(clock):
    state = ClusterState()

    def save(digest: str, session: Session) -> None:
        state.apply(
            JournalRecord(0, clock(), "session-created", "", data={"digest": digest, "session": to_builtins(session)})
        )

    before = SessionStore(lambda peer: peer, "", clock=clock, load=lambda: state.sessions, save=save)
    bob = before.create_session(Peer(Role.USER, "bob", 8), SESSION_LIFETIME)
    cookies = [before.redeem(before.create_login_secret(ADA)) for _ in range(MAX_SESSIONS_PER_USER + 1)]
    assert not any(cookie in str(state.snapshot()) for cookie in cookies)

    state.restore(state.snapshot())
    after = SessionStore(lambda peer: peer, "", clock=clock, load=lambda: state.sessions, save=save)
    assert after.authenticate(bob).name == "bob", "the limit applies per user"
    assert {after.authenticate(cookie) for cookie in cookies[1:]} == {ADA}
    with pytest.raises(AuthenticationError):
        after.authenticate(cookies[0])
    clock.now = SESSION_LIFETIME
    after.create_session(ADA, SESSION_LIFETIME)
    assert len(state.sessions) == 1

"""A browser is signed in by a secret that works once, for as long as the person counts."""

import pytest

from computemesh.driver.auth.sessions import LOGIN_SECRET_LIFETIME, SESSION_LIFETIME, Session, SessionStore
from computemesh.driver.state.model import MAX_SESSIONS_PER_USER, ClusterState, JournalRecord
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
def signed_in(clock) -> SessionStore:
    return SessionStore(lambda peer: peer, "ask ada", clock=clock)


def test_a_secret_works_once_and_is_no_cookie(signed_in):
    secret = signed_in.create_login_secret(ADA)
    with pytest.raises(AuthenticationError, match="ask ada"):
        signed_in.authenticate(secret)
    cookie = signed_in.redeem(secret)
    assert signed_in.authenticate(cookie) == ADA
    for worthless in (secret, cookie, ""):
        with pytest.raises(AuthenticationError):
            signed_in.redeem(worthless)


def test_secrets_and_sessions_end(signed_in, clock):
    late, cookie = signed_in.create_login_secret(ADA), signed_in.redeem(signed_in.create_login_secret(ADA))
    clock.now = LOGIN_SECRET_LIFETIME
    with pytest.raises(AuthenticationError):
        signed_in.redeem(late)
    assert signed_in.authenticate(cookie) == ADA
    clock.now = SESSION_LIFETIME
    with pytest.raises(AuthenticationError):
        signed_in.authenticate(cookie)


def test_whoever_no_longer_counts_is_out_at_once(clock):
    def trusted(peer: Peer) -> Peer:
        if denied:
            raise AuthenticationError("revoked")
        return peer

    denied = False
    signed_in = SessionStore(trusted, "", clock=clock)
    cookie = signed_in.redeem(signed_in.create_login_secret(ADA))
    denied = True
    with pytest.raises(AuthenticationError, match="revoked"):
        signed_in.authenticate(cookie)


def test_the_books_know_who_is_signed_in_after_a_restart_and_forget_what_is_over(clock):
    books = ClusterState()

    def keep(digest: str, made: Session) -> None:
        books.apply(
            JournalRecord(0, clock(), "session-created", "", data={"digest": digest, "session": to_builtins(made)})
        )

    before = SessionStore(lambda peer: peer, "", clock=clock, load=lambda: books.sessions, save=keep)
    bob = before.create_session(Peer(Role.USER, "bob", 8), SESSION_LIFETIME)
    cookies = [before.redeem(before.create_login_secret(ADA)) for _ in range(MAX_SESSIONS_PER_USER + 1)]
    assert not any(cookie in str(books.snapshot()) for cookie in cookies)

    books.restore(books.snapshot())
    after = SessionStore(lambda peer: peer, "", clock=clock, load=lambda: books.sessions, save=keep)
    assert after.authenticate(bob).name == "bob", "nobody else pushes him out"
    assert {after.authenticate(cookie) for cookie in cookies[1:]} == {ADA}
    with pytest.raises(AuthenticationError):
        after.authenticate(cookies[0])
    clock.now = SESSION_LIFETIME
    after.create_session(ADA, SESSION_LIFETIME)
    assert len(books.sessions) == 1

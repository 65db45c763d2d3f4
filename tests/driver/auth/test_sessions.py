"""A browser is signed in by a secret that works once, for as long as the person counts."""

import pytest

from computemesh.driver.auth.sessions import SECRET_SECONDS, SESSION_SECONDS, Pass, SignedIn
from computemesh.driver.state.model import BROWSERS, Books, Record
from computemesh.exceptions import AuthenticationError
from computemesh.protocol.control import plain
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
def signed_in(clock) -> SignedIn:
    return SignedIn(lambda peer: peer, "ask ada", clock=clock)


def test_a_secret_works_once_and_is_no_cookie(signed_in):
    secret = signed_in.invite(ADA)
    with pytest.raises(AuthenticationError, match="ask ada"):
        signed_in.who(secret)
    cookie = signed_in.enter(secret)
    assert signed_in.who(cookie) == ADA
    for worthless in (secret, cookie, ""):
        with pytest.raises(AuthenticationError):
            signed_in.enter(worthless)


def test_secrets_and_sessions_end(signed_in, clock):
    late, cookie = signed_in.invite(ADA), signed_in.enter(signed_in.invite(ADA))
    clock.now = SECRET_SECONDS
    with pytest.raises(AuthenticationError):
        signed_in.enter(late)
    assert signed_in.who(cookie) == ADA
    clock.now = SESSION_SECONDS
    with pytest.raises(AuthenticationError):
        signed_in.who(cookie)


def test_whoever_no_longer_counts_is_out_at_once(clock):
    def trusted(peer: Peer) -> Peer:
        if denied:
            raise AuthenticationError("revoked")
        return peer

    denied = False
    signed_in = SignedIn(trusted, "", clock=clock)
    cookie = signed_in.enter(signed_in.invite(ADA))
    denied = True
    with pytest.raises(AuthenticationError, match="revoked"):
        signed_in.who(cookie)


def test_the_books_know_who_is_signed_in_after_a_restart_and_forget_what_is_over(clock):
    books = Books()

    def keep(digest: str, made: Pass) -> None:
        books.apply(Record(0, clock(), "session-created", "", data={"digest": digest, "session": plain(made)}))

    before = SignedIn(lambda peer: peer, "", clock=clock, passes=lambda: books.browsers, keep=keep)
    bob = before.admit(Peer(Role.USER, "bob", 8), SESSION_SECONDS)
    cookies = [before.enter(before.invite(ADA)) for _ in range(BROWSERS + 1)]
    assert not any(cookie in str(books.snapshot()) for cookie in cookies)

    books.restore(books.snapshot())
    after = SignedIn(lambda peer: peer, "", clock=clock, passes=lambda: books.browsers, keep=keep)
    assert after.who(bob).name == "bob", "nobody else pushes him out"
    assert {after.who(cookie) for cookie in cookies[1:]} == {ADA}
    with pytest.raises(AuthenticationError):
        after.who(cookies[0])
    clock.now = SESSION_SECONDS
    after.admit(ADA, SESSION_SECONDS)
    assert len(books.browsers) == 1

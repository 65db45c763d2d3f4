"""Counting of failed token attempts."""

from computemesh.driver.auth import lockout as module
from computemesh.driver.auth.lockout import Lockout, LockoutPolicy


def test_fifth_failure_locks_out():
    lockout = Lockout(LockoutPolicy())
    assert [lockout.add_failure("a", now) for now in (0, 1, 2, 3, 299)] == [False] * 4 + [True]
    assert [lockout.get_remaining("a", now) for now in (299, 1198, 1199)] == [900, 1, 0]
    assert lockout.get_remaining("b", 299) == 0
    assert not lockout.add_failure("a", 1200)


def test_old_failures_are_not_counted():
    lockout = Lockout(LockoutPolicy())
    assert [lockout.add_failure("a", now) for now in (0, 100, 101, 102, 301, 302)] == [False] * 5 + [True]


def test_zero_attempts_disable_lockout():
    assert not Lockout(LockoutPolicy(attempts=0)).add_failure("a", 0)


def test_memory_is_bounded(monkeypatch):
    monkeypatch.setattr(module, "MAX_ADDRESSES", 3)
    lockout = Lockout(LockoutPolicy(attempts=2))
    for address in "aabcdef":
        lockout.add_failure(address, 0)
    assert lockout.get_remaining("a", 0) == 900
    assert not lockout.add_failure("b", 0)
    for address in "xxyyzz":
        lockout.add_failure(address, 0)
    assert [address for address in "axyz" if lockout.get_remaining(address, 0)] == ["x", "y", "z"]

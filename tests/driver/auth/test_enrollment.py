"""Token validation, rate limiting and enrollment decisions."""

import pytest

from computemesh.driver.auth.enrollment import EnrollmentRequest, check_enrollment
from computemesh.driver.auth.tokens import RateLimiter, check_token, generate_token, hash_secret, split_token
from computemesh.driver.state.model import ClusterState, JournalRecord, Token
from computemesh.exceptions import RequestRejectedError
from computemesh.net.api_client import Versions
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Role

DRIVER_VERSIONS = Versions("0.1.0", "2026.8.0", "3.11")
NOW = 1_800_000_000.0


def make_token(**changes):
    defaults = {"identifier": "abc123", "digest": hash_secret("secret"), "role": Role.NODE, "expires": NOW + 60}
    return Token(**{**defaults, **changes})


@pytest.mark.parametrize(
    ("stored", "secret", "address", "message"),
    [
        (make_token(), "secret", "10.0.0.1", ""),
        (None, "secret", "10.0.0.1", "not known"),
        (make_token(), "wrong", "10.0.0.1", "not known"),
        (make_token(uses=0), "wrong", "10.0.0.1", "not known"),
        (make_token(uses=0), "secret", "10.0.0.1", "already used"),
        (make_token(expires=NOW), "secret", "10.0.0.1", "expired"),
        (make_token(networks=("10.0.0.0/8",)), "secret", "10.0.0.1", ""),
        (make_token(networks=("10.0.0.0/8",)), "secret", "::ffff:10.0.0.1", ""),
        (make_token(networks=("10.0.0.0/8",)), "secret", "192.168.1.1", "may not be used from 192.168.1.1"),
        (make_token(networks=("10.0.0.0/8",)), "secret", "fe80::1%eth0", "may not be used from"),
    ],
)
def test_check_token(stored, secret, address, message):
    error = check_token(stored, secret, NOW, address)
    assert message in error
    assert bool(error) == bool(message)


def test_only_token_hash_is_stored():
    stored, token_string = generate_token(Role.NODE, NOW, 1, "", (), ())
    identifier, secret = split_token(token_string)
    assert identifier == stored.identifier
    assert secret not in str(to_builtins(stored))
    assert len(secret) >= 32


def test_rate_limiter_burst_and_refill():
    limiter = RateLimiter(5)
    assert [limiter.acquire("a", 0.0) for _ in range(6)] == [True] * 5 + [False]
    assert limiter.acquire("b", 0.0)
    assert limiter.acquire("a", 12.0)
    assert not limiter.acquire("a", 12.0)


def test_rate_limiter_memory_is_bounded():
    limiter = RateLimiter(5)
    for number in range(30_000):
        limiter.acquire(str(number), number * 0.1)
    assert len(limiter._buckets) <= 10_001


def make_request(**changes):
    defaults = {"token": "abc123.secret", "request": "", "time": NOW, "versions": DRIVER_VERSIONS, "name": "laptop-7"}
    return EnrollmentRequest(**{**defaults, **changes})


def make_state(*tokens):
    state = ClusterState()
    for number, token in enumerate(tokens, start=1):
        state.apply(JournalRecord(number, NOW, "token-created", "", data={"token": to_builtins(token)}))
    return state


@pytest.mark.parametrize(
    ("enrollment", "status", "message"),
    [
        (make_request(token="zzz.secret"), 403, "not known"),
        (make_request(token=""), 403, "not known"),
        (make_request(versions=Versions("9" * 5000, "", "")), 426, "incompatible"),
        (
            make_request(versions=Versions("0.3.0", "2026.8.0", "3.11")),
            426,
            "computemesh 0.3.0 is incompatible with the driver's 0.1.0",
        ),
        (make_request(time=NOW + 7200), 409, "7200 s ahead of the driver's"),
        (make_request(time=NOW - 7200), 409, "7200 s behind the driver's"),
        (make_request(name="Laptop Nr. 7"), 400, "Invalid name"),
        (make_request(name=""), 400, "Invalid name"),
        (make_request(name="../../etc"), 400, "Invalid name"),
    ],
)
def test_invalid_enrollment_rejected(enrollment, status, message):
    with pytest.raises(RequestRejectedError, match=message) as excinfo:
        check_enrollment(enrollment, make_state(make_token()), DRIVER_VERSIONS, NOW, "10.0.0.1", 300)
    assert excinfo.value.status == status


def test_token_sets_role_and_name():
    admission = check_enrollment(
        make_request(name="ignored"),
        make_state(make_token(role=Role.USER, name="alice")),
        DRIVER_VERSIONS,
        NOW,
        "10.0.0.1",
        300,
    )
    assert (admission.role, admission.name) == (Role.USER, "alice")


def test_name_is_reserved_until_revoked():
    state = make_state(make_token())
    data = {"serial": "7", "role": "node", "name": "laptop-7", "expires": NOW + 1000}
    state.apply(JournalRecord(2, NOW, "certificate-issued", "", data=data))
    with pytest.raises(RequestRejectedError, match="already in the mesh"):
        check_enrollment(make_request(), state, DRIVER_VERSIONS, NOW, "10.0.0.1", 300)
    state.apply(JournalRecord(3, NOW, "certificates-revoked", "", data={"serials": ["7"]}))
    assert check_enrollment(make_request(), state, DRIVER_VERSIONS, NOW, "10.0.0.1", 300).name == "laptop-7"

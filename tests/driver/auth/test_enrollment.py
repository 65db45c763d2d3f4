"""What the driver decides without clock or network: tokens, rate limits, enrolment, health."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.driver.auth.service import EnrollmentRequest, check_enrollment
from computemesh.driver.auth.tokens import RateLimiter, Token, check_token, generate_token, hash_secret, split_token
from computemesh.driver.nodes.history import History, Past
from computemesh.driver.nodes.registry import HeartbeatConfig, NodeRegistry, compute_health
from computemesh.driver.state.model import ClusterState, EnrolledNode, JournalRecord
from computemesh.exceptions import RequestRejectedError
from computemesh.models.node import GpuSample, HarvestState, Health, NetworkStats, Sample, TaskAllowlist
from computemesh.net.api_client import Versions
from computemesh.protocol.agent import Heartbeat
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Role

OURS = Versions("0.1.0", "2026.8.0", "3.11")
NOW = 1_800_000_000.0


def token(**changes):
    base = {"identifier": "abc123", "digest": hash_secret("secret"), "role": Role.NODE, "expires": NOW + 60}
    return Token(**{**base, **changes})


@pytest.mark.parametrize(
    ("kept", "secret", "address", "says"),
    [
        (token(), "secret", "10.0.0.1", ""),
        (None, "secret", "10.0.0.1", "not known"),
        (token(), "wrong", "10.0.0.1", "not known"),
        (token(uses=0), "wrong", "10.0.0.1", "not known"),
        (token(uses=0), "secret", "10.0.0.1", "used already"),
        (token(expires=NOW), "secret", "10.0.0.1", "expired"),
        (token(networks=("10.0.0.0/8",)), "secret", "10.0.0.1", ""),
        (token(networks=("10.0.0.0/8",)), "secret", "::ffff:10.0.0.1", ""),
        (token(networks=("10.0.0.0/8",)), "secret", "192.168.1.1", "may not be used from 192.168.1.1"),
        (token(networks=("10.0.0.0/8",)), "secret", "fe80::1%eth0", "may not be used from"),
    ],
)
def test_a_token_is_judged_and_guessing_learns_nothing(kept, secret, address, says):
    fault = check_token(kept, secret, NOW, address)
    assert says in fault
    assert bool(fault) == bool(says)


def test_a_token_is_kept_only_as_a_hash():
    kept, given_away = generate_token(Role.NODE, NOW, 1, "", (), ())
    identifier, secret = split_token(given_away)
    assert identifier == kept.identifier
    assert secret not in str(to_builtins(kept))
    assert len(secret) >= 32


def test_the_rate_limit_stops_a_burst_and_forgives_with_time():
    limit = RateLimiter(5)
    assert [limit.acquire("a", 0.0) for _ in range(6)] == [True] * 5 + [False]
    assert limit.acquire("b", 0.0)
    assert limit.acquire("a", 12.0)
    assert not limit.acquire("a", 12.0)


def test_the_rate_limits_memory_is_bounded():
    limit = RateLimiter(5)
    for number in range(30_000):
        limit.acquire(str(number), number * 0.1)
    assert len(limit._buckets) <= 10_001


def application(**changes):
    base = {"token": "abc123.secret", "request": "", "time": NOW, "versions": OURS, "name": "laptop-7"}
    return EnrollmentRequest(**{**base, **changes})


def books_with(*tokens):
    books = ClusterState()
    for number, made in enumerate(tokens, start=1):
        books.apply(JournalRecord(number, NOW, "token-created", "", data={"token": to_builtins(made)}))
    return books


@pytest.mark.parametrize(
    ("asked", "status", "says"),
    [
        (application(token="zzz.secret"), 403, "not known"),
        (application(token=""), 403, "not known"),
        (
            application(versions=Versions("0.1.0", "2026.8.0", "3.12")),
            426,
            "Python 3.12 does not match the driver's 3.11",
        ),
        (
            application(versions=Versions("0.3.0", "2026.8.0", "3.11")),
            426,
            "computemesh 0.3.0 is incompatible with the driver's 0.1.0",
        ),
        (
            application(versions=Versions("0.1.0", "2025.1.0", "3.11")),
            426,
            "distributed 2025.1.0 does not match the driver's 2026.8.0",
        ),
        (application(time=NOW + 7200), 409, "7200 s ahead of the driver's"),
        (application(time=NOW - 7200), 409, "7200 s behind the driver's"),
        (application(name="Laptop Nr. 7"), 400, "no usable name"),
        (application(name=""), 400, "no usable name"),
        (application(name="../../etc"), 400, "no usable name"),
    ],
)
def test_enrolment_is_refused_with_the_reason(asked, status, says):
    with pytest.raises(RequestRejectedError, match=says) as refused:
        check_enrollment(asked, books_with(token()), OURS, NOW, "10.0.0.1", 300)
    assert refused.value.status == status


def test_enrolment_grants_the_tokens_role_and_name():
    admission = check_enrollment(
        application(name="ignored"), books_with(token(role=Role.USER, name="alice")), OURS, NOW, "10.0.0.1", 300
    )
    assert (admission.role, admission.name) == (Role.USER, "alice")


def test_a_taken_name_is_refused_until_it_is_revoked():
    books = books_with(token())
    data = {"serial": "7", "role": "node", "name": "laptop-7", "expires": NOW + 1000}
    books.apply(JournalRecord(2, NOW, "certificate-issued", "", data=data))
    with pytest.raises(RequestRejectedError, match="already in the mesh"):
        check_enrollment(application(), books, OURS, NOW, "10.0.0.1", 300)
    books.apply(JournalRecord(3, NOW, "certificates-revoked", "", data={"serials": ["7"]}))
    assert check_enrollment(application(), books, OURS, NOW, "10.0.0.1", 300).name == "laptop-7"


@pytest.mark.parametrize(
    ("silence", "health"),
    [(0, Health.ALIVE), (5.9, Health.ALIVE), (6, Health.SUSPECTED), (9.9, Health.SUSPECTED), (10, Health.DEAD)],
)
def test_three_missed_beats_are_suspect_and_five_are_death(silence, health):
    assert compute_health(silence, HeartbeatConfig()) is health


def heard_of(registry, name, now):
    registry.mark_connected(name, 1, now)
    registry.record_heartbeat(name, now, Heartbeat(sequence=1))


def test_a_driver_that_slept_itself_kills_nobody():
    registry = NodeRegistry(HeartbeatConfig(), 10)
    heard_of(registry, "a", 100.0)
    registry.check(100.5, 0.5)
    assert registry.check(4000.0, 0.5) == []
    assert [change.after for change in registry.check(4000.5, 0.5)] == []


@given(st.lists(st.floats(0.4, 0.6), min_size=30, max_size=60))
def test_a_silent_node_is_suspected_then_dead_never_the_other_way_round(rounds):
    registry = NodeRegistry(HeartbeatConfig(), 10)
    heard_of(registry, "a", 0.0)
    now, seen = 0.0, []
    for pause in rounds:
        now += pause
        seen += [change.after for change in registry.check(now, 0.5)]
    assert seen == [Health.ALIVE, Health.SUSPECTED, Health.DEAD][: len(seen)]
    assert (Health.DEAD in seen) == (now >= 10)


def test_a_cut_connection_is_suspect_at_once_and_a_stale_one_says_nothing():
    registry = NodeRegistry(HeartbeatConfig(), 10)
    heard_of(registry, "a", 0.0)
    registry.check(0.5, 0.5)
    assert registry.mark_disconnected("a", 0) is None
    change = registry.mark_disconnected("a", 1)
    assert change is not None
    assert change.after is Health.SUSPECTED
    heard_of(registry, "a", 1.0)
    assert [change.after for change in registry.check(1.1, 0.5)] == [Health.ALIVE]


def test_a_worker_that_was_looked_for_until_its_node_had_left_changes_nothing():
    registry = NodeRegistry(HeartbeatConfig(), 10)
    heard_of(registry, "a", 0.0)
    registry.runtime("a").registered_worker = "tls://10.0.0.1:9000"
    assert registry.record_probe("a", "tls://10.0.0.1:9000", "no answer")
    assert registry.runtime("a").rejection_reason == "cannot be reached: no answer"
    assert not registry.record_probe("a", "tls://10.0.0.1:8000", ""), "an earlier worker"
    registry.mark_left("a")
    assert not registry.record_probe("a", "tls://10.0.0.1:9000", "no answer")
    assert registry.runtime("a").rejection_reason == "has left"


def heard(*samples):
    history = History(10)
    history.extend(samples)
    return history


def test_an_hour_of_a_node_is_kept_and_no_more():
    gpus = (GpuSample(0, 20.0), GpuSample(0, 70.0))
    history = heard(*(Sample(float(second), sequence=second) for second in range(1, 12)))
    history.extend([Sample(12.5, 3.0, 2.0, 5 * 10**9, net_in=1.0, net_out=2.0, gpus=gpus, sequence=12, available=True)])
    *_, before, newest = history.past()
    assert newest == Past(12.5, 12, 0.0, True, 3.0, 2.0, 70.0, 5e9, 3.0)
    assert (before.gpu, before.network) == (None, None)
    assert [past.sequence for past in history.past()] == list(range(3, 13))
    assert history.newest.gpus == gpus


@pytest.mark.parametrize(
    "news",
    [
        {"harvest": HarvestState.IN_USE}, {"harvest_reason": "Not lent: its owner typed"}, {"terms": TaskAllowlist(users=("ann",))},
        {"health": Health.ALIVE}, {"network": NetworkStats(0.1)}, {"worker": "tls://10.0.0.1:9000"}, {"speed": 2.0},
        {"carrier": "10.0.0.1:9001"}, {"refused": "has left"}, {"history": heard(Sample(2.0, cpu=90))},
    ],
)  # fmt: skip
def test_a_node_is_the_same_object_until_there_is_news_of_it(news):
    registry, enrolled = NodeRegistry(HeartbeatConfig(), 10), EnrolledNode("a", NOW)
    before = registry.node(enrolled)
    assert registry.node(replace(enrolled)) is before
    assert registry.node(replace(enrolled, cordoned=True)).cordoned
    assert registry.node(enrolled, frozenset({"night"})).info.pools == ("night",)
    vars(registry.runtime("a")).update(news)
    assert registry.node(enrolled) != before

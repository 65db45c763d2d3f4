"""Subscribers, transactions and attribution of the event log."""

import asyncio
import threading
from contextlib import closing, contextmanager
from unittest.mock import Mock, patch

import pytest

from computemesh.driver.state import event_log, journal
from computemesh.driver.state.caller import Caller, propagate_caller, set_caller
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.recovery import open_journal


@pytest.fixture
def events(tmp_path):
    with closing(EventLog(open_journal(tmp_path))) as events:
        yield events


def test_subscribers_run_in_order(events):
    calls = []

    def subscribe(index):
        return events.subscribe(lambda _: calls.append(index))

    unsubscribe_first, *_ = map(subscribe, range(50))
    unsubscribe_first()
    events.record("driver-started", "")
    assert calls == list(range(1, 50))


def test_transaction_notifies_after_commit(events):
    seen = []
    events.subscribe(lambda record: seen.append((record.sequence, len(events.state.nodes), len(events.newest(9)))))
    with events.transaction():
        events.record("node-enrolled", "", "a")
        events.record("node-enrolled", "", "b")
        assert not seen
    assert seen == [(1, 2, 2), (2, 2, 2)]


@pytest.mark.parametrize("fail", [lambda events: int("x"), lambda events: events.record("future-kind", "")])
def test_failed_transaction_has_no_effect(events, fail):
    def enroll():
        with events.transaction():
            events.record("node-enrolled", "", "a")
            fail(events)

    with pytest.raises(ValueError):
        enroll()
    assert not events.state.nodes
    assert [events.record("driver-started", "")] == events.newest(9)


async def test_other_task_cannot_join_transaction(events):
    async def record():
        events.record("driver-started", "")

    with events.transaction(), pytest.raises(RuntimeError, match="await"):
        await asyncio.create_task(record())


def test_commit_applies_despite_head_error(events, monkeypatch):
    monkeypatch.setattr(journal.Journal, "_update_head", Mock(side_effect=OSError))
    with pytest.raises(OSError):
        events.record("node-enrolled", "", "a")
    assert list(events.state.nodes) == ["a"]


async def test_records_continue_during_compaction(events, monkeypatch):
    started, resume, save = threading.Event(), threading.Event(), journal.Journal.save_snapshot

    def save_slowly(*arguments):
        started.set()
        assert resume.wait(30), "the event loop is blocked"
        save(*arguments)

    monkeypatch.setattr(journal.Journal, "save_snapshot", save_slowly)
    events.record("node-enrolled", "", "a")
    compaction = asyncio.create_task(events.compact())
    await asyncio.to_thread(started.wait)
    events.record("node-enrolled", "", "b")
    resume.set()
    await compaction
    assert list(EventLog(events._journal).state.nodes) == ["a", "b"]


@pytest.mark.parametrize(
    ("caller", "actor", "expected"),
    [
        (Caller("alice", "10.0.0.1"), "", ("alice", "10.0.0.1")),
        (Caller("alice", "10.0.0.1"), "alice", ("alice", "10.0.0.1")),
        (Caller("alice", "10.0.0.1"), "bob", ("bob", "")),
        (Caller("", "10.0.0.1"), "bob", ("bob", "10.0.0.1")),
        (Caller(), "bob", ("bob", "")),
    ],
)
async def test_attribution(events, caller, actor, expected):
    set_caller(caller)
    events.record("node-cordoned", "", "a", actor=actor)
    [record] = events.newest(1)
    assert (record.actor, record.source, record.data) == (*expected, {})


async def test_caller_is_not_inherited(events):
    async def record(text):
        events.record("node-event", text)

    set_caller(Caller("alice", "10.0.0.1"))
    asyncio.get_running_loop().call_soon(events.record, "node-event", "callback")
    await asyncio.create_task(record("task"))
    await propagate_caller(asyncio.create_task(record("propagated")))
    actors = {record.text: record.actor for record in events.newest(3)}
    assert actors == {"callback": "", "task": "", "propagated": "alice"}


@contextmanager
def outage(events):
    with patch.object(events._journal.store, "_write_failure", "disk full"):
        yield


def test_events_are_deferred_in_outage(events):
    seen = []
    events.subscribe(seen.append)
    with outage(events):
        first = events.record("node-dead", "", "a")
        with pytest.raises(StoreUnavailableError), events.transaction():  # noqa: PT012
            events.record("user-enrolled", "")
            events.record("node-enrolled", "", "b")
        with pytest.raises(UnicodeError):
            events.record("node-event", "\ud800")
        second = events.record("node-alive", "", "a")
        events.flush()
        assert not seen
    events.flush()
    events.flush()
    assert seen == events.newest(9) == [first, second]


def test_deferred_events_are_bounded(events, monkeypatch):
    monkeypatch.setattr(event_log, "MAX_DEFERRED_RECORDS", 5)
    with outage(events):
        events.record("node-event", "x" * event_log.MAX_DEFERRED_SIZE)
        for _ in range(9):
            events.record("node-event", "small")
        events.record("allocation-ended", "ended", "a", cluster="c")
    events.record("node-enrolled", "later", "a")
    assert [record.text for record in events.newest(20)] == ["small"] * 4 + ["ended", "later"]


def test_health_burst_is_written_together(events):
    start = events.last_sequence
    for number in range(100):
        events.record("node-alive", f"{number}", "desk")
    assert events.last_sequence == start + event_log.MAX_HEALTH_WRITES
    events.record("node-left", "100", "desk")
    assert [record.text for record in events.newest(101)] == [str(number) for number in range(101)]

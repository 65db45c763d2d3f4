"""Notification of the event log's subscribers."""

from contextlib import closing

from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.sqlite import Journal


def test_subscribers_run_in_order(tmp_path):
    calls = []

    def subscribe(index):
        return events.subscribe(lambda _: calls.append(index))

    with closing(EventLog(Journal(tmp_path / "journal.sqlite"))) as events:
        unsubscribe_first, *_ = map(subscribe, range(50))
        unsubscribe_first()
        events.record("driver-started", "")
    assert calls == list(range(1, 50))

"""Events from nodes and the scheduler are untrusted input."""

import json
from contextlib import closing

import pytest

from computemesh.driver.cli.tables import format_event
from computemesh.driver.state.event_kinds import KNOWN_KINDS, STATE_CHANGES, resolve_node_kind, resolve_scheduler_kind
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import ClusterState
from computemesh.driver.state.recovery import open_journal

all_sources = pytest.mark.parametrize("resolve", [resolve_node_kind, resolve_scheduler_kind])


@all_sources
@pytest.mark.parametrize(("depth", "expected"), [(3, "certificate-rejected"), (200, None)])
def test_nesting_is_limited(resolve, depth, expected):
    data = json.loads('{"a":[' * depth + "]}" * depth)
    assert resolve("certificate-rejected", data) == expected


@all_sources
def test_reported_events_can_be_replayed(resolve, tmp_path):
    data = {"token": 1, "serials": None, "size": 10**400, "\0": float("inf")}
    with closing(open_journal(tmp_path)) as journal:
        events = EventLog(journal)
        events.record("node-enrolled", "", "a")
        for reported in (*KNOWN_KINDS, "future-kind", "token_created", ""):
            if kind := resolve(reported, data):
                for node in ("a", "a\0b", "007"):
                    events.record(kind, "\0", node, **data)
        assert list(journal.replay(ClusterState()).nodes) == ["a"]


@all_sources
def test_actor_cannot_be_forged(resolve):
    assert resolve("certificate-rejected", {"actor": "alice"}) is None


def test_node_cannot_report_driver_records():
    assert not any(resolve_node_kind(kind, {}) for kind in (*STATE_CHANGES, "scheduler-started", "upgrade-finished"))


def test_event_from_newer_agent_is_recorded():
    assert resolve_node_kind("future-kind", {}) == "node-event"


def test_state_changes_match_handlers():
    handlers = {name.removeprefix("_on_").replace("_", "-") for name in vars(ClusterState) if name.startswith("_on_")}
    assert handlers == STATE_CHANGES


def test_control_characters_escaped():
    assert format_event({"time": 0, "kind": "node-event", "text": "é\x1b[2J\nforged"}).endswith(r"é\x1b[2J\nforged")

"""Events from nodes and the scheduler are untrusted input."""

import json

import pytest

from computemesh.driver.cli.tables import event_line
from computemesh.driver.state.reported_events import may_record
from computemesh.protocol.control import Report, SchedulerEvent


@pytest.mark.parametrize("source", [Report, SchedulerEvent])
@pytest.mark.parametrize(("depth", "accepted"), [(3, True), (200, False)])
def test_nesting_is_limited(source, depth, accepted):
    data = json.loads('{"a":[' * depth + "]}" * depth)
    assert may_record(source(kind="checkpoint", text="", data=data)) == accepted


def test_control_characters_escaped():
    assert event_line({"time": 0, "kind": "checkpoint", "text": "é\x1b[2J\nforged"}).endswith(r"é\x1b[2J\nforged")

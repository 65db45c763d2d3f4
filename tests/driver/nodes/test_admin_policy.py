"""The administrator's policy across changes of leader."""

from __future__ import annotations

from contextlib import closing

import pytest

from computemesh.driver.nodes.policy import AdminPolicy
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.recovery import open_journal

STRICT, LOOSE = '[ceiling]\nmin-battery = "70 %"\n', '[ceiling]\nmin-battery = "10 %"\n'


@pytest.fixture
def lead(tmp_path):
    """Let a driver become the leader, optionally after an edit of its file, and return its rules."""

    def lead(driver, text=None):
        file = tmp_path / driver / "policy.toml"
        file.parent.mkdir(exist_ok=True)
        if text is not None:
            file.write_text(text)
        with closing(open_journal(tmp_path)) as journal:
            policy = AdminPolicy(file, EventLog(journal))
            policy.reload()
            return policy.rules

    return lead


def test_leader_without_the_file_keeps_the_policy(lead, tmp_path):
    assert lead("a", STRICT) == lead("b") != {}
    assert (tmp_path / "b" / "policy.toml").read_text() == STRICT


def test_outdated_file_is_replaced(lead, tmp_path):
    assert lead("a", LOOSE) == lead("b")
    assert lead("b", STRICT) == lead("a") != lead("a", LOOSE)
    assert (tmp_path / "a" / "policy.toml.old").read_text() == LOOSE


def test_invalid_file_keeps_the_policy_after_a_restart(lead):
    assert lead("a", STRICT) == lead("a", "[ceiling") != {}


def test_deleting_the_file_removes_the_policy(lead, tmp_path):
    assert lead("a", STRICT) == lead("b") != {}
    (tmp_path / "b" / "policy.toml").unlink()
    assert lead("b") == lead("a") == {}

"""The checks of logs and responses report defects."""

from __future__ import annotations

import pytest

from computemesh.chaos.api_workloads import ApiWorkloads
from computemesh.chaos.invariants import find_tracebacks
from computemesh.chaos.stored_state import Outcome
from computemesh.exceptions import NoLeaderError, OutcomeUnknownError, RequestRejectedError

TRACEBACK = 'Traceback (most recent call last):\n  File "core.py", line 1, in run\n    step()\nKeyError: 1\n'


def test_traceback_reported_once(tmp_path):
    (log := tmp_path / "driver.log").write_text(f"WARNING The database is unavailable\n{TRACEBACK}INFO\n{TRACEBACK}")
    assert list(find_tracebacks([log])) == [f"{log}:2: traceback of KeyError: 1"]


def write(error, during_fault):
    def request():
        raise error

    outcomes = {}
    ApiWorkloads(None, lambda start: during_fault, 1)._write(outcomes, "name", request)
    return outcomes["name"]


def test_unavailable_during_fault():
    assert write(NoLeaderError("no leader"), during_fault=True) is Outcome.REFUSED
    assert write(OutcomeUnknownError("reset"), during_fault=True) is Outcome.UNKNOWN
    assert write(RequestRejectedError("no database", 503), during_fault=True) is Outcome.UNKNOWN


@pytest.mark.parametrize(
    ("error", "during_fault"), [(NoLeaderError("no leader"), False), (RequestRejectedError("bug", 500), True)]
)
def test_other_errors_fail(error, during_fault):
    with pytest.raises(type(error)):
        write(error, during_fault)

"""Which checkpoints of a task are still of use, as one pure decision."""

from __future__ import annotations

import pytest

from computemesh.scheduler_plugin.recovery.checkpoints import CheckpointRecord, select_retained


def saved(*holders: str) -> list[CheckpointRecord]:
    """Return checkpoints with falling numbers, each with those who have it, a letter each."""
    return [CheckpointRecord(str(len(holders) - place), {*each}, 0.0) for place, each in enumerate(holders)]


@pytest.mark.parametrize(
    ("holders", "copying", "kept"),
    [
        ((), "", ""),
        (("r",), "", "1"),
        (("rb", "rb", "rb"), "", "32"),
        # A network slower than the task: what another machine has stays, and what is on its way.
        (("r", "r", "r", "rb"), "3", "431"),
        (("r", "r", "r", "rb"), "2", "4321"),
        (("r", "r", "b", "b", "b"), "", "5432"),
        # In a shared store nobody has any for himself.
        (("", "", ""), "", "32"),
    ],
)
def test_the_newest_two_stay_here_and_elsewhere(holders: tuple[str, ...], copying: str, kept: str) -> None:
    assert "".join(select_retained(saved(*holders), "r", copying)) == kept

"""Checkpoint retention."""

from __future__ import annotations

import pytest

from computemesh.scheduler_plugin.recovery.checkpoints import CheckpointRecord, select_retained


def make_records(*holders: str) -> list[CheckpointRecord]:
    """Return numbered checkpoints, newest first. Each letter of an argument is one holder."""
    return [CheckpointRecord(str(len(holders) - index), {*letters}, 0.0) for index, letters in enumerate(holders)]


@pytest.mark.parametrize(
    ("holders", "in_transfer", "expected"),
    [
        ((), "", ""),
        (("r",), "", "1"),
        (("rb", "rb", "rb"), "", "32"),
        # If replication lags, older replicas and the checkpoint in transfer are retained.
        (("r", "r", "r", "rb"), "3", "431"),
        (("r", "r", "r", "rb"), "2", "4321"),
        (("r", "r", "b", "b", "b"), "", "5432"),
        # Checkpoints in a shared store have no holders.
        (("", "", ""), "", "32"),
    ],
)
def test_select_retained(holders: tuple[str, ...], in_transfer: str, expected: str) -> None:
    assert "".join(select_retained(make_records(*holders), "r", in_transfer)) == expected

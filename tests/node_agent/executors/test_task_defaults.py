"""Where a node's policy says so, every task there runs so that it can leave, but those that are their worker's."""

from __future__ import annotations

from typing import Any

import pytest
from dask._task_spec import DataNode, Task

from computemesh.node_agent.executors.process.plugin import MigrationDefaults
from computemesh.protocol.dask_extensions import ADOPT_ANNOTATION


def plain() -> None:
    """A task of somebody who has never heard of the mesh."""


def in_thread() -> None:
    """A task that uses what its worker has open."""


in_thread.__mesh__ = {"executor": "thread"}  # type: ignore[attr-defined]


def part_of_dask() -> None:
    """Stands for a part of a shuffle."""


part_of_dask.__module__ = "distributed.shuffle._core"

MOVES = {"executor": "process", "mesh": {"migrate": True}}


@pytest.mark.parametrize(
    ("run_spec", "annotations", "runs"),
    [
        (Task("a", plain), {}, MOVES),
        (Task("a", plain), {"priority": 1}, {"priority": 1, **MOVES}),
        (Task("a", plain), {"mesh": {"timeout": 5}}, {"executor": "process", "mesh": {"timeout": 5, "migrate": True}}),
        (Task("a", plain), {"executor": "process"}, MOVES),
        (Task("a", in_thread), {}, {}),
        (Task("a", plain), {"mesh": {"executor": "thread"}}, {"mesh": {"executor": "thread"}}),
        (Task("a", part_of_dask), {}, {}),
        (Task("a", plain), {ADOPT_ANNOTATION: {"name": "m-1"}}, {ADOPT_ANNOTATION: {"name": "m-1"}}),
        (DataNode("a", 1), {}, {}),
        (Task("a", plain), {"mesh": {"gpus": 1}}, {"mesh": {"gpus": 1}}),
    ],
    ids=["plain", "keeps-the-rest", "keeps-its-limit", "own-process", "thread", "asks-thread", "dask", "moved", "data",
         "nonsense"],
)  # fmt: skip
def test_what_a_node_makes_of_what_a_task_asks_for(
    run_spec: Any, annotations: dict[str, Any], runs: dict[str, Any]
) -> None:
    assert MigrationDefaults().annotate(run_spec, annotations, actor=False) == runs


def test_what_is_done_within_seconds_rather_begins_again() -> None:
    every = MigrationDefaults()
    assert every.is_long_running("fit"), "nobody knows yet"
    every.record_runtime("fit", 0.1)
    assert not every.is_long_running("fit")
    every.record_runtime("fit", 60.0)
    assert every.is_long_running("fit")


def test_an_actor_stays_where_it_lives() -> None:
    assert MigrationDefaults().annotate(Task("a", plain), {}, actor=True) == {}

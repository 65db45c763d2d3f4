"""Tests for the node policy that makes tasks migratable by default."""

from __future__ import annotations

from typing import Any

import pytest
from dask._task_spec import DataNode, Task

from computemesh.node_agent.executors.process.plugin import MigrationDefaults
from computemesh.protocol.dask_extensions import ADOPT_ANNOTATION


def plain() -> None:
    """A task without mesh options."""


def in_thread() -> None:
    """A task that requests the thread executor."""


in_thread.__mesh__ = {"executor": "thread"}  # type: ignore[attr-defined]


def dask_internal() -> None:
    """Stands in for a shuffle task."""


dask_internal.__module__ = "distributed.shuffle._core"

MIGRATABLE = {"executor": "process", "mesh": {"migrate": True}}


@pytest.mark.parametrize(
    ("run_spec", "annotations", "expected"),
    [
        (Task("a", plain), {}, MIGRATABLE),
        (Task("a", plain), {"priority": 1}, {"priority": 1, **MIGRATABLE}),
        (Task("a", plain), {"mesh": {"timeout": 5}}, {"executor": "process", "mesh": {"timeout": 5, "migrate": True}}),
        (Task("a", plain), {"executor": "process"}, MIGRATABLE),
        (Task("a", in_thread), {}, {}),
        (Task("a", plain), {"mesh": {"executor": "thread"}}, {"mesh": {"executor": "thread"}}),
        (Task("a", dask_internal), {}, {}),
        (Task("a", plain), {ADOPT_ANNOTATION: {"name": "m-1"}}, {ADOPT_ANNOTATION: {"name": "m-1"}}),
        (DataNode("a", 1), {}, {}),
        (Task("a", plain), {"mesh": {"gpus": 1}}, {"mesh": {"gpus": 1}}),
    ],
    ids=["plain", "priority", "timeout", "own-process", "thread", "thread-option", "dask", "adopted", "data",
         "invalid"],
)  # fmt: skip
def test_annotations(run_spec: Any, annotations: dict[str, Any], expected: dict[str, Any]) -> None:
    assert MigrationDefaults().annotate(run_spec, annotations, actor=False) == expected


def test_short_tasks_are_excluded() -> None:
    defaults = MigrationDefaults()
    assert defaults.is_long_running("fit"), "unknown prefixes count as long"
    defaults.record_runtime("fit", 0.1)
    assert not defaults.is_long_running("fit")
    defaults.record_runtime("fit", 60.0)
    assert defaults.is_long_running("fit")


def test_actors_are_excluded() -> None:
    assert MigrationDefaults().annotate(Task("a", plain), {}, actor=True) == {}

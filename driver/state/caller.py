"""Tracks on whose behalf an asyncio task runs, for the audit log.

The caller belongs to one task. A context variable would also be inherited by each task and timer that a request starts,
and a shared background task would then act in the name of the first user who needed it.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TypeVar
from weakref import WeakKeyDictionary

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Caller:
    """The origin of a request."""

    name: str = ""
    """The authenticated user or node. Empty if the request is anonymous."""
    address: str = ""
    """IP address."""


_callers: WeakKeyDictionary[asyncio.Task[object], Caller] = WeakKeyDictionary()


def set_caller(caller: Caller) -> None:
    """Attribute the later records of the current task to `caller`."""
    if (task := get_current_task()) is not None:
        _callers[task] = caller


def get_caller() -> Caller:
    """Return the caller of the current task. Its fields are empty if the driver acts on its own."""
    task = get_current_task()
    return Caller() if task is None else _callers.get(task, Caller())


def propagate_caller(task: asyncio.Task[T]) -> asyncio.Task[T]:
    """Attribute the records of a new task to the current caller, and return the task.

    Examples
    --------
    >>> task = propagate_caller(asyncio.create_task(upgrade_nodes()))
    """
    _callers[task] = get_caller()
    return task


def get_current_task() -> asyncio.Task[object] | None:
    """Return the running task, or None in a callback or outside the event loop."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None

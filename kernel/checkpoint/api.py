"""Public functions with which a task saves its state and resumes after its node leaves or fails.

Outside a task, and on external Dask workers, they save nothing.
A *tracker* (`LoopTracker`) decides when to save, and a *backend* (`CheckpointBackend`) stores the checkpoints.
"""

from __future__ import annotations

import dis
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from types import CodeType
from typing import Any, TypeVar, overload

from computemesh.kernel.checkpoint.loop_tracker import LoopTracker
from computemesh.models.requirements import invalid_value_error
from computemesh.runtime import checkpoints
from computemesh.utils.time import parse_duration

T = TypeVar("T")

_thread_state = threading.local()
"""Holds the tracker of a thread that has no checkpoint backend."""


def resume(items: Iterable[T], *, every: str | None = None) -> Iterator[T]:
    """Make a ``for`` loop in a task resumable after its node leaves or fails.

    The function's local variables are saved periodically between iterations. A new attempt runs the code before the
    loop again, restores the variables and skips the items completed before the checkpoint. Outside a task, this is an
    ordinary loop.

    Parameters
    ----------
    items : iterable
        The items. Their order must be the same in every attempt.
    every : str, optional
        Interval between checkpoints, with a unit, such as ``"30 s"``. By default it grows from 1 to 10 seconds, or
        further to keep the overhead below 3%.

    Yields
    ------
    object
        The remaining items.

    Raises
    ------
    TypeError
        If the call is not the iterable of a ``for`` statement.
    InvalidRequirementError
        If `every` is not a positive duration with a unit.

    Examples
    --------
    >>> @mesh.task(checkpoint=True)
    ... def sum_squares(n):
    ...     total = 0
    ...     for i in mesh.resume(range(n)):
    ...         total += i * i
    ...     return total
    >>> sum_squares(4)
    14
    """
    frame = sys._getframe(1)
    if not _is_for_iterable(frame.f_code, frame.f_lasti):
        raise TypeError(
            "mesh.resume() must be used directly in a for statement, as in `for x in mesh.resume(items):`. Put other "
            "wrappers inside it, as in mesh.resume(enumerate(items)). Rewrite a comprehension as a loop, because its "
            "partial result cannot be saved."
        )
    return _get_tracker().iterate(items, _parse_interval(every), frame)


@overload
def restore(default: None = None) -> Any: ...
@overload
def restore(default: T) -> T: ...
def restore(default: object = None) -> object:
    """Load the state that an earlier attempt of this task saved with `checkpoint`.

    Parameters
    ----------
    default : object, optional
        The initial state.

    Returns
    -------
    object
        The saved state, or `default` if there is no readable checkpoint.

    Examples
    --------
    >>> mesh.restore({"step": 0})
    {'step': 0}
    """
    return _get_tracker().restore(default)


def checkpoint(state: object) -> bool:
    """Save a task's state if a checkpoint is due.

    Call this wherever the task could resume. Most calls return immediately: the interval between checkpoints grows
    from 1 to 10 seconds, or further to keep the overhead below 3%.

    Parameters
    ----------
    state : object
        The value for `restore` to return. If it cannot be pickled, the task continues with a `RuntimeWarning`.

    Returns
    -------
    bool
        Whether the state was saved. Always False outside a task.

    Raises
    ------
    TypeError
        If called inside a `resume` loop.

    Examples
    --------
    >>> @mesh.task(checkpoint=True)
    ... def count(n):
    ...     step = mesh.restore(0)
    ...     while step < n:
    ...         step += 1
    ...         mesh.checkpoint(step)
    ...     return step
    >>> count(3)
    3
    """
    return _get_tracker().checkpoint(state)


def progress(done: float, total: float = 0) -> None:
    """Report a task's progress, which is displayed with its job and by ``mesh why``.

    Reports are limited to two per second, so frequent calls are cheap. A `resume` loop reports automatically.

    Parameters
    ----------
    done : float
        Completed work, in any unit.
    total : float, optional
        Total work in the same unit, or 0 if unknown.

    Examples
    --------
    >>> for i in range(100):
    ...     mesh.progress(i + 1, 100)
    """
    _get_tracker().progress(done, total)


def start_run(run_index: int) -> None:
    """Reset the tracker before each cell run within a task, so that one run cannot restore another's checkpoint."""
    backend = checkpoints.current()
    if backend is None:
        _thread_state.tracker = None
    elif backend.tracker is not None or run_index > 0:  # `_get_tracker` creates the tracker of run 0 on demand.
        backend.tracker = LoopTracker(backend, run_index, backend.tracker)


def _get_tracker() -> LoopTracker:
    backend = checkpoints.current()
    owner: Any = _thread_state if backend is None else backend
    if getattr(owner, "tracker", None) is None:
        owner.tracker = LoopTracker(backend)
    tracker: LoopTracker = owner.tracker
    return tracker


def _parse_interval(every: str | None) -> float | None:
    if every is None:
        return None
    # A number without a unit is ambiguous: it could be an item count.
    seconds = 0.0
    if isinstance(every, str) and not every.strip().isdecimal():
        with suppress(ValueError):
            seconds = parse_duration(every)
    if not 0 < seconds < float("inf"):
        raise invalid_value_error("every", every, "a duration with a unit, such as '30 s' or '5 min'")
    return seconds


@lru_cache(maxsize=256)
def _is_for_iterable(code: CodeType, offset: int) -> bool:
    """Return whether a ``for`` statement iterates over the result of the call at a bytecode offset."""
    following = [op.opname for op in dis.get_instructions(code) if op.offset > offset and op.opname != "EXTENDED_ARG"]
    return following[:2] == ["GET_ITER", "FOR_ITER"]

"""What a task can do not to begin anew when its node leaves: ``mesh.resume``, ``restore``, ``checkpoint``.

Outside tasks of the mesh, and on foreign Dask workers, nothing is kept: a loop is a loop, `restore` gives its default.
"""

from __future__ import annotations

import dis
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from types import CodeType
from typing import Any, TypeVar

from computemesh.exceptions import InvalidRequirementError
from computemesh.kernel.checkpoint.loop_tracker import LoopTracker
from computemesh.runtime import checkpoints
from computemesh.utils.time import parse_duration

Item = TypeVar("Item")

_outside = threading.local()
"""The track of a thread that runs no task."""


def resume(items: Iterable[Item], *, every: str | None = None) -> Iterator[Item]:
    """Go over `items` in a loop that goes on where it was when its node leaves or dies.

    ::

        total = 0
        for seed in mesh.resume(range(1000)):
            total += simulate(seed)

    Now and then, between two items, the function's variables are saved: `total` above, and all others. An item is done
    once the loop has asked for the next one; the one that was running runs again. The code before the loop runs again
    too, then the variables are put back. The items must come in the same order each time.

    Args:
        items: anything to go over.
        every: save as often as that, such as ``"30 s"`` or ``"5 min"``. By default as often as costs less than 3 % of
            the time: after a second, then at least every ten seconds.

    Raises:
        TypeError: it does not stand directly in a ``for`` statement, where it can find the function's variables.
        InvalidRequirementError: `every` is no time.
    """
    frame = sys._getframe(1)
    if not _in_for(frame.f_code, frame.f_lasti):
        raise TypeError(
            "mesh.resume(…) stands directly in a for statement: `for x in mesh.resume(items):`. Wrap what is inside, "
            "as in mesh.resume(enumerate(items)) or mesh.resume(tqdm(items)). Write a comprehension as a loop: what it "
            "has built so far could not be saved"
        )
    return _track().over(items, _seconds(every), frame)


def restore(default: Any = None) -> Any:
    """Return what this task last gave to `checkpoint` before its node left or died; else `default`.

    ::

        state = mesh.restore({"step": 0, "weights": start})
        while state["step"] < 10_000:
            improve(state)
            mesh.checkpoint(state)
    """
    return _track().restored(default)


def checkpoint(state: Any) -> bool:
    """Save `state`, when it is time to; call it whenever the task could go on from there.

    Most calls do nothing and cost next to nothing: it saves after a second, then at least every ten seconds, but less
    often where saving would take more than 3 % of the time. What cannot be pickled is not saved, with a warning.

    Returns:
        Whether it was saved now.

    Raises:
        TypeError: it is called within a loop over `resume`, which saves its variables itself.
    """
    return _track().checkpoint(state)


def progress(done: float, total: float = 0) -> None:
    """Tell how far this task is, such as ``mesh.progress(i, len(files))``; call it as often as you like.

    It shows where the task's job shows, and in ``mesh why``. A loop over `resume` tells it by itself.
    """
    _track().progress(done, total)


def start_run(run: int) -> None:
    """Forget the loops of the run before this one in the same task; what it had saved is not this one's."""
    keeper = checkpoints.current()
    if keeper is None:
        _outside.tracker = None
    elif keeper.tracker is not None or run:
        keeper.tracker = LoopTracker(keeper, run, keeper.tracker)


def _track() -> LoopTracker:
    keeper = checkpoints.current()
    home: Any = _outside if keeper is None else keeper
    if getattr(home, "tracker", None) is None:
        home.tracker = LoopTracker(keeper)
    found: LoopTracker = home.tracker
    return found


def _seconds(every: str | None) -> float | None:
    if every is None:
        return None
    # A bare number could as well be meant to count items.
    seconds = 0.0
    if isinstance(every, str) and not every.strip().isdecimal():
        with suppress(ValueError):
            seconds = parse_duration(every)
    if not 0 < seconds < float("inf"):
        raise InvalidRequirementError(
            f"every={every!r} is not usable: give a time with its unit, such as '30 s' or '5 min'"
        )
    return seconds


@lru_cache(maxsize=256)
def _in_for(code: CodeType, call: int) -> bool:
    """Return whether the result of the call at offset `call` is what a ``for`` statement goes over."""
    after = (each.opname for each in dis.get_instructions(code) if each.offset > call)
    return [name for _, name in zip(range(3), after, strict=False) if name != "EXTENDED_ARG"][:2] == [
        "GET_ITER",
        "FOR_ITER",
    ]

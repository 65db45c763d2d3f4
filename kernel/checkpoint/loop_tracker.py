"""Tracking of a task's position in nested ``mesh.resume`` loops, and scheduling of its checkpoints.

A loop is identified by its start order within the current iteration of its parent, which is the same in every attempt.
A checkpoint stores each active loop's position and variables as of the start of its current iteration, and the final
variables of finished loops. In a new attempt, each loop restores its own entry when it starts.
A *run* is one execution of a cell, such as one iteration of ``%%mesh for``.
"""

from __future__ import annotations

import pickle
import time
import warnings
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from pathlib import PurePath
from types import FrameType
from typing import TypeVar

from computemesh.kernel.checkpoint.frame_state import (
    CheckpointMismatchError,
    CheckpointSaveError,
    FrameState,
    dump_parts,
    load_parts,
)
from computemesh.runtime.checkpoints import Buffer, CheckpointBackend
from computemesh.runtime.workspace import save_staged_files

T = TypeVar("T")

MAX_OVERHEAD = 0.03
"""Fraction of a task's runtime that checkpoints may take."""
MIN_INTERVAL, MAX_INTERVAL = 1.0, 10.0
"""Range of the checkpoint interval in seconds, unless `MAX_OVERHEAD` requires a longer one."""
MAX_LOST_FRACTION = 0.05
"""Within that range, the interval is this fraction of the runtime so far."""
PROGRESS_INTERVAL = 0.5
"""Seconds between progress reports."""
MAX_RETAINED_SIZE = 256_000_000
"""Bytes of an outer or finished loop's state that may stay in memory for later checkpoints."""
_SCALAR_TYPES = (str, int, float, bool, bytes, type(None))
_NEVER = float("inf")


@dataclass(frozen=True)
class LoopState:
    """The saved state of a loop between two iterations."""

    index: int
    """Start order within the current iteration of the parent loop."""
    done: int = 0
    checksum: int = 0
    """Checksum of the completed items, which detects a different order."""
    variables: list[Buffer] | None = None
    """None during the first iteration, when there is nothing to restore."""
    finished: dict[int, LoopState] = field(default_factory=dict)
    """Child loops that have finished in the current iteration, by index."""

    def __reduce__(self) -> tuple[object, ...]:
        # PickleBuffer avoids copying the parts.
        variables = None if self.variables is None else [pickle.PickleBuffer(part) for part in self.variables]
        return LoopState, (self.index, self.done, self.checksum, variables, self.finished)


@dataclass(frozen=True)
class CheckpointContents:
    """The loop positions and user state that a checkpoint stores."""

    run: int
    """Index of the cell run, if the task contains several."""
    path: tuple[LoopState, ...]
    """The root entry for the task, followed by the active loops from outermost to innermost."""
    state: list[Buffer] | None = None
    """The value passed to ``mesh.checkpoint``."""

    def __reduce__(self) -> tuple[object, ...]:
        state = None if self.state is None else [pickle.PickleBuffer(part) for part in self.state]
        return CheckpointContents, (self.run, self.path, state)


@dataclass(eq=False)
class _ActiveLoop:
    """A running loop, or the root entry that represents the task."""

    index: int
    variables: FrameState | None = None
    done: int = 0
    checksum: int = 0
    children_started: int = 0
    """Number of child loops started in the current iteration."""
    finished: dict[int, LoopState] = field(default_factory=dict)
    state: LoopState | None = None
    """The state at the start of the current iteration, if it was captured."""
    has_children: bool = False
    """Whether to capture `state`, which child loops need for their checkpoints."""
    next_capture: float = 0.0
    """Earliest time of the next capture that stays within `MAX_OVERHEAD`."""
    resuming: bool = False
    """Whether the loaded checkpoint contains child loops that have not been reached yet."""
    saved: bool = False
    unpicklable: bool = False
    interval: float | None = None
    """The checkpoint interval requested by the user, in seconds."""


def checkpoint_interval(runtime: float, cost: float, interval: float | None) -> float:
    """Return the time until the next checkpoint, given the `cost` of the last one. All values are in seconds.

    An explicit `interval` applies regardless of the cost.
    """
    if interval is not None:
        return interval
    return max(cost / MAX_OVERHEAD, min(MAX_INTERVAL, max(MIN_INTERVAL, runtime * MAX_LOST_FRACTION)))


class _NullBackend:
    """The backend outside a task. Its `save_duration` of None means that a checkpoint is never due."""

    save_duration: float | None = None
    tracker: object = None

    def load(self) -> None: ...
    def save(self, parts: Sequence[Buffer]) -> None: ...
    def progress(self, done: float, total: float) -> None: ...
    def note(self, text: str) -> None: ...


class LoopTracker:
    """Manages the checkpoints of one task attempt, or of one cell run within it.

    `previous` is the tracker of the preceding run, which may already have loaded the checkpoint.
    """

    def __init__(
        self,
        backend: CheckpointBackend | None,
        run: int = 0,
        previous: LoopTracker | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._backend: CheckpointBackend = backend or _NullBackend()
        self._enabled, self._run, self._clock = backend is not None, run, clock
        self._loaded: CheckpointContents | None = previous._loaded if previous is not None else None
        self._load_attempted: bool = backend is None or (previous is not None and previous._load_attempted)
        self._started_at = clock()
        self._saved_at, self._cost = self._started_at, 0.0
        self._next_save = _NEVER if backend is None else self._started_at + MIN_INTERVAL
        self._next_report = 0.0
        self._explicit_progress = False
        self._loops = [_ActiveLoop(0, state=LoopState(0), resuming=True)]

    def restore(self, default: object) -> object:
        """Return the state saved by `checkpoint`, or `default`."""
        contents = self._load_checkpoint()
        if contents is None or contents.state is None:
            return default
        try:
            return load_parts(contents.state)
        except Exception as error:  # Unpickling can run user code.
            self._discard_checkpoint(f"the saved state cannot be read ({type(error).__name__}: {error})")
            return default

    def checkpoint(self, state: object) -> bool:
        """Save `state` if a checkpoint is due, and return whether it was saved."""
        if len(self._loops) > 1:
            raise TypeError(
                "mesh.checkpoint() cannot be called inside a mesh.resume() loop, which saves variables automatically. "
                "Remove the call, or use an ordinary loop with mesh.restore() and mesh.checkpoint()."
            )
        now = self._clock()
        if now < self._next_save or not self._is_due(now) or self._is_checkpoint_ahead(compare_loops=False):
            return False
        try:
            parts = dump_parts(state)
        except Exception as error:  # Pickling can run user code.
            self._warn(f"The state cannot be saved ({type(error).__name__}: {error}). Continuing without checkpoints.")
            self._next_save = _NEVER
            return False
        root = LoopState(0, finished=self._loops[0].finished)
        self._save_checkpoint(CheckpointContents(self._run, (root,), parts), now)
        return True

    def iterate(self, items: Iterable[T], interval: float | None, frame: FrameType) -> Iterator[T]:
        """Yield the remaining items to the loop in `frame`, and save checkpoints between them."""
        total = len(items) if isinstance(items, Sized) else 0
        loop, state = self._enter(frame)
        loop.interval = interval
        if interval is not None and self._enabled:
            self._next_save = self._saved_at + interval
        enabled, clock = self._enabled, self._clock
        try:
            # Iterations can be very short, so keep the work per item minimal.
            for item in self._resume(loop, state, items, frame):
                if enabled:
                    loop.checksum = update_checksum(loop.checksum, item)
                yield item
                loop.done += 1
                now = clock()
                if loop.state is not None or loop.children_started:
                    loop.children_started, loop.finished, loop.resuming, loop.state = 0, {}, False, None
                if now >= self._next_save or loop.has_children:
                    self._maybe_save(loop, frame, now)
                if now >= self._next_report:
                    self._report_loop_progress(loop, total)
            self._next_report = 0.0
            self._report_loop_progress(loop, total)
            self._finish(loop, frame)
        finally:
            # After `break` or an exception, unfinished child loops are removed too.
            del self._loops[self._loops.index(loop) :]

    def _enter(self, frame: FrameType) -> tuple[_ActiveLoop, LoopState | None]:
        """Push a new loop. Return it and its state in the loaded checkpoint, if any."""
        parent, depth = self._loops[-1], len(self._loops)
        loop = _ActiveLoop(parent.children_started)
        parent.children_started += 1
        parent.has_children = True
        self._loops.append(loop)
        if not self._enabled:
            return loop, None
        loop.variables = FrameState(frame)
        loop.state = LoopState(loop.index)
        contents = self._load_checkpoint()
        if contents is None or not parent.resuming:
            return loop, None
        if loop.index in contents.path[depth - 1].finished:
            return loop, contents.path[depth - 1].finished[loop.index]
        if depth >= len(contents.path) or loop.index > contents.path[depth].index:
            parent.resuming = False  # This loop starts after the checkpoint's position.
        elif loop.index == contents.path[depth].index:  # The checkpoint was saved inside this loop.
            loop.resuming = depth + 1 < len(contents.path)
            parent.resuming = False
            return loop, contents.path[depth]
        return loop, None

    def _resume(self, loop: _ActiveLoop, state: LoopState | None, items: Iterable[T], frame: FrameType) -> Iterator[T]:
        """Restore the variables from `state`, and return the remaining items."""
        iterator = iter(items)
        if state is None or state.variables is None or loop.variables is None:
            return iterator
        # An iterator cannot be restarted, so buffer its skipped items until the checksum is verified.
        consumed: list[T] | None = [] if iterator is items else None
        done = checksum = 0
        for item in islice(iterator, state.done):
            done, checksum = done + 1, update_checksum(checksum, item)
            if consumed is not None:
                consumed.append(item)
        try:
            if (done, checksum) != (state.done, state.checksum):
                raise CheckpointMismatchError("the order of the items has changed; sort them")  # noqa: TRY301
            loop.variables.restore(frame, state.variables)
        except Exception as error:  # Unpickling can run user code.
            self._discard_checkpoint(
                str(error) if isinstance(error, CheckpointMismatchError) else f"{type(error).__name__}: {error}", frame
            )
            loop.resuming = False
            return iter(items) if consumed is None else chain(consumed, iterator)
        loop.done, loop.checksum, loop.state, loop.saved = done, checksum, state, True
        return iterator

    def _maybe_save(self, loop: _ActiveLoop, frame: FrameType, now: float) -> None:
        """Between iterations, save a checkpoint if one is due, and capture the state that child loops need."""
        if not self._enabled or loop.unpicklable:
            return
        due = now >= self._next_save and self._is_due(now)
        due = due and not self._is_checkpoint_ahead(compare_loops=True) and self._parents_captured()
        if not due and not (loop.has_children and now >= loop.next_capture):
            return
        state = self._capture(loop, frame)
        if state is None:
            return
        if due:
            parents = [
                replace(parent.state or LoopState(parent.index), finished=parent.finished)
                for parent in self._loops[:-1]
            ]
            self._save_checkpoint(CheckpointContents(self._run, (*parents, state)), now)
            loop.saved = True
        if loop.has_children:
            loop.state = _copy_state(state)
            loop.next_capture = self._clock() + (self._clock() - now) / MAX_OVERHEAD

    def _finish(self, loop: _ActiveLoop, frame: FrameType) -> None:
        """Record the final state of a checkpointed loop, so that a new attempt can skip the loop."""
        if not loop.saved or loop.unpicklable:
            return
        parent = self._loops[self._loops.index(loop) - 1]
        state = loop.state if loop.state is not None and loop.state.done == loop.done else self._capture(loop, frame)
        copy = _copy_state(state) if state is not None else None
        if copy is not None:
            parent.finished[loop.index] = copy

    def _parents_captured(self) -> bool:
        """Return whether all enclosing loops captured their state at the start of their current iteration."""
        return all(loop.state is not None for loop in self._loops[1:-1])

    def _capture(self, loop: _ActiveLoop, frame: FrameType) -> LoopState | None:
        if loop.variables is None:
            return None
        try:
            return LoopState(loop.index, loop.done, loop.checksum, loop.variables.save(frame))
        except CheckpointSaveError as error:
            loop.unpicklable = True
            self._warn(f"{error}. This loop will restart if its node leaves.", frame)
            return None

    def _load_checkpoint(self) -> CheckpointContents | None:
        """Return the task's newest readable checkpoint, if it belongs to this run."""
        while not self._load_attempted:
            parts = self._backend.load()  # Each call returns the next older checkpoint.
            if parts is None:
                self._load_attempted = True
                break
            try:
                self._loaded = load_parts(parts)
                self._load_attempted = True
            except Exception as error:  # Unpickling can run user code.
                self._warn(f"A checkpoint cannot be read ({type(error).__name__}: {error}). Trying the previous one.")
        return self._loaded if self._loaded is not None and self._loaded.run == self._run else None

    def _is_checkpoint_ahead(self, *, compare_loops: bool) -> bool:
        """Return whether the loaded checkpoint is ahead of this attempt, and so must not be overwritten."""
        contents = self._loaded
        if contents is None or contents.run < self._run:
            return False
        return contents.run > self._run or (compare_loops and any(loop.resuming for loop in self._loops))

    def _discard_checkpoint(self, reason: str, frame: FrameType | None = None) -> None:
        self._loaded = None
        self._warn(f"Cannot restore the checkpoint: {reason}. Starting from the beginning.", frame)

    def _is_due(self, now: float) -> bool:
        """Update the schedule with the full cost of the last save, and return whether a checkpoint is due."""
        duration = self._backend.save_duration
        if duration is None:
            return False
        cost = self._cost + duration
        if cost:
            interval = next((loop.interval for loop in reversed(self._loops) if loop.interval is not None), None)
            self._next_save = self._saved_at + checkpoint_interval(self._saved_at - self._started_at, cost, interval)
        return now >= self._next_save

    def _save_checkpoint(self, contents: CheckpointContents, start: float) -> None:
        self._loaded = None
        save_staged_files()
        self._backend.save(dump_parts(contents))
        self._saved_at = self._clock()
        self._cost = self._saved_at - start

    def progress(self, done: float, total: float) -> None:
        """Report explicit progress, and disable the automatic reports of loops."""
        self._explicit_progress = True
        self._report_progress(done, total)

    def _report_loop_progress(self, loop: _ActiveLoop, total: int) -> None:
        if loop is self._loops[1] and not self._explicit_progress:  # Only the outermost loop reports.
            self._report_progress(loop.done, total)

    def _report_progress(self, done: float, total: float) -> None:
        now = self._clock()
        if now < self._next_report and done != total:
            return
        self._next_report = now + PROGRESS_INTERVAL
        self._backend.progress(done, total)
        from computemesh.kernel.remote.sink import current_sink

        sink = current_sink()
        if sink is not None:
            sink.progress(done, total)

    def _warn(self, text: str, frame: FrameType | None = None) -> None:
        """Attribute a warning to `frame` or to the user's call, and display it with the task's progress."""
        self._backend.note(text)
        if frame is None:
            warnings.warn(text, RuntimeWarning, stacklevel=4)
        else:
            warnings.warn_explicit(text, RuntimeWarning, frame.f_code.co_filename, frame.f_lineno)


def _copy_state(state: LoopState) -> LoopState | None:
    """Copy the buffers of a state, which alias live variables. Return None if they are too large."""
    if state.variables is None:
        return state
    if sum(memoryview(part).nbytes for part in state.variables) > MAX_RETAINED_SIZE:
        return None
    return replace(state, variables=[bytearray(part) for part in state.variables])


def update_checksum(checksum: int, item: object) -> int:
    """Add an item to an order-sensitive checksum. An item without a stable repr contributes only its type.

    This runs in every iteration, so it reads only the start of tuples and long reprs.
    """
    if type(item) is int:
        return (checksum * 1_000_003 + item) & 0xFFFF_FFFF  # A 32-bit polynomial hash with a prime multiplier.
    if isinstance(item, tuple):
        for element in item[:4]:
            checksum = update_checksum(checksum, element)
        return checksum
    has_stable_repr = type(item) in _SCALAR_TYPES or isinstance(item, PurePath)
    text = repr(item)[:1000] if has_stable_repr else type(item).__name__
    return zlib.crc32(text.encode("utf-8", "surrogatepass"), checksum)

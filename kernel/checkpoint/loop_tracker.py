"""How far one execution of a task is in its loops, and what a checkpoint holds of that.

Loops are told apart by their order: the second loop that began in the third item of the first is the same one in a new
run of the same code. A checkpoint holds, for each loop that was running, the item that it was at and the variables of
its function when it asked for that item; of loops that had ended before, the variables at their end. A new run comes
by the same loops, and each puts back what it finds of itself.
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
from typing import Any

from computemesh.kernel.checkpoint.frame_state import CannotSave, CheckpointMismatchError, Variables, pickled, unpickled
from computemesh.runtime.checkpoints import Buffer, CheckpointBackend

SHARE = 0.03
"""Most of a task's time that may go into saving."""
FIRST, MAX_INTERVAL = 1.0, 10.0
"""Seconds until the first checkpoint, and between two where saving costs little."""
LOST = 0.05
"""Of a short run so much may be lost, so that many short tasks do not save all the time."""
TELL_SECONDS = 0.5
"""Between two words of progress."""
HELD = 256_000_000
"""Most bytes of a loop's variables that are held in memory for the sake of other loops; a larger one runs again."""
_PLAIN = (str, int, float, bool, bytes, type(None))
_NEVER = float("inf")


@dataclass(frozen=True)
class Mark:
    """A loop as it was when it asked for an item."""

    number: int
    """How many loops had begun before it in the same item of the loop around it."""
    done: int = 0
    order: int = 0
    """A check of the items that are done, so that others are not taken for them."""
    variables: list[Buffer] | None = None
    """None: as the function makes them by itself."""
    ended: dict[int, Mark] = field(default_factory=dict)
    """Loops that have ended since, by their numbers."""

    def __reduce__(self) -> tuple[Any, ...]:
        # Buffers within buffers: none of them is copied.
        variables = None if self.variables is None else [pickle.PickleBuffer(part) for part in self.variables]
        return Mark, (self.number, self.done, self.order, variables, self.ended)


@dataclass(frozen=True)
class Record:
    """What one checkpoint holds."""

    run: int
    """Which run of a cell it is of, where one task has several."""
    path: tuple[Mark, ...]
    """The task itself, then its loops from the outermost in."""
    state: list[Buffer] | None = None
    """What was given to `checkpoint`."""

    def __reduce__(self) -> tuple[Any, ...]:
        state = None if self.state is None else [pickle.PickleBuffer(part) for part in self.state]
        return Record, (self.run, self.path, state)


@dataclass(eq=False)
class _Loop:
    """A loop that runs; the first stands for the task itself."""

    number: int
    variables: Variables | None = None
    done: int = 0
    order: int = 0
    begun: int = 0
    """How many loops have begun within the current item."""
    ended: dict[int, Mark] = field(default_factory=dict)
    mark: Mark | None = None
    """This loop as it was when it asked for the current item, where that was noted."""
    marks: bool = False
    """Whether loops within need that."""
    marked: float = 0.0
    """When the next mark is worth its cost."""
    continues: bool = False
    """Whether the checkpoint that the task goes on from has more to say of loops within."""
    saved: bool = False
    cannot: bool = False
    every: float | None = None
    """How often the user wants it saved, in seconds."""


def checkpoint_interval(worked: float, cost: float, every: float | None) -> float:
    """Return how long to wait after a checkpoint, for a task that has worked so long, when saving took `cost`.

    `every` is what the user has asked for, which counts whatever it costs. All in seconds.
    """
    if every is not None:
        return every
    return max(cost / SHARE, min(MAX_INTERVAL, max(FIRST, worked * LOST)))


class _Nobody:
    """The keeper of what runs outside tasks: it keeps nothing, and never has time to."""

    save_duration: float | None = None
    tracker: Any = None

    def load(self) -> list[Buffer] | None:
        """There is nothing."""
        return None

    def save(self, parts: Sequence[Buffer]) -> None:
        """Never called."""

    def progress(self, done: float, total: float) -> None:
        """Nobody asks."""

    def note(self, text: str) -> None:
        """Nobody reads it."""


class LoopTracker:
    """One execution of a task, or one run of a cell within it. `keeper` None keeps nothing."""

    def __init__(
        self,
        keeper: CheckpointBackend | None,
        run: int = 0,
        before: LoopTracker | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._keeper: CheckpointBackend = keeper or _Nobody()
        self._keeps, self._run, self._clock = keeper is not None, run, clock
        self._found: Record | None = before._found if before is not None else None
        self._looked: bool = keeper is None or (before is not None and before._looked)
        self._began = clock()
        self._saved_at, self._cost = self._began, 0.0
        self._due = _NEVER if keeper is None else self._began + FIRST
        self._told = 0.0
        self._tells_itself = False
        task = _Loop(0, mark=Mark(0), continues=True)
        self._loops = [task]

    # ------------------------------------------------------------ a state of the task's own

    def restored(self, default: Any) -> Any:
        """Return the state that was saved, else `default`."""
        record = self._record()
        if record is None or record.state is None:
            return default
        try:
            return unpickled(record.state)
        except Exception as error:  # unpickling runs the user's own code
            self._refuse(f"the saved state cannot be read ({type(error).__name__}: {error})")
            return default

    def checkpoint(self, state: Any) -> bool:
        """Save `state` if it is time to; return whether that was done."""
        if len(self._loops) > 1:
            raise TypeError(
                "mesh.checkpoint(…) is called within a loop over mesh.resume(…), which saves the function's variables "
                "by itself: leave it out, or write an ordinary loop with mesh.restore and mesh.checkpoint"
            )
        now = self._clock()
        if now < self._due or not self._is_due(now) or self._is_ahead(loops=False):
            return False
        try:
            parts = pickled(state)
        except Exception as error:  # pickling runs the user's own code
            self._warn(f"This state cannot be saved ({type(error).__name__}: {error}): the task goes on without")
            self._due = _NEVER
            return False
        task = self._loops[0]
        self._keep(Record(self._run, (replace(Mark(0), ended=task.ended),), parts), now)
        return True

    # ------------------------------------------------------------ loops

    def over(self, items: Iterable[Any], every: float | None, frame: FrameType) -> Iterator[Any]:
        """Go over `items` for the loop in `frame`, from where the checkpoint says."""
        total = len(items) if isinstance(items, Sized) else 0
        loop, mark = self._enter(frame)
        loop.every = every
        if every is not None and self._keeps:
            self._due = self._saved_at + every
        keeps, clock = self._keeps, self._clock
        try:
            # Nothing here is done for each item that can wait for its time: items may be short.
            for item in self._continued(loop, mark, items, frame):
                if keeps:
                    loop.order = update_checksum(loop.order, item)
                yield item
                loop.done += 1
                now = clock()
                if loop.mark is not None or loop.begun:
                    loop.begun, loop.ended, loop.continues, loop.mark = 0, {}, False, None
                if now >= self._due or loop.marks:
                    self._save(loop, frame, now)
                if now >= self._told:
                    self._tell_of(loop, total)
            self._told = 0.0
            self._tell_of(loop, total)
            self._leave(loop, frame)
        finally:
            # Also when the loop is left by `break` or an error, with loops within that nobody has ended.
            del self._loops[self._loops.index(loop) :]

    def _enter(self, frame: FrameType) -> tuple[_Loop, Mark | None]:
        """Note that a loop begins; return it, and what the checkpoint has of it."""
        around, depth = self._loops[-1], len(self._loops)
        loop = _Loop(around.begun)
        around.begun += 1
        around.marks = True
        self._loops.append(loop)
        if not self._keeps:
            return loop, None
        loop.variables = Variables(frame)
        loop.mark = Mark(loop.number)
        record = self._record()
        if record is None or not around.continues:
            return loop, None
        if loop.number in record.path[depth - 1].ended:
            return loop, record.path[depth - 1].ended[loop.number]
        if depth >= len(record.path) or loop.number > record.path[depth].number:
            around.continues = False
        elif loop.number == record.path[depth].number:
            loop.continues = depth + 1 < len(record.path)
            around.continues = False
            return loop, record.path[depth]
        return loop, None

    def _continued(self, loop: _Loop, mark: Mark | None, items: Iterable[Any], frame: FrameType) -> Iterator[Any]:
        """Return the items that are left, and put the variables back, where there is a mark."""
        rest = iter(items)
        if mark is None or mark.variables is None or loop.variables is None:
            return rest
        # An iterator gives its items once: they are held until it is sure that they are the ones.
        held: list[Any] | None = [] if rest is items else None
        done = order = 0
        for item in islice(rest, mark.done):
            done, order = done + 1, update_checksum(order, item)
            if held is not None:
                held.append(item)
        try:
            if (done, order) != (mark.done, mark.order):
                raise CheckpointMismatchError("its items come in another order than before; sort them")  # noqa: TRY301
            loop.variables.put_back(frame, mark.variables)
        except Exception as error:  # unpickling runs the user's own code
            self._refuse(
                str(error) if isinstance(error, CheckpointMismatchError) else f"{type(error).__name__}: {error}", frame
            )
            loop.continues = False
            return iter(items) if held is None else chain(held, rest)
        loop.done, loop.order, loop.mark, loop.saved = done, order, mark, True
        return rest

    def _save(self, loop: _Loop, frame: FrameType, now: float) -> None:
        """An item is done, the loop has asked for the next one, and it may be time to save."""
        if not self._keeps or loop.cannot:
            return
        due = now >= self._due and self._is_due(now) and not self._is_ahead(loops=True) and self._marked()
        if not due and not (loop.marks and now >= loop.marked):
            return
        mark = self._mark(loop, frame)
        if mark is None:
            return
        if due:
            around = [replace(each.mark or Mark(each.number), ended=each.ended) for each in self._loops[:-1]]
            self._keep(Record(self._run, (*around, mark)), now)
            loop.saved = True
        if loop.marks:
            loop.mark = _held(mark)
            loop.marked = self._clock() + (self._clock() - now) / SHARE

    def _leave(self, loop: _Loop, frame: FrameType) -> None:
        """A loop has come to its end; one that was worth saving is not to run again."""
        if not loop.saved or loop.cannot:
            return
        around = self._loops[self._loops.index(loop) - 1]
        mark = loop.mark if loop.mark is not None and loop.mark.done == loop.done else self._mark(loop, frame)
        held = _held(mark) if mark is not None else None
        if held is not None:
            around.ended[loop.number] = held

    def _marked(self) -> bool:
        """Return whether the loops around the innermost are noted as they were when they asked for their items."""
        return all(loop.mark is not None for loop in self._loops[1:-1])

    def _mark(self, loop: _Loop, frame: FrameType) -> Mark | None:
        if loop.variables is None:
            return None
        try:
            return Mark(loop.number, loop.done, loop.order, loop.variables.saved(frame))
        except CannotSave as error:
            loop.cannot = True
            self._warn(f"{error}: this loop begins anew when its node leaves", frame)
            return None

    # ------------------------------------------------------------ the keeper

    def _record(self) -> Record | None:
        """Return what the task's newest readable checkpoint holds, if it is of this run."""
        while not self._looked:
            parts = self._keeper.load()
            if parts is None:
                self._looked = True
                break
            try:
                self._found = unpickled(parts)
                self._looked = True
            except Exception as error:  # unpickling runs the user's own code
                self._warn(f"A checkpoint cannot be read ({type(error).__name__}: {error}): the one before it is used")
        return self._found if self._found is not None and self._found.run == self._run else None

    def _is_ahead(self, *, loops: bool) -> bool:
        """Return whether the checkpoint that the task goes on from is of a place that this run has yet to come to."""
        found = self._found
        if found is None or found.run < self._run:
            return False
        return found.run > self._run or (loops and any(loop.continues for loop in self._loops))

    def _refuse(self, why: str, frame: FrameType | None = None) -> None:
        self._found = None
        self._warn(f"A checkpoint of this task does not fit, so it begins anew: {why}", frame)

    def _is_due(self, now: float) -> bool:
        """Return whether it is time to save, with what the last time has cost in the end."""
        spent = self._keeper.save_duration
        if spent is None:
            return False
        cost = self._cost + spent
        if cost:
            every = next((loop.every for loop in reversed(self._loops) if loop.every is not None), None)
            self._due = self._saved_at + checkpoint_interval(self._saved_at - self._began, cost, every)
        return now >= self._due

    def _keep(self, record: Record, began: float) -> None:
        self._found = None  # what it went on from is of no more use
        self._keeper.save(pickled(record))
        self._saved_at = self._clock()
        self._cost = self._saved_at - began

    # ------------------------------------------------------------ words

    def progress(self, done: float, total: float) -> None:
        """Take the task's own word for how far it is."""
        self._tells_itself = True
        self._tell(done, total)

    def _tell_of(self, loop: _Loop, total: int) -> None:
        if loop is self._loops[1] and not self._tells_itself:
            self._tell(loop.done, total)

    def _tell(self, done: float, total: float) -> None:
        now = self._clock()
        if now < self._told and done != total:
            return
        self._told = now + TELL_SECONDS
        self._keeper.progress(done, total)
        from computemesh.kernel.remote.sink import current_sink

        sink = current_sink()
        if sink is not None:
            sink.progress(done, total)

    def _warn(self, text: str, frame: FrameType | None = None) -> None:
        """Warn at the loop in `frame`, else at the call into this package, and note it where the task's progress is."""
        self._keeper.note(text)
        if frame is None:
            warnings.warn(text, RuntimeWarning, stacklevel=4)
        else:
            warnings.warn_explicit(text, RuntimeWarning, frame.f_code.co_filename, frame.f_lineno)


def _held(mark: Mark) -> Mark | None:
    """Return a mark that does not change with the variables; None where that would take too much memory."""
    if mark.variables is None:
        return mark
    if sum(memoryview(part).nbytes for part in mark.variables) > HELD:
        return None
    return replace(mark, variables=[bytearray(part) for part in mark.variables])


def update_checksum(before: int, item: Any) -> int:
    """Return a running check of items in their order; of one that has no plain form only its type counts."""
    if type(item) is int:
        return (before * 1_000_003 + item) & 0xFFFF_FFFF
    if isinstance(item, tuple):
        for each in item[:4]:
            before = update_checksum(before, each)
        return before
    plain = type(item) in _PLAIN or isinstance(item, PurePath)
    text = repr(item)[:1000] if plain else type(item).__name__
    return zlib.crc32(text.encode("utf-8", "surrogatepass"), before)

"""The traceback of a cell that failed on a node, as text that shows the cell's own lines."""

from __future__ import annotations

import linecache
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any

from computemesh.kernel.remote.source import CellSource
from computemesh.kernel.serialization.pickler import pack

CONTEXT_LINES = 2
"""Lines shown before and after the one that raised."""
MAX_FRAMES = 12
"""Frames shown; of a deeper recursion the middle is left out."""


@dataclass(frozen=True, slots=True)
class TracebackFrame:
    """One step of a traceback."""

    file: str
    line: int
    function: str
    source: tuple[tuple[int, str], ...]
    """Numbered lines around the one that was running."""


@dataclass(frozen=True, slots=True)
class RemoteFailure:
    """An exception from a node: itself where it can travel, and how it looked there."""

    type_name: str
    message: str
    node: str
    exception: bytes
    """The packed exception; empty when it cannot travel."""
    frames: tuple[TracebackFrame, ...]
    notes: tuple[str, ...] = ()
    cause: RemoteFailure | None = None
    """The exception that this one was raised from, or while handling."""
    chain_message: str = ""
    """How this one led to the next."""


def capture_failure(error: BaseException, source: CellSource, node: str, namespace: dict[str, Any]) -> RemoteFailure:
    """Return `error` ready to travel; frames before the cell's first are ours and left out."""
    frames = _extract_frames(error.__traceback__, source)
    cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
    chained = None
    if cause is not None:
        chain_message = "The above exception was the direct cause of" if error.__cause__ else "During its handling came"
        chained = RemoteFailure(
            type(cause).__name__,
            _format_message(cause),
            "",
            b"",
            _extract_frames(cause.__traceback__, source),
            (),
            None,
            chain_message,
        )
    return RemoteFailure(
        type(error).__name__,
        _format_message(error),
        node,
        _pack_exception(error, namespace),
        frames,
        tuple(str(note) for note in getattr(error, "__notes__", ())),
        chained,
    )


def _format_message(error: BaseException) -> str:
    try:
        if isinstance(error, SyntaxError):
            return traceback.format_exception_only(error)[-1].partition(": ")[2].strip()
        return str(error)
    except Exception:  # a user's __str__ may raise anything
        return "<its message could not be made>"


def _pack_exception(error: BaseException, namespace: dict[str, Any]) -> bytes:
    bare = error.with_traceback(None)
    bare.__cause__ = bare.__context__ = None
    try:
        return pack(bare, namespace).data
    except Exception:  # an exception may hold anything
        return b""


def _extract_frames(tb: TracebackType | None, source: CellSource) -> tuple[TracebackFrame, ...]:
    summary = list(traceback.StackSummary.extract(traceback.walk_tb(tb), lookup_lines=False))
    first = next((n for n, frame in enumerate(summary) if frame.filename == source.filename), None)
    if first is None:
        # It failed before the cell's first line, or in its syntax: none of the frames is the user's.
        return ()
    frames = summary[first:]
    if len(frames) > MAX_FRAMES:
        frames = frames[: MAX_FRAMES // 2] + frames[-MAX_FRAMES // 2 :]
    return tuple(
        TracebackFrame(frame.filename, frame.lineno or 0, frame.name, _context_lines(frame.filename, frame.lineno or 0))
        for frame in frames
    )


def _context_lines(file: str, line: int) -> tuple[tuple[int, str], ...]:
    lines = linecache.getlines(file)
    start, end = max(1, line - CONTEXT_LINES), min(len(lines), line + CONTEXT_LINES)
    return tuple((number, lines[number - 1].rstrip("\n")) for number in range(start, end + 1))


def format_traceback(failure: RemoteFailure, format_filename: Callable[[str], str]) -> list[str]:
    """Return the lines of a traceback; `title_of` says what a file is called, such as ``Cell In[3]``."""
    lines: list[str] = []
    if failure.cause is not None:
        lines = [
            *format_traceback(failure.cause, format_filename),
            "",
            f"{failure.cause.chain_message} the following exception:",
            "",
        ]
    lines += ["-" * 75, f"{failure.type_name:<42}Traceback (most recent call last)"]
    for frame in failure.frames:
        title = format_filename(frame.file)
        location = f"File {title}:{frame.line}" if title == frame.file else f"{title}, line {frame.line}"
        lines.append(location if frame.function == "<module>" else f"{location}, in {frame.function}")
        # The lines of another cell are known here only.
        lines.extend(_number_lines(frame.source or _context_lines(frame.file, frame.line), frame.line))
        lines.append("")
    message = failure.message
    lines.append(f"{failure.type_name}: {message}" if message else failure.type_name)
    lines.extend(failure.notes)
    if failure.node:
        lines.append(f"on node {failure.node}")
    return lines


def _number_lines(source: Sequence[tuple[int, str]], current: int) -> list[str]:
    width = max((len(str(number)) for number, _ in source), default=1)
    return [
        f"----> {number:>{width}} {text}" if number == current else f"      {number:>{width}} {text}"
        for number, text in source
    ]


class RenderedTraceback:
    """What IPython calls to show an exception that came from a node; as an instance of a class it can be pickled."""

    def __init__(self, lines: Sequence[str]) -> None:
        self.lines = list(lines)

    def __call__(self) -> list[str]:
        """Return the traceback's lines, as IPython wants them."""
        return list(self.lines)


def first_line(error: Exception) -> str:
    """Return what an error says first; its kind when it says nothing."""
    return str(error).splitlines()[0] if str(error) else type(error).__name__

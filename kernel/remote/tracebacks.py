"""Capture exceptions on a node, and format them as IPython-style tracebacks on the client."""

from __future__ import annotations

import linecache
import sys
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Any

from computemesh.kernel.remote.source import CellSource
from computemesh.kernel.serialization.pickler import pack

CONTEXT_LINES = 2
"""Source lines on each side of the failing line."""
MAX_FRAMES = 12
"""Longer tracebacks omit their middle frames."""
_FRAME_STUB = compile("sys._getframe()", "", "eval")


@dataclass(frozen=True, slots=True)
class TracebackFrame:
    """Serializable stack frame."""

    file: str
    line: int
    function: str
    source: tuple[tuple[int, str], ...]
    """(line number, text) of the surrounding source lines."""


@dataclass(frozen=True, slots=True)
class RemoteFailure:
    """Serializable description of an exception that was raised on a node."""

    type_name: str
    message: str
    node: str
    exception: bytes
    """Pickled exception. Empty if it is not serializable."""
    frames: tuple[TracebackFrame, ...]
    notes: tuple[str, ...] = ()
    cause: RemoteFailure | None = None
    """The ``__cause__`` or ``__context__`` of the exception."""
    chain_message: str = ""
    """For a cause, the sentence that introduces the next exception in the chain."""


def capture_failure(error: BaseException, source: CellSource, node: str, namespace: dict[str, Any]) -> RemoteFailure:
    """Describe `error`, omitting the internal frames above the cell."""
    frames = _extract_frames(error.__traceback__, source)
    cause = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
    chained = None
    if cause is not None:
        chain_message = (
            "The above exception was the direct cause of the following exception:"
            if error.__cause__
            else "During handling of the above exception, another exception occurred:"
        )
        chained = RemoteFailure(
            type(cause).__name__,
            _format_message(cause),
            node="",
            exception=b"",
            frames=_extract_frames(cause.__traceback__, source),
            chain_message=chain_message,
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
    except Exception:
        return "<exception str() failed>"


def _pack_exception(error: BaseException, namespace: dict[str, Any]) -> bytes:
    bare = error.with_traceback(None)
    bare.__cause__ = bare.__context__ = None
    try:
        return pack(bare, namespace).data
    except Exception:  # the client reports the exception as not serializable
        return b""


def _extract_frames(tb: TracebackType | None, source: CellSource) -> tuple[TracebackFrame, ...]:
    summary = list(traceback.StackSummary.extract(traceback.walk_tb(tb), lookup_lines=False))
    first = next((n for n, frame in enumerate(summary) if frame.filename == source.filename), None)
    if first is None:
        # The error occurred before the cell started, so all frames are internal.
        return ()
    frames = summary[first:]
    if len(frames) > MAX_FRAMES:
        frames = frames[: MAX_FRAMES // 2] + frames[-MAX_FRAMES // 2 :]
    return tuple(
        TracebackFrame(frame.filename, frame.lineno or 0, frame.name, _context_lines(frame.filename, frame.lineno or 0))
        for frame in frames
    )


def rebuild_traceback(frames: Sequence[TracebackFrame]) -> TracebackType | None:
    """Return a traceback with these frames, for Dask's error report. The original can be too deep to serialize."""
    result: TracebackType | None = None
    for frame in reversed(frames):
        code = _FRAME_STUB.replace(co_filename=frame.file, co_name=frame.function, co_firstlineno=max(1, frame.line))
        # Without an instruction offset, Python formats the given line number and underlines nothing.
        result = TracebackType(result, eval(code, {"sys": sys}), -1, frame.line)  # noqa: S307 - a constant expression
    return result


def _context_lines(file: str, line: int) -> tuple[tuple[int, str], ...]:
    lines = linecache.getlines(file)
    start, end = max(1, line - CONTEXT_LINES), min(len(lines), line + CONTEXT_LINES)
    return tuple((number, lines[number - 1].rstrip("\n")) for number in range(start, end + 1))


def format_traceback(failure: RemoteFailure, format_filename: Callable[[str], str]) -> list[str]:
    """Format a traceback as lines. `format_filename` maps filenames to labels such as ``Cell In[3]``."""
    lines: list[str] = []
    if failure.cause is not None:
        lines = [*format_traceback(failure.cause, format_filename), "", failure.cause.chain_message, ""]
    lines += ["-" * 75, f"{failure.type_name:<42}Traceback (most recent call last)"]  # IPython's header layout
    for frame in failure.frames:
        title = format_filename(frame.file)
        location = f"File {title}:{frame.line}" if title == frame.file else f"{title}, line {frame.line}"
        lines.append(location if frame.function == "<module>" else f"{location}, in {frame.function}")
        # Only the client has the source of other cells.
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
    """Picklable implementation of IPython's ``_render_traceback_`` hook."""

    def __init__(self, lines: Sequence[str]) -> None:
        self.lines = list(lines)

    def __call__(self) -> list[str]:
        """Return the preformatted lines."""
        return list(self.lines)


def first_line(error: Exception) -> str:
    """Return the first line of an error's message, or its type name if the message is empty."""
    return str(error).splitlines()[0] if str(error) else type(error).__name__

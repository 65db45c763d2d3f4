"""Adds the source lines of notebook functions to the tracebacks that workers report."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from computemesh.models.jobs import FunctionDefinition

PICKLED_FILENAME = "<dynamic-code>"
"""The file name that cloudpickle gives to a function that it serializes by value."""
MAX_LINE_LENGTH = 200
MAX_FRAMES = 60
"""Only the innermost frames of a longer traceback are kept."""
_FRAME = re.compile(r'^  File "(.*)", line (\d{1,9}), in (.*)(?:\n    (.*))?', re.MULTILINE)
_CELL_FILENAME = re.compile(r"<ipython-input-|<timed |<mesh\.run |[\\/]ipykernel_\d+[\\/]\d+\.py$")
_LIBRARY_FILENAME = re.compile(r"[\\/](?:site-packages|dist-packages|lib[\\/]python3[^\\/]*)[\\/]|^<frozen ")
_INTERNAL_FILENAME = re.compile(r"[\\/]kernel[\\/]remote[\\/]|[\\/]node_agent[\\/]executors[\\/]")


@dataclass(frozen=True, slots=True)
class Frame:
    """A frame of a traceback."""

    location: str
    """For example ``Cell 3, line 2, in parse``."""
    source: str
    """The source line, or an empty string if it is unknown."""
    is_library: bool = False


def parse_traceback(text: str, definitions: Sequence[FunctionDefinition]) -> list[Frame]:
    """Return the frames of a formatted traceback, outermost first, without those of ComputeMesh.

    `definitions` are the functions of the notebook that submitted the task, oldest first.
    """
    frames = []
    for file, line, function, source in _FRAME.findall(text)[-MAX_FRAMES:]:
        if _INTERNAL_FILENAME.search(file):
            continue
        place = file
        if file == PICKLED_FILENAME or _CELL_FILENAME.search(file):
            place = "Your code" if file == PICKLED_FILENAME else "Cell"
            if not source and (definition := find_definition(definitions, function, int(line))):
                place, source = f"Cell {definition.cell}", definition.get_line(int(line))
        location = f"{place}, line {line}" + ("" if function == "<module>" else f", in {function}")
        is_library = bool(_LIBRARY_FILENAME.search(file))
        frames.append(Frame(location[-MAX_LINE_LENGTH:], source.strip()[:MAX_LINE_LENGTH], is_library))
    return frames


def find_definition(definitions: Iterable[FunctionDefinition], function: str, line: int) -> FunctionDefinition | None:
    """Return the definition that a frame belongs to, or None if it is unknown or ambiguous.

    A definition replaces earlier ones with the same qualified name. Lambdas replace nothing.
    """
    latest: dict[object, FunctionDefinition] = {}
    for definition in definitions:
        if definition.name.rpartition(".")[2] == function:
            latest[definition if definition.name == "<lambda>" else definition.name] = definition
    matches = {text: definition for definition in latest.values() if (text := definition.get_line(line))}
    return matches.popitem()[1] if len(matches) == 1 else None


def find_origin(frames: Sequence[Frame]) -> Frame:
    """Return the frame that best explains an error: the innermost one in the user's code that has a source line."""
    return max(reversed(frames), key=lambda frame: (not frame.is_library, bool(frame.source)), default=Frame("", ""))


def format_frames(frames: Iterable[Frame]) -> str:
    """Format frames as a traceback."""
    return "".join(f"{frame.location}\n" + (f"    {frame.source}\n" if frame.source else "") for frame in frames)

"""What is asked of a node that runs a notebook, and what it answers.

The node's worker imports this module alone, which is light; all that runs a notebook is imported in the task's own
process.
"""

from __future__ import annotations

import contextlib
import json
import pickle
from collections.abc import Mapping
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from computemesh.kernel.remote.context import node_name

GRANTED, REFUSED = "go", "do not"
CAME_ALONG = "came-along.json"


@dataclass(frozen=True, slots=True)
class NotebookJob:
    """A notebook and how to run it."""

    notebook: str
    """As JSON."""
    run: str
    topic: str
    kernel_name: str
    live_text: bool = False
    """Send what cells print as it comes, for ``--log-output``."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """nbclient's own: ``timeout``, ``startup_timeout`` and so on."""
    first: int = 0
    """The first cell to run; those before it have run, and the kernel is brought to where they left it."""
    state_limit: int = 0
    """Save the kernel's state after cells, up to so many bytes; 0: not at all."""


@dataclass(frozen=True, slots=True)
class NotebookOutcome:
    """The notebook with its outputs, as JSON, and whether it was stopped."""

    notebook: str
    node: str
    messages: int
    interrupted: bool = False


def run_notebook(job: NotebookJob, state: bytes | None = None, files: bytes = b"") -> NotebookOutcome:
    """Run a notebook in a kernel on this node and return it with its outputs.

    A failing cell ends the run and is in the outputs, as with papermill. With `state` the kernel is brought there
    first; `job.first` says which cell comes next. `files` are put into its folder before, as `notebook_files` packs
    them.
    """
    if missing := [name for name in ("nbclient", "ipykernel") if find_spec(name) is None]:
        raise ModuleNotFoundError(
            f"Node {node_name()} cannot run notebooks without {' and '.join(missing)}. "
            f"Run `pip install {' '.join(missing)}` in the environment of its agent."
        )
    from computemesh.kernel.notebook.runner import execute

    return execute(job, state, files)


def put_files(files: bytes, folder: Path, states: Path) -> None:
    """Put the files that came along into the notebook's folder, and note in the folder of its states that they did."""
    if not files:
        return
    from computemesh.kernel.remote.context import RunFiles, write_files

    found: RunFiles = pickle.loads(files)  # noqa: S301 - sent by the notebook's own user
    write_files(found, folder)
    times = {file.path: (folder / file.path).stat().st_mtime_ns for file in found.files}
    (states / CAME_ALONG).write_text(json.dumps(times), "utf-8")


def came_along(states: Path) -> dict[str, int]:
    """Return the files that came along by their paths, with the times (ns) at which they were written here."""
    noted = states / CAME_ALONG
    found: dict[str, int] = json.loads(noted.read_text("utf-8")) if noted.exists() else {}
    return found


def answer_leave(leave: str, granted: bool) -> None:
    """Let a notebook on this node begin, or end it before it begins; called by its owner."""
    unfinished = Path(f"{leave}.part")
    with contextlib.suppress(FileNotFoundError):  # it has ended meanwhile
        unfinished.write_text(GRANTED if granted else REFUSED)
        unfinished.replace(leave)


def read_part(file: str, offset: int, size: int) -> bytes:
    """Return a part of a file on this node; the notebook's owner fetches states with it.

    The last part leaves a mark beside the file.
    """
    with Path(file).open("rb") as stream:
        stream.seek(offset)
        part = stream.read(size)
        if stream.tell() == Path(file).stat().st_size:
            mark_of(Path(file)).touch()
        return part


def mark_of(file: Path) -> Path:
    """Return where it shows that a file has been fetched."""
    return file.with_name(f"{file.name}.read")

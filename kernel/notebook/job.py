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

GRANTED, DENIED = "go", "do not"
INPUT_MANIFEST = "came-along.json"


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
    first_cell: int = 0
    """The first cell to run; those before it have run, and the kernel is brought to where they left it."""
    max_state_size: int = 0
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


def write_inputs(files: bytes, directory: Path, state_directory: Path) -> None:
    """Put the files that came along into the notebook's folder, and note in the folder of its states that they did."""
    if not files:
        return
    from computemesh.kernel.remote.context import RunFiles, write_files

    inputs: RunFiles = pickle.loads(files)  # noqa: S301 - sent by the notebook's own user
    write_files(inputs, directory)
    mtimes = {file.path: (directory / file.path).stat().st_mtime_ns for file in inputs.files}
    (state_directory / INPUT_MANIFEST).write_text(json.dumps(mtimes), "utf-8")


def read_input_manifest(state_directory: Path) -> dict[str, int]:
    """Return the files that came along by their paths, with the times (ns) at which they were written here."""
    manifest = state_directory / INPUT_MANIFEST
    mtimes: dict[str, int] = json.loads(manifest.read_text("utf-8")) if manifest.exists() else {}
    return mtimes


def write_start_permit(permit: str, granted: bool) -> None:
    """Let a notebook on this node begin, or end it before it begins; called by its owner."""
    temporary = Path(f"{permit}.part")
    with contextlib.suppress(FileNotFoundError):  # it has ended meanwhile
        temporary.write_text(GRANTED if granted else DENIED)
        temporary.replace(permit)


def read_chunk(file: str, offset: int, size: int) -> bytes:
    """Return a part of a file on this node; the notebook's owner fetches states with it.

    The last part leaves a mark beside the file.
    """
    with Path(file).open("rb") as stream:
        stream.seek(offset)
        chunk = stream.read(size)
        if stream.tell() == Path(file).stat().st_size:
            fetched_marker(Path(file)).touch()
        return chunk


def fetched_marker(file: Path) -> Path:
    """Return where it shows that a file has been fetched."""
    return file.with_name(f"{file.name}.read")

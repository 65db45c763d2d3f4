"""Data types and file-based handshakes shared by `monitor` on the client and `runner` on the node.

Workers import this module, so it must not import the Jupyter libraries.
"""

from __future__ import annotations

import contextlib
import json
import pickle
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from computemesh.kernel.remote.context import RunFiles, write_files

GRANTED, DENIED = "granted", "denied"
INPUT_MANIFEST = "inputs.json"  # lists the uploaded files with their modification times


@dataclass(frozen=True, slots=True)
class NotebookJob:
    """Request to execute a notebook."""

    notebook: str
    """Notebook document as JSON."""
    submission_id: str
    """ID that is included in each message on the Dask event `topic`."""
    topic: str
    kernel_name: str
    live_text: bool = False
    """Whether to stream printed output, as for ``--log-output``."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """Keyword arguments for ``nbclient.NotebookClient``."""
    first_cell: int = 0
    """Index of the cell at which to resume from a saved kernel state."""
    max_state_size: int = 0
    """Size limit of a saved kernel state in bytes. 0 disables checkpoints."""


@dataclass(frozen=True, slots=True)
class NotebookOutcome:
    """Result of a `NotebookJob`. `notebook` is the executed document as JSON."""

    notebook: str
    node: str
    messages: int
    """Number of progress messages that the node sent."""
    interrupted: bool = False


def write_inputs(files: bytes, directory: Path, state_directory: Path) -> str:
    """Write the uploaded files to `directory`, record them in `state_directory`, and return `RunFiles.cwd`."""
    if not files:
        return ""
    inputs: RunFiles = pickle.loads(files)  # noqa: S301 - comes from the user who submitted the task
    write_files(inputs, directory)
    mtimes = {file.path: (directory / file.path).stat().st_mtime_ns for file in inputs.files}
    (state_directory / INPUT_MANIFEST).write_text(json.dumps(mtimes), "utf-8")
    return inputs.cwd


def read_input_manifest(state_directory: Path) -> dict[str, int]:
    """Return the initial modification time in nanoseconds of each uploaded file, by relative path."""
    manifest = state_directory / INPUT_MANIFEST
    mtimes: dict[str, int] = json.loads(manifest.read_text("utf-8")) if manifest.exists() else {}
    return mtimes


def write_start_permit(permit: str, granted: bool) -> None:
    """Allow or deny the start of a waiting notebook, which polls the file `permit`. Called through ``Client.run``.

    After a node failure, Dask reruns the original task. A client with a newer checkpoint denies that attempt, so that
    completed cells do not run twice.
    """
    temporary = Path(f"{permit}.part")
    with contextlib.suppress(FileNotFoundError):  # the task has already exited
        temporary.write_text(GRANTED if granted else DENIED)
        temporary.replace(permit)


def read_chunk(file: str, offset: int, size: int) -> bytes:
    """Read part of a file, and mark the file as fetched at its end. Called through ``Client.run``."""
    with Path(file).open("rb") as stream:
        stream.seek(offset)
        chunk = stream.read(size)
        if stream.tell() == Path(file).stat().st_size:
            fetched_marker(Path(file)).touch()
        return chunk


def fetched_marker(file: Path) -> Path:
    """Return the path of the marker that exists once the client has fetched `file`."""
    return file.with_name(f"{file.name}.read")

"""Combines a task's uploaded files with the workspace."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from computemesh.exceptions import WorkspaceError
from computemesh.models.workspace import AccessMode, is_inside
from computemesh.runtime.workspace import UNAVAILABLE_TEXT, get_access, locate_directory, use_mirror
from computemesh.utils.formatting import format_names


@contextmanager
def attach_workspace(directory: Path, cwd: str = "") -> Iterator[Path]:
    """Yield the working directory for a task whose uploads are in `directory`.

    This is the client's directory `cwd` if it already contains the uploads (see `locate_directory`). Otherwise it is a
    staged copy of `cwd` with the uploads added. Without a project directory, it is `directory` itself.

    Raises
    ------
    WorkspaceError
        If the files cannot be staged, or the task wrote files that the node cannot save.
    """
    inputs, target = _list_files(directory), locate_directory(cwd)
    if target is not None and all(_is_equal(directory / name, target / name) for name in inputs):
        yield target
        return
    with nullcontext() if target is None else use_mirror() as mirror:
        if mirror is not None and is_inside(cwd or mirror.cwd, (mirror.directory.path,)):
            with mirror.overlay(directory, cwd or mirror.cwd):
                yield mirror.locate(cwd or mirror.cwd)
            return
    try:
        yield directory
    finally:
        if written := [name for name, mtime in _list_files(directory).items() if inputs.get(name) != mtime]:
            _report_discarded(written, cwd)


def _report_discarded(written: Sequence[Path], cwd: str) -> None:
    access, listed = get_access(), format_names(list(map(str, written)))
    if access is None:
        print(f"Discarding {listed}, because the cluster has no workspace.", file=sys.stderr)
        return
    shared = access.find(cwd or access.cwd)
    reason = f"{cwd or access.cwd} is outside the project directory. Set computemesh.workspace.root"
    if shared is not None and shared.mode is AccessMode.NONE:
        reason = f"it {UNAVAILABLE_TEXT}, because {shared.reason}. Use another node"
    raise WorkspaceError(f"Node {access.node} cannot save {listed}: {reason}.")


def _list_files(directory: Path) -> Mapping[Path, int]:
    """Return the modification time of each file by relative path, without links and bytecode."""
    files = {}
    for parent, subdirectories, names in os.walk(directory):
        subdirectories[:] = sorted(set(subdirectories) - {"__pycache__"})
        for path in (Path(parent, name) for name in sorted(names)):
            if not path.is_symlink():
                files[path.relative_to(directory)] = path.stat().st_mtime_ns
    return files


def _is_equal(upload: Path, file: Path) -> bool:
    with suppress(OSError, WorkspaceError):
        return upload.stat().st_size == file.stat().st_size and upload.read_bytes() == file.read_bytes()
    return False

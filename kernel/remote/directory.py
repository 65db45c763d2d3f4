"""Combines a task's uploaded files with the workspace."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from computemesh.exceptions import WorkspaceError
from computemesh.models.workspace import AccessMode
from computemesh.runtime.workspace import UNAVAILABLE_TEXT, get_access

MAX_LISTED_FILES = 5


@contextmanager
def attach_workspace(directory: Path, cwd: str = "") -> Iterator[Path]:
    """Yield the working directory for a task whose uploads are in `directory`.

    This is the client's directory `cwd` if it already contains the uploads. The default is the workspace's working
    directory. Otherwise it is `directory`, with links to the client's other files. Its new files are then copied to
    the client.

    Raises
    ------
    WorkspaceError
        If the task wrote files, and the node cannot copy them to the workspace.
    """
    access, inputs = get_access(), _list_files(directory)
    target = None
    if access is not None and access.provides(cwd or access.cwd):
        target = Path(cwd or access.cwd)
        if all(_is_equal(directory / name, target / name) for name in inputs):
            yield target
            return
        # A named job has uploads because it outlives its client.
        with suppress(OSError, WorkspaceError):
            _link_entries(target, directory)
    try:
        yield directory
    finally:
        _save_new_files(directory, inputs, target, cwd)


def _save_new_files(directory: Path, inputs: Mapping[Path, int], target: Path | None, cwd: str) -> None:
    access = get_access()
    written = [name for name, mtime in _list_files(directory).items() if inputs.get(name) != mtime]
    if target is not None:
        for name in written:
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(directory / name, target / name)
    elif written:
        listed = ", ".join(map(str, written[:MAX_LISTED_FILES])) + (" and more" if written[MAX_LISTED_FILES:] else "")
        if access is None:
            print(f"Discarding {listed}, because the cluster has no workspace.", file=sys.stderr)
            return
        shared = access.find(cwd or access.cwd)
        reason = f"{cwd or access.cwd} is outside the workspace. Set computemesh.workspace.root"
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


def _link_entries(source: Path, directory: Path) -> None:
    for entry in source.iterdir():
        link = directory / entry.name
        if not link.exists():
            link.symlink_to(entry)
        elif link.is_dir() and entry.is_dir():
            _link_entries(entry, link)

"""Combines a task's uploaded files with the workspace."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from computemesh.exceptions import WorkspaceError
from computemesh.runtime.workspace import UNAVAILABLE_TEXT, get_access, locate_directory
from computemesh.utils.formatting import format_names


@contextmanager
def attach_workspace(directory: Path, cwd: str = "") -> Iterator[Path]:
    """Yield the working directory for a task whose uploads are in `directory`.

    This is the client's directory `cwd` if it already contains the uploads (see `locate_directory`). Otherwise it is
    `directory`, with links to the client's other files. Its changes are then copied to the client.

    Raises
    ------
    WorkspaceError
        If the task wrote files, and the node cannot copy them to the workspace.
    """
    inputs, target = _list_files(directory), locate_directory(cwd)
    links: list[Path] = []
    if target is not None:
        if all(_is_equal(directory / name, target / name) for name in inputs):
            yield target
            return
        with suppress(OSError, WorkspaceError):  # A task with uploads may need no other files.
            _link_entries(target, directory, links)
    try:
        yield directory
    finally:
        written = [name for name, mtime in _list_files(directory).items() if inputs.get(name) != mtime]
        if target is not None:
            _copy_changes(directory, target, written, links)
        elif written:
            _report_discarded(written, cwd)


def _copy_changes(directory: Path, target: Path, written: Sequence[Path], links: Sequence[Path]) -> None:
    # A task that renames or removes one of the client's entries has only moved or removed its link.
    expected = {link: target / link.relative_to(directory) for link in links}
    moved = {path.readlink(): path for path in _list_links(directory) if path.readlink() != expected.get(path)}
    moved = {source: path for source, path in moved.items() if source in expected.values()}
    # The targets of some moves are the sources of others.
    destinations = {source: target / path.relative_to(directory) for source, path in moved.items()}
    while destinations:
        source = next((source for source, path in destinations.items() if path not in destinations), None)
        if source is None:
            raise WorkspaceError(
                f"A task with uploads cannot exchange the names of {format_names(list(map(str, destinations)))}."
            )
        destinations[source].parent.mkdir(parents=True, exist_ok=True)
        source.replace(destinations.pop(source))
    for link, source in expected.items():
        if source not in moved and not os.path.lexists(link) and not source.is_dir():
            source.unlink(missing_ok=True)
    for name in written:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(directory / name, target / name)


def _list_links(directory: Path) -> list[Path]:
    paths = (Path(parent, name) for parent, directories, files in os.walk(directory) for name in (*directories, *files))
    return [path for path in paths if path.is_symlink()]


def _report_discarded(written: Sequence[Path], cwd: str) -> None:
    access, listed = get_access(), format_names(list(map(str, written)))
    if access is None:
        print(f"Discarding {listed}, because the cluster has no workspace.", file=sys.stderr)
        return
    shared = access.find(cwd or access.cwd)
    reason = f"{cwd or access.cwd} is outside the workspace. Set computemesh.workspace.root"
    if shared is not None:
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


def _link_entries(source: Path, directory: Path, links: list[Path]) -> None:
    for entry in source.iterdir():
        link = directory / entry.name
        if not link.exists():
            link.symlink_to(entry)
            links.append(link)
        elif link.is_dir() and entry.is_dir():
            _link_entries(entry, link, links)

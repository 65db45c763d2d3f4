"""Reading of the input files for ``mesh.upload`` and ``%%mesh --file``.

The contents are sent as ordinary task inputs. `remote.context` writes them into the task's working directory.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from html import escape
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from computemesh import config
from computemesh.exceptions import SerializationError
from computemesh.kernel.remote.context import FILES_KEY, InputFile, RunFiles
from computemesh.kernel.serialization.modules import IGNORED_DIRECTORIES
from computemesh.kernel.serialization.pickler import Packed, Packer
from computemesh.storage.content import hash_content
from computemesh.utils.formatting import format_size

if TYPE_CHECKING:
    from computemesh.kernel.client.connection import Mesh

Paths = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]


@dataclass(frozen=True, slots=True, repr=False)
class Uploads:
    """Files and empty directories that are sent with tasks, as returned by `upload`.

    Examples
    --------
    >>> mesh.upload("data").paths  # doctest: +SKIP
    ('data/prices.csv',)
    """

    files: tuple[InputFile, ...] = ()
    directories: tuple[str, ...] = ()
    mesh: Mesh | None = None
    cwd: str = ""  # See `RunFiles.cwd`.

    @property
    def paths(self) -> tuple[str, ...]:
        """Paths of the files, relative to a task's working directory."""
        return tuple(file.path for file in self.files)

    @property
    def size(self) -> int:
        """Total size in bytes."""
        return sum(len(file.content) for file in self.files)

    def forget(self) -> None:
        """Stop sending these files with new tasks.

        Examples
        --------
        >>> uploads = mesh.upload("data")  # doctest: +SKIP
        >>> uploads.forget()  # doctest: +SKIP
        """
        if self.mesh is not None:
            paths, current = set(self.paths), self.mesh.uploads
            self.mesh.uploads = Uploads(
                tuple(file for file in current.files if file.path not in paths),
                tuple(name for name in current.directories if name not in self.directories),
            )

    def __or__(self, other: Uploads) -> Uploads:
        """Merge two uploads. As with dicts, `other` takes precedence."""
        files = {file.path: file for file in (*self.files, *other.files)}
        return Uploads(tuple(files.values()), tuple(dict.fromkeys((*self.directories, *other.directories))))

    def __bool__(self) -> bool:
        return bool(self.files or self.directories)

    def __repr__(self) -> str:
        lines = [f"{file.path}  {format_size(len(file.content))}" for file in self.files[:20]]
        if omitted := len(self.files) - len(lines):
            lines.append(f"and {omitted} more")
        return "\n".join([f"Uploaded files ({len(self.files)}, {format_size(self.size)}):", *lines])

    def _repr_html_(self) -> str:
        return f"<pre>{escape(repr(self))}</pre>"


def collect_uploads(mesh: Mesh, paths: Paths = (), *, limit: int | str | None = None) -> Uploads:
    """Return the connection's uploads together with the files at `paths` and the current working directory."""
    uploads = mesh.uploads | read_uploads(paths, limit=limit) if paths else mesh.uploads
    workspace = None if mesh.cluster is None else mesh.cluster.session.workspace
    return uploads if workspace is None else replace(uploads, cwd=workspace.get_changed_cwd())


def with_files(packed: Packed, uploads: Uploads) -> Packed:
    """Return a copy of `packed` that contains `uploads` under the name `FILES_KEY`."""
    if not uploads and not uploads.cwd:
        return packed
    files = RunFiles(uploads.files, uploads.directories, _hash_tree(uploads), uploads.cwd)
    part = replace(Packer({}).add(FILES_KEY, files), standalone=True)
    return replace(packed, parts=(*packed.parts, part))


def read_uploads(paths: Paths, to: str | None = None, *, limit: int | str | None = None) -> Uploads:
    """Read files and directories into memory. See `computemesh.upload` for the parameters and errors."""
    from dask.utils import parse_bytes

    max_size = config.get_bytes("notebook.max-input-size") if limit is None else int(parse_bytes(limit))
    target = None if to is None else _parse_target(to)
    files: dict[str, InputFile] = {}
    directories: list[str] = []
    total = 0
    for path in [paths] if isinstance(paths, str | os.PathLike) else paths:
        root = Path(path).expanduser()
        if not root.exists():
            raise _upload_error(path, f"no such file or directory in {Path.cwd()}")
        for source, name in _walk(root, _get_destination(root, target)):
            if source.is_dir():
                directories.append(name)
                continue
            if not source.is_file():
                raise _upload_error(path, f"{source} is a device, pipe or socket")
            total += source.stat().st_size
            if total > max_size:
                raise _upload_error(
                    path,
                    f"{name} brings the total to {format_size(total)}, but the limit is {format_size(max_size)}. "
                    "Upload fewer files, read them from shared storage such as an s3:// URL, or raise the limit with "
                    "`mesh.upload(..., limit='2GB')` or `%%mesh --max-input-size 2GB`",
                )
            try:
                files[name] = InputFile(name, source.read_bytes(), os.access(source, os.X_OK))
            except OSError as error:
                raise _upload_error(path, f"{source} cannot be read ({error.strerror})") from None
    return Uploads(tuple(files.values()), tuple(directories))


def _upload_error(path: object, reason: str) -> SerializationError:
    return SerializationError(f"Cannot upload {str(path)!r}: {reason}.")


def _parse_target(to: str) -> PurePosixPath:
    path = PurePosixPath(to.replace("\\", "/"))
    if path.is_absolute() or ".." in path.parts or (path.parts and ":" in path.parts[0]):
        raise SerializationError(f"Cannot upload to {to!r}. Use a relative path without '..'.")
    return path


def _get_destination(source: Path, target: PurePosixPath | None) -> PurePosixPath:
    cwd = Path.cwd()
    absolute = Path(os.path.normpath(cwd / source))
    if target is not None:
        return target / absolute.name
    return PurePosixPath(absolute.relative_to(cwd).as_posix() if absolute.is_relative_to(cwd) else absolute.name)


def _walk(root: Path, destination: PurePosixPath) -> Iterator[tuple[Path, str]]:
    """Yield each file and empty directory with its path on the node, in a deterministic order."""
    if not root.is_dir():
        yield root, str(destination)
        return
    real_root = root.resolve()
    stack = [(root, destination, {real_root})]
    while stack:
        directory, destination, ancestors = stack.pop()
        entries = sorted(entry for entry in directory.iterdir() if entry.name not in IGNORED_DIRECTORIES)
        if not entries and str(destination) != ".":
            yield directory, str(destination)
        for entry in entries:
            real = entry.resolve()
            if entry.is_symlink():
                if not real.is_relative_to(real_root):
                    raise _upload_error(entry, f"the symbolic link points outside {str(root)!r}, to {real}")
                if not real.exists() or real in ancestors or directory.resolve().is_relative_to(real):
                    raise _upload_error(entry, "the symbolic link is broken or circular")
            if real.is_dir():
                stack.append((entry, destination / entry.name, ancestors | {real}))
            else:
                yield entry, str(destination / entry.name)


def _hash_tree(uploads: Uploads) -> str:
    digest = hashlib.sha256(os.fsencode(uploads.cwd))
    for file in sorted(uploads.files, key=lambda file: file.path):
        digest.update(f"{file.path}\0{file.executable}\0{hash_content(file.content)}\n".encode())
    for directory in sorted(uploads.directories):
        digest.update(f"{directory}/\n".encode())
    return digest.hexdigest()

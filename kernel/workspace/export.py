"""Selects a client's workspace from its working directory and settings, and runs the file server."""

from __future__ import annotations

import hashlib
import os
import select
import socket
import subprocess
import sys
import tempfile
import uuid
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from computemesh import config
from computemesh.exceptions import ConfigurationError, WorkspaceError
from computemesh.kernel.workspace.rules import IGNORE_FILE, ExportRules, read_inherited_patterns, read_patterns
from computemesh.models.workspace import SharedDirectory, WorkspaceSpec, find_spec_problem, is_inside

PROJECT_MARKERS = (IGNORE_FILE, ".git", "pyproject.toml")
START_TIMEOUT = 30.0  # seconds
STOP_TIMEOUT = 5.0  # seconds


@dataclass(frozen=True, slots=True)
class Workspace:
    """The description that the mesh receives, and the rules that stay on the client."""

    spec: WorkspaceSpec
    exports: tuple[ExportRules, ...]
    staging_limit: int
    """The total size in bytes of the files that are copied for a staged task."""

    @property
    def root(self) -> str:
        """The shared directory that contains the working directory, or an empty string."""
        return next((export.path for export in self.exports if is_inside(self.spec.cwd, (export.path,))), "")

    def get_changed_cwd(self) -> str:
        """Return this process's working directory if it is no longer that of the workspace, or an empty string."""
        with suppress(FileNotFoundError):
            cwd = os.getcwd()  # noqa: PTH109 - this runs for each submission
            return "" if cwd == self.spec.cwd else cwd
        return ""

    def describe(self) -> str:
        """Return a line that tells the user which files tasks can use."""
        if not self.exports:
            return (
                f"No files are shared with your cluster, because {self.spec.cwd} is not a project directory. "
                "To share it, set computemesh.workspace.root."
            )
        names = ", ".join(export.path + ("" if export.writable else " (read-only)") for export in self.exports)
        return f"Sharing {names} with your cluster. List the files to hide in {IGNORE_FILE}."


def find_project(cwd: Path, home: Path) -> Path | None:
    """Return the nearest directory with one of `PROJECT_MARKERS`, or else `cwd`.

    Return None for a directory that contains much more than one project: `home`, its parents and the temporary
    directory.
    """
    too_broad = {home, *home.parents, *(Path(path).resolve() for path in (tempfile.gettempdir(), "/tmp"))}  # noqa: S108
    for directory in (cwd, *cwd.parents):
        if directory in too_broad:
            break
        if any(os.path.lexists(directory / marker) for marker in PROJECT_MARKERS):
            return directory
    return None if cwd in too_broad else cwd


def select_workspace() -> Workspace | None:
    """Return the workspace of this process, or None if ``workspace.enabled`` is off or this is Windows.

    Raises
    ------
    ConfigurationError
        If a configured directory or pattern is invalid.
    """
    if not config.get("workspace.enabled") or os.name != "posix":
        return None
    cwd, read_only = Path.cwd(), config.get("workspace.read-only")
    configured = config.get("workspace.root")
    root = _resolve(configured, "root") if configured else find_project(cwd, Path.home().resolve())
    writable = {str(root): not read_only} if root else {}
    for key, is_writable in (("directories", not read_only), ("read-only-directories", False)):
        writable |= {str(_resolve(path, key)): is_writable for path in config.get_list(f"workspace.{key}")}
    exports, excluded = [], config.get_list("workspace.exclude")
    for path in sorted(writable):
        # A nested directory with other permissions stays in the list, and is reported as invalid below.
        if not is_inside(path, (other for other in writable if other != path and writable[other] == writable[path])):
            try:
                patterns, inherited = read_patterns(Path(path), excluded), read_inherited_patterns(Path(path))
            except (OSError, ValueError) as error:
                raise ConfigurationError(
                    f"Cannot read the exclusions of {path}: {error}. Correct {IGNORE_FILE} or "
                    "computemesh.workspace.exclude."
                ) from None
            protect_sources = config.get("workspace.protect-sources")
            exports.append(ExportRules(path, writable[path], patterns, protect_sources, excluded, inherited))
    origin = hashlib.sha256(repr((_identify_machine(), os.geteuid(), exports)).encode()).hexdigest()[:32]
    spec = WorkspaceSpec(origin, str(cwd), tuple(SharedDirectory(item.path, item.writable) for item in exports))
    if problem := find_spec_problem(spec):
        raise ConfigurationError(f"Cannot share the workspace: {problem}. Change the settings computemesh.workspace.")
    return Workspace(spec, tuple(exports), config.get_bytes("workspace.staging-limit"))


def _resolve(path: str, key: str) -> Path:
    directory = Path(path).expanduser().resolve()
    if not directory.is_dir():
        raise ConfigurationError(f"computemesh.workspace.{key} names {path!r}, but {directory} is not a directory.")
    return directory


def _identify_machine() -> tuple[str, str]:
    """Return a value that differs between two machines of one user, which can have different files at one path."""
    with suppress(OSError):
        return socket.gethostname(), Path("/etc/machine-id").read_text("ascii")
    return socket.gethostname(), "" if sys.platform == "linux" else str(uuid.getnode())


class ServerProcess:
    """Runs the file server for one cluster. `credentials` is the directory of the client's cluster credentials."""

    def __init__(self, workspace: Workspace, credentials: Path) -> None:
        from computemesh.kernel.workspace import server  # This module needs fcntl, which Windows lacks.

        self.credentials, self._parent = credentials, os.getpid()
        self._process = subprocess.Popen(
            # Without -P, a module in the workspace could replace one that the server imports.
            [sys.executable, "-P", "-m", server.__name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,  # An interrupt of the notebook must not stop the server.
        )
        settings = server.ServerSettings(str(credentials), workspace.exports, workspace.staging_limit)
        self._send(msgspec.json.encode(settings))
        self._connected = False

    @property
    def running(self) -> bool:
        """Whether the process has not exited."""
        return self._process.poll() is None

    def wait_until_connected(self) -> None:
        """Wait until nodes can use the server. Raise `WorkspaceError` if it does not connect."""
        output = self._process.stdout
        if not self._connected and output is not None:
            self._connected = bool(select.select([output], [], [], START_TIMEOUT)[0] and output.read(1))
            if not self._connected:
                raise WorkspaceError(
                    "The file server of your workspace could not connect to the cluster. Run `mesh clusters logs` for "
                    "details, or set computemesh.workspace.enabled to false."
                )

    def stop(self) -> None:
        """Stop the process. In a forked child of its parent, do nothing."""
        if os.getpid() == self._parent:
            self._send(b"stop")
            try:
                self._process.communicate(timeout=STOP_TIMEOUT)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()

    def _send(self, line: bytes) -> None:
        if self._process.stdin is not None:
            with suppress(BrokenPipeError):
                self._process.stdin.write(line + b"\n")

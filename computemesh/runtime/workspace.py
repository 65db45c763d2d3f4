"""Makes a task's access to the client's files either work or fail clearly.

A client path that a node cannot serve looks like a missing file, and some libraries then continue: Zarr substitutes
zeros, and `glob.glob` returns an empty list. `PathGuard` therefore checks the paths that Python code uses, and raises
`WorkspaceError`, which such libraries do not catch. It is not a security boundary. The sandbox is.

On a node that cannot mount the workspace, tasks run in a `Mirror`, and the guard stages it on the first access.
"""

from __future__ import annotations

import errno
import functools
import os
import re
import stat
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from enum import Enum, auto
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import FrameType
from typing import Any, TypeVar

import msgspec

from computemesh.exceptions import WorkspaceError
from computemesh.models.staging import EntryKind
from computemesh.models.workspace import WORKSPACE_VARIABLE, AccessMode, DirectoryAccess, WorkspaceAccess, is_inside
from computemesh.protocol.workspace import Exists
from computemesh.runtime.cluster import CREDENTIALS_VARIABLE
from computemesh.workspace.connection import WorkspaceClient, explain_error
from computemesh.workspace.mirror import MIRROR_SUFFIX, Mirror

T = TypeVar("T")
SYSTEM_TREES = (
    "/proc", "/sys", "/dev", "/etc", "/run", "/usr", "/bin", "/sbin", "/lib", "/lib64", "/nix", "/snap", "/var/run",
    "/var/cache", "/var/lib/dbus", "/var/lib/dpkg", "/var/lib/rpm", "/System", "/Library", "/Applications",
)  # fmt: skip
"""Paths in these trees refer to the node, except for those in `DATA_TREES`."""
SHARED_MEMORY = "/dev/shm"  # noqa: S108
DATA_TREES = (SHARED_MEMORY, "/run/media", "/run/mount", "/System/Volumes")
CODE_SUFFIXES = (".py", ".pyc", ".pyx", ".pxd", ".pxi", ">")
"""Tracebacks look for the client's source files, and for names such as ``<string>``."""
SHARED_TMP = "/tmp"  # noqa: S108
PLACEHOLDER_NAME = ".no-workspace"
"""Ends the name of the empty, read-only working directory of tasks that cannot use the client's."""
UNAVAILABLE_TEXT = "cannot mount the workspace"
"""Part of the errors that another node may not have."""
_SYSTEM_PREFIXES, _DATA_PREFIXES = (tuple(f"{path}/" for path in trees) for trees in (SYSTEM_TREES, DATA_TREES))
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_CLIENT_ERRORS = (errno.ENOTCONN, errno.ETIMEDOUT, errno.EACCES)
_EXCLUDED = (
    "the path is excluded from the workspace, is unreadable, or is a symbolic link that leaves it. Check .meshignore, "
    "or add the link's target to computemesh.workspace.directories"
)
_UNSTAGED = (
    "the path was not copied for this task, because the workspace exceeds computemesh.workspace.staging-limit or has "
    "too many files. Raise the limit, list unused files in .meshignore, or use its absolute path on a node that can "
    "mount the workspace"
)
_MIXED = "this staged task has used both its relative and its absolute path, which are two files. Use only one of them"
_IMPORT_SYSTEM = ("importlib._bootstrap", "_frozen_importlib")
_SOURCE_READERS = ("linecache", "inspect", "tblib")
_OUTSIDE = (
    "it is outside the workspace. Use a path in the project directory, or add its directory to "
    "computemesh.workspace.directories and restart the kernel"
)

_FILE_ERROR = re.compile(
    r"no such file|permission denied|not exist|(unable to|cannot) open|no files found", re.IGNORECASE
)

_stat = os.stat
_guard: PathGuard | None = None


class Use(Enum):
    """The purpose for which a path is used."""

    PROBE = auto()
    READ = auto()
    LIST = auto()
    WRITE = auto()


_EVENTS = {
    "open": Use.READ,
    "os.listdir": Use.LIST,
    "os.scandir": Use.LIST,
    "os.mkdir": Use.WRITE,
    "sqlite3.connect": Use.READ,
}
"""Audit events whose first argument is a path (https://docs.python.org/3/library/audit_events.html)."""
_NAMESPACE_EVENTS = frozenset(
    {"glob.glob", "os.chdir", "os.chmod", "os.remove", "os.rename", "os.rmdir", "os.truncate", "os.utime"}
)
"""Further events that need a mirror's files if their first argument is a path in it."""
_PROCESS_EVENTS = frozenset({"os.exec", "os.fork", "os.posix_spawn", "os.system", "subprocess.Popen"})


@functools.cache
def _decode_access(text: str) -> WorkspaceAccess:
    return msgspec.json.decode(text, type=WorkspaceAccess)


def get_access() -> WorkspaceAccess | None:
    """Return this node's access to the workspace. Return None outside a task, and if the cluster has no workspace."""
    text = os.environ.get(WORKSPACE_VARIABLE)
    return _decode_access(text) if text else None


def _create_placeholder() -> Path:
    """Create and return an empty directory in which writes fail instead of being discarded."""
    directory = Path(tempfile.mkdtemp(prefix=".", suffix=PLACEHOLDER_NAME))
    directory.chmod(0o555)
    return directory


def enter_workspace(is_worker: bool = False) -> None:
    """Change to the client's working directory and check this process's file access, if the cluster has a workspace.

    With `is_worker`, the main thread runs an event loop and must not wait for the client.
    """
    global _guard
    if _guard is not None or (access := get_access()) is None:
        return
    event_loop_thread = threading.get_ident() if is_worker else None
    _guard = guard = PathGuard(access, _list_node_directories(), _exists_on_client, event_loop_thread)
    if (directory := find_unmounted_directory()) is not None:
        _get_mirror(guard, access, directory).enter()
        _wrap_probe(guard, "lstat")
        _wrap_probe(guard, "access")
        _wrap_process_start(guard)
    else:
        try:
            os.chdir(access.cwd if access.provides(access.cwd) else _create_placeholder())
        except OSError:  # The directory was removed, or the owner's storage lacks it.
            os.chdir(_create_placeholder())
    sys.addaudithook(guard.handle_event)
    _replace_os_function("stat", _wrap_stat(guard))
    sys.meta_path.append(_WorkspaceFinder(access, guard))


def find_unmounted_directory() -> DirectoryAccess | None:
    """Return the shared directory that contains the working directory, if this node can only stage it."""
    directory = _find_stageable_directory(get_access())
    return directory if directory is not None and directory.mode is AccessMode.NONE else None


def _find_stageable_directory(access: WorkspaceAccess | None) -> DirectoryAccess | None:
    return None if access is None or os.name != "posix" else access.find(access.cwd)


def _get_mirror(guard: PathGuard, access: WorkspaceAccess, directory: DirectoryAccess) -> Mirror:
    if guard.mirror is None:
        guard.mirror = Mirror(access, directory, lambda: Path(os.environ[CREDENTIALS_VARIABLE]))
    return guard.mirror


def get_staged_size() -> int:
    """Return the size in bytes of the files that this process keeps for later staged tasks."""
    return 0 if _guard is None or _guard.mirror is None else _guard.mirror.size


def call_staged(task: Callable[[], T]) -> T:
    """Run a task on a node that cannot mount the workspace. Stage its files on demand, and save its changes.

    A library that opens files from C bypasses the guard. A task that fails with a file error before anything was staged
    therefore runs once more, with its files.
    """
    if _guard is None or (mirror := _guard.mirror) is None:
        return task()
    with mirror.run_task():
        was_staged = mirror.is_staged
        try:
            return task()
        except Exception as error:
            # Another task can have staged the files after this one missed them.
            had_files = was_staged or (mirror.is_staged and mirror.staged_by in (None, threading.get_ident()))
            if had_files or not _is_file_error(error):
                raise
        mirror.stage()
        return task()


def _is_file_error(error: BaseException | None) -> bool:
    seen = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, FileNotFoundError | PermissionError) or _FILE_ERROR.search(str(error)):
            return True
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return False


@contextmanager
def use_mirror(is_job: bool = False) -> Iterator[Mirror | None]:
    """Stage the project directory even if this node has mounted it, and save the changes after the block.

    A task of a named job (`is_job`) then does not depend on the client. Yield None if there is no project directory, or
    if a job can use it directly.
    """
    access = get_access()
    directory = _find_stageable_directory(access)
    if _guard is None or access is None or directory is None or (is_job and directory.mode is AccessMode.DIRECT):
        yield None
        return
    mirror = _get_mirror(_guard, access, directory)
    with nullcontext() if mirror.in_task else mirror.run_task():
        mirror.stage(is_job)
        yield mirror


def save_staged_files() -> None:
    """Save the current task's changes so far, if it is staged. A checkpoint must not skip the code that wrote them."""
    if _guard is not None and _guard.mirror is not None:
        _guard.mirror.commit()


def locate_directory(path: str = "") -> Path | None:
    """Return where the current task finds the client's directory `path`, or None if this node cannot use it.

    The default is the workspace's working directory. This stages the task's files if that is necessary.
    """
    if (access := get_access()) is None:
        return None
    path, mirror = path or access.cwd, None if _guard is None else _guard.mirror
    if mirror is not None and mirror.in_task and is_inside(path, (mirror.directory.path,)):
        mirror.stage()
        return mirror.locate(path)
    return Path(path) if access.provides(path) else None


def _list_node_directories() -> tuple[str, ...]:
    paths = [sys.prefix, sys.base_prefix, tempfile.gettempdir(), os.environ.get("HOME", "")]
    paths += [os.environ.get(CREDENTIALS_VARIABLE, ""), *os.environ.get("PATH", "").split(os.pathsep)]
    return tuple(os.path.normpath(path) for path in paths if path.startswith("/") and path != "/")


def _exists_on_client(path: str) -> bool:
    # The connection is closed at once, because an open one prevents migration.
    with closing(WorkspaceClient(Path(os.environ[CREDENTIALS_VARIABLE]))) as client, suppress(FileNotFoundError):
        client.call(Exists(os.fsencode(path)))
        return True
    return False


def _exists_on_node(path: str) -> bool:
    try:
        _stat(path)
    except (OSError, ValueError):
        return False
    return True


def _exists_as_directory(path: str) -> bool:
    with suppress(OSError, ValueError):
        return stat.S_ISDIR(_stat(path).st_mode)
    return False


class PathGuard:
    """Raises `WorkspaceError` for the use of a client path that this node cannot serve.

    Parameters
    ----------
    node_directories
        Paths in these directories refer to the node, unless they lie in the workspace.
    exists_on_client
        Asks the client whether a path exists. It raises `OSError` if the client does not answer.
    event_loop_thread
        The ID of a thread that must not wait for the client. Its paths are not checked.
    """

    def __init__(
        self,
        access: WorkspaceAccess,
        node_directories: Sequence[str],
        exists_on_client: Callable[[str], bool],
        event_loop_thread: int | None = None,
    ) -> None:
        self._access, self._exists_on_client = access, exists_on_client
        self.event_loop_thread = event_loop_thread
        self.mirror: Mirror | None = None
        self._node_prefixes = tuple(f"{path}/" for path in (*node_directories, *access.storage))

    def handle_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Check the path of an audit event."""
        if self.mirror is not None and (event in _NAMESPACE_EVENTS or event == "open"):
            self.stage_for(arguments[0])
            if event == "os.remove" and arguments[1] == -1 and not self.mirror.is_transferring:
                self._release_placeholder(self.resolve(arguments[0]), remove=False)
        elif self.mirror is not None and event in _PROCESS_EVENTS and not _is_called_by(_IMPORT_SYSTEM):
            # The programs that a library starts during its import need no files of the user.
            self.stage_for(".")
        if event in _EVENTS:
            use = Use.WRITE if event == "open" and arguments[2] & _WRITE_FLAGS else _EVENTS[event]
            # The event of `os.open` omits `dir_fd`, which `shutil.rmtree` uses to enter directories.
            if event == "open" and use is Use.READ and arguments[1] is None and not str(arguments[0]).startswith("/"):
                return
            self.check("." if arguments[0] is None else arguments[0], use, arguments[2] if event == "open" else 0)

    def stage_for(self, name: object) -> None:
        """Stage the mirror if a task is about to use a path in it."""
        mirror = self.mirror
        if mirror is None or mirror.is_staged or not mirror.in_task or mirror.is_transferring:
            return
        if threading.get_ident() != self.event_loop_thread and mirror.translate(self.resolve(name)):
            mirror.stage()

    def resolve(self, name: object) -> str:
        """Return the absolute path that `name` has on the client, or an empty string if it is not a path."""
        if not isinstance(name, str | bytes | os.PathLike):
            return ""
        path = os.fsdecode(name)
        if not path.startswith("/"):
            try:
                cwd = os.getcwd()  # noqa: PTH109 - this runs for each file access
            except OSError:
                return ""
            cwd = cwd if self.mirror is None else self.mirror.correct_cwd(cwd)
            path = f"{self._access.cwd if cwd.endswith(PLACEHOLDER_NAME) else cwd}/{path}"
        return os.path.normpath(path)

    def is_mounted(self, path: str) -> bool:
        """Return whether an access to `path` waits for the client."""
        directory = self._access.find(path)
        return directory is not None and directory.mode is AccessMode.MOUNT

    def check(self, name: object, use: Use, flags: int = 0) -> None:
        """Raise `WorkspaceError` if this use of `name` would not see or change the client's file.

        `flags` are those of open(2).
        """
        if threading.get_ident() == self.event_loop_thread or (self.mirror is not None and self.mirror.is_transferring):
            return
        path = self.resolve(name)
        if f"{MIRROR_SUFFIX}/" in path:
            self._check_mirrored(path, use, flags)
            return
        directory = self._access.find(path)
        if directory is not None and directory.mode is not AccessMode.NONE:
            mirror = self.mirror
            if mirror is not None and mirror.in_task and directory == mirror.directory:
                is_write = use is Use.WRITE and not _exists_as_directory(path)
                if not mirror.record_use(path, is_write, in_copy=False):
                    raise self._fail(path, _MIXED)
            if directory.mode is AccessMode.DIRECT:
                self._check_direct(path, use, directory.writable)
            elif use is Use.LIST or (mirror is not None and mirror.in_task):  # A job's client is often away.
                with suppress(OSError):
                    os.stat(path)  # noqa: PTH116 - the wrapper raises the errors that `glob.glob` would ignore
            return
        if not path or self._belongs_to_node(path) or _is_incidental(path, use):
            return
        # The module search path changes with each task, and can name directories that this process lacks.
        if directory is None and is_inside(path, (entry for entry in map(str, sys.path) if entry.strip("/"))):
            return
        try:
            conflict = self._refers_to_client(path, use, in_workspace=directory is not None)
        except OSError as error:
            if is_inside(path, (SHARED_TMP, SHARED_MEMORY)) and use is Use.WRITE:
                return  # Scratch files must not depend on the client.
            raise self._fail(path, _explain(error)) from None
        if conflict and directory is not None:
            remedy = "Use a relative path or another node, or ask its owner to run `mesh doctor`"
            raise self._fail(path, f"it {UNAVAILABLE_TEXT}, because {directory.reason}. {remedy}")
        if conflict:
            raise self._fail(path, _OUTSIDE)

    def _belongs_to_node(self, path: str) -> bool:
        path = f"{path}/"
        return path.startswith(self._node_prefixes) or (
            path.startswith(_SYSTEM_PREFIXES) and not path.startswith(_DATA_PREFIXES)
        )

    def _release_placeholder(self, local: str, remove: bool) -> None:
        mirror = self.mirror
        if mirror is not None and mirror.is_staged:
            path = mirror.translate(local)
            if is_inside(path, (mirror.directory.path,)) and mirror.find_unstaged(path) is not None:
                mirror.release_placeholder(path, remove)

    def _check_mirrored(self, local: str, use: Use, flags: int) -> None:
        mirror = self.mirror
        if mirror is None or not (path := mirror.translate(local)):
            raise self._fail(
                local, "the path lies in another task's copy of the workspace. Pass relative paths instead"
            )
        if (
            use is Use.PROBE
            and not mirror.is_staged
            and local.endswith(CODE_SUFFIXES)
            and _is_called_by(_SOURCE_READERS)
        ):
            return
        self.stage_for(local)
        if use is Use.WRITE and flags & os.O_TRUNC:
            self._release_placeholder(local, remove=True)
        path = mirror.translate(resolved := os.path.realpath(local)) or resolved
        if not mirror.is_staged or not is_inside(path, (mirror.directory.path,)):
            is_parent = is_inside(mirror.directory.path, (path,)) and use is not Use.LIST
            if not is_parent and use is Use.WRITE and self._access.find(path) is None:
                raise self._fail(path, _OUTSIDE)
            if not is_parent:
                self.check(path, use)
            return
        if not mirror.record_use(path, use is Use.WRITE, in_copy=True):
            raise self._fail(path, _MIXED)
        if use is Use.WRITE and not _is_incidental(path, use) and not _exists_as_directory(local):
            if not mirror.directory.writable:
                raise self._fail(path, "the directory is read-only")
            mirror.record_write(path, flags)
        if (entry := mirror.find_unstaged(path)) is None:
            return
        if entry.kind is EntryKind.HIDDEN and not _is_incidental(path, use):
            raise self._fail(path, _EXCLUDED)
        if entry.kind is not EntryKind.HIDDEN:
            prefix = f"it {UNAVAILABLE_TEXT}, and " if mirror.directory.mode is AccessMode.NONE else ""
            raise self._fail(path, prefix + (_EXCLUDED if entry.target else _UNSTAGED))

    def _check_direct(self, path: str, use: Use, writable: bool) -> None:
        if use is Use.WRITE and not writable and not _is_incidental(path, use) and not Path(path).is_dir():
            raise self._fail(path, "the directory is read-only on this node")
        if self._access.find(target := os.path.realpath(path)) is None:
            self.check(target, use)  # The node may lack the target of a symbolic link.

    def _refers_to_client(self, path: str, use: Use, in_workspace: bool) -> bool:
        if in_workspace:
            return use is Use.WRITE or self._exists_on_client(path)
        if _exists_on_node(path):
            # The node has the parents of the workspace, but not their other entries.
            return use is Use.LIST and self._leads_to_workspace(path)
        for scratch in (SHARED_TMP, SHARED_MEMORY, *self._access.scratch):
            if path.startswith(f"{scratch}/"):
                entry = f"{scratch}/{path[len(scratch) + 1 :].partition('/')[0]}"
                if _exists_on_node(entry) and not self._leads_to_workspace(entry):
                    return False  # The node has created this directory.
        if use is not Use.WRITE:
            return self._exists_on_client(path)
        while not _exists_on_node(parent := os.path.dirname(path)):  # noqa: PTH120
            path = parent
        # A new name in a writable directory is a scratch file, unless the client has created it.
        return not os.access(parent, os.W_OK) or self._exists_on_client(path)

    def _leads_to_workspace(self, path: str) -> bool:
        shared = (directory.path for directory in self._access.directories)
        return any(is_inside(other, (path,)) for other in (*shared, self._access.cwd))

    def check_probe(self, name: object) -> None:
        """Check a path of the mirror before its attributes are read, because it can be missing or a placeholder."""
        if self.mirror is not None and self.mirror.translate(path := self.resolve(name)):
            self.check(path, Use.PROBE)

    def check_error(self, name: object, error: OSError) -> None:
        """Raise `WorkspaceError` if `error` from `os.stat` does not mean that the client lacks the file."""
        path = self.resolve(name)
        if not self.is_mounted(path):
            self.check(name, Use.PROBE)
        elif error.errno in _CLIENT_ERRORS and not _is_incidental(path, Use.PROBE):
            raise self._fail(path, _explain(error)) from None

    def _fail(self, path: str, reason: str) -> WorkspaceError:
        return WorkspaceError(f"Node {self._access.node} cannot use {path}: {reason}.")


def _is_called_by(modules: tuple[str, ...]) -> bool:
    return any(frame.f_globals.get("__name__") in modules for frame, _ in traceback.walk_stack(sys._getframe()))


def _explain(error: OSError) -> str:
    return _EXCLUDED if error.errno == errno.EACCES else explain_error(error)


def _is_incidental(path: str, use: Use) -> bool:
    """Return whether libraries look for such a path by themselves, and are right to continue without it."""
    name = path.rpartition("/")[2]
    if "/__pycache__" in path or name.startswith(":memory:"):
        return True
    if use is Use.WRITE:
        return False
    if use is Use.PROBE and (name.endswith(CODE_SUFFIXES) or name == "pyproject.toml" or is_inside(path, ("/opt",))):
        return True
    return name.startswith(".")


def _wrap_stat(guard: PathGuard) -> Callable[..., os.stat_result]:
    """Return a replacement for `os.stat`, which has no audit event. `os.path.exists` and `pathlib` use it."""

    @functools.wraps(_stat, assigned=("__name__", "__qualname__", "__doc__"))
    def wrapper(path: Any, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> os.stat_result:
        # Dask's profiler and tracebacks look up source files on the event loop.
        on_loop = threading.get_ident() == guard.event_loop_thread
        if (
            on_loop
            and sys._getframe(1).f_globals.get("__name__") == "linecache"
            and guard.is_mounted(guard.resolve(path))
        ):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if guard.mirror is not None and dir_fd is None:
            guard.check_probe(path)
        try:
            return _stat(path, dir_fd=dir_fd, follow_symlinks=follow_symlinks)
        except OSError as error:
            if dir_fd is None:
                guard.check_error(path, error)
            raise

    wrapper.__module__ = "os"  # The function is then pickled by name.
    return wrapper


def _wrap_probe(guard: PathGuard, name: str) -> None:
    """Make a function of `os` that has no audit event stage the mirror."""
    original = getattr(os, name)

    @functools.wraps(original, assigned=("__name__", "__qualname__", "__doc__"))
    def probe(path: Any, *arguments: Any, **keywords: Any) -> object:
        guard.stage_for(path)
        return original(path, *arguments, **keywords)

    probe.__module__ = "os"
    _replace_os_function(name, probe)


def _wrap_process_start(guard: PathGuard) -> None:
    """Stage the mirror before `multiprocessing` or joblib spawns a process. They raise no audit event."""
    module = vars(import_module("_posixsubprocess"))
    original = module["fork_exec"]

    def fork_exec(*arguments: object) -> object:
        guard.handle_event("os.exec", ())
        return original(*arguments)

    module["fork_exec"] = fork_exec


def _replace_os_function(name: str, function: Callable[..., object]) -> None:
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
        if getattr(os, name) in functions:
            functions.add(function)
    setattr(os, name, function)


class _WorkspaceFinder:
    """Lets the user's code import the modules in the working directory.

    An entry in `sys.path` would make each optional import of a library wait for the client.
    """

    def __init__(self, access: WorkspaceAccess, guard: PathGuard) -> None:
        self._access, self._guard = access, guard
        self._installed = (sys.prefix, sys.base_prefix, os.path.dirname(os.__file__))  # noqa: PTH120

    def find_spec(self, name: str, path: Sequence[str] | None = None, _target: object = None) -> ModuleSpec | None:
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and str(frame.f_globals.get("__name__")).startswith(("importlib", "_frozen_importlib")):
            frame = frame.f_back
        if path is not None or frame is None or self._is_library(frame):
            return None
        directory, mirror = self._access.cwd, self._guard.mirror
        if mirror is not None and mirror.is_staged:
            directory = str(mirror.locate(directory))
        elif not self._access.provides(directory):
            return None
        sys.path_importer_cache.pop(directory, None)  # The directory's timestamp is fixed on a mount.
        return PathFinder.find_spec(name, [directory])

    def _is_library(self, frame: FrameType) -> bool:
        file = frame.f_code.co_filename
        is_own = str(frame.f_globals.get("__name__")).startswith("computemesh.")
        return is_own or is_inside(file, self._installed) or "/site-packages/" in file or file.startswith("<frozen")

"""Define the files, devices and environment variables that a sandboxed worker and its tasks can access.

- ``bubblewrap`` uses mount, PID and IPC namespaces. Only explicitly mounted paths exist.
- ``landlock`` allows the same paths. Other paths exist, but access to them is denied.
- ``seccomp`` only blocks dangerous system calls. All of the user's files stay accessible.

Each of these mechanisms is a *layer*.
Every layer sets ``no_new_privs`` and resource limits. If the agent is root, the worker switches to another user.
"""

from __future__ import annotations

import base64
import glob
import json
import os
import site
import stat
import sys
import zlib
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum
from importlib.metadata import distributions
from pathlib import Path
from typing import Self
from urllib.parse import unquote, urlparse

from computemesh.sandbox import scratch
from computemesh.sandbox.confinement import Confinement
from computemesh.sandbox.paths import contains_user_home
from computemesh.security.credentials import without_connection_variables

ETC = tuple(
    f"/etc/{name}"
    for name in (
        "alternatives", "bash.bashrc", "ca-certificates", "crypto-policies", "debian_version", "environment.d", "fonts",
        "gai.conf", "group", "host.conf", "hostname", "hosts", "inputrc", "ImageMagick-6", "java", "ld.so.cache",
        "ld.so.conf", "ld.so.conf.d", "locale.alias", "locale.conf", "localtime", "magic", "mime.types",
        "nsswitch.conf", "OpenCL", "openmpi", "os-release", "passwd", "pki/ca-trust", "pki/tls/certs", "profile",
        "protocols", "python3", "python3.11", "R", "resolv.conf", "services", "ssl/certs", "ssl/openssl.cnf",
        "terminfo", "timezone", "vulkan", "xdg",
    )
)  # fmt: skip
"""The entries of /etc that programs need. The others can contain keys and passwords."""
SYSTEM = (
    "/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/opt", "/sys", "/nix/store", *ETC,
    "/var/cache/fontconfig", "/run/systemd/resolve", "/run/opengl-driver",
)  # fmt: skip
GPU_DEVICE_PATTERNS = ("/dev/nvidia*", "/dev/dri", "/dev/kfd")
FUSE_DEVICE = "/dev/fuse"
STANDARD_DEVICES = (
    "/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty", "/dev/ptmx", "/dev/pts",
)  # fmt: skip
INHERITED_VARIABLES = {
    "PATH", "LANG", "LANGUAGE", "TZ", "LD_LIBRARY_PATH", "VIRTUAL_ENV", "SSL_CERT_FILE", "SSL_CERT_DIR", "CI",
    "PYTHONPATH", "PYTHONHASHSEED", "PYTHONDONTWRITEBYTECODE", "PYTHONWARNINGS", "PYTHONNOUSERSITE",
}  # fmt: skip
INHERITED_PREFIXES = ("LC_", "DASK_", "CUDA", "NVIDIA_", "ROCR_", "HIP_", "OMP_", "OPENBLAS_", "MKL_", "NUMEXPR_")
"""Tasks inherit only these variables. Others can contain secrets or give access to the owner's desktop session."""
PROXY_VARIABLES = tuple(
    name for scheme in ("http", "https", "ftp", "all", "no") for name in (f"{scheme}_proxy", f"{scheme.upper()}_PROXY")
)
USER_NAME = "computemesh"
MAX_WORK_PATH_LENGTH = 45
"""Notebook kernels create Unix sockets below the work directory, and socket paths have a length limit."""
DYNAMIC_UIDS = range(61184, 65519)
"""The range that systemd reserves for dynamic users. No regular account gets these IDs."""


class Layer(StrEnum):
    """Isolation mechanisms, strongest first."""

    BUBBLEWRAP = "bubblewrap"
    LANDLOCK = "landlock"
    SECCOMP = "seccomp"
    OFF = "off"

    @property
    def hides_files(self) -> bool:
        """Whether the layer hides the files of the machine's owner and of other sandboxes."""
        return self in (Layer.BUBBLEWRAP, Layer.LANDLOCK)


@dataclass(frozen=True, slots=True)
class SandboxLimits:
    """Resource limits of a sandbox. `disk` and `memory` are in bytes, for all tasks together."""

    disk: int
    memory: int
    open_files: int
    processes: int


@dataclass(frozen=True, slots=True)
class Sandbox:
    """A sandbox configuration. `reason` explains why no stronger layer is used, if there is one."""

    layer: Layer
    work: Path
    """Host directory for the files of the worker and its tasks."""
    limits: SandboxLimits
    user: int | None = None
    """User ID of the worker. None keeps the agent's user."""
    root: bool = False
    """Whether the agent runs as root."""
    readable: tuple[str, ...] = ()
    """Readable paths in addition to `system`: the Python environment and configured directories."""
    writable: tuple[str, ...] = ()
    bwrap: str = ""  # Path of the bubblewrap executable.
    seccomp: bool = True
    """Whether libseccomp is available."""
    migratable_tasks: str = ""
    """Directory of migratable task processes, if the migration service keeps them outside `work`."""
    reason: str = field(default="", compare=False)
    system: tuple[str, ...] = SYSTEM
    """Readable paths of the operating system."""
    listable: tuple[str, ...] = ()
    """Directories that are only partly readable. Python must list them to import from them."""
    detached: bool = False
    """Whether the sandbox outlives the process that started it."""
    variables: tuple[str, ...] = ()
    """Names of environment variables to inherit in addition to `INHERITED_VARIABLES`."""
    mounts: tuple[str, ...] = ()
    """Writable paths at which the first process mounts FUSE file systems, before it confines itself."""
    private_network: bool = False
    """Whether the sandbox has only its own loopback interface. This requires bubblewrap."""

    def with_readable(self, paths: Iterable[str]) -> Self:
        """Return a sandbox that can also read `paths`."""
        readable = list(self.readable)
        for path in sorted(paths):
            # bubblewrap cannot mount on a symbolic link inside another mount.
            if not any(map(Path(path).is_relative_to, (*self.system, *readable))):
                readable.append(path)
        return replace(self, readable=tuple(readable))

    def __str__(self) -> str:
        user = f" as user {self.user}" if self.user is not None else ""
        return f"{self.layer}{user}{f' ({self.reason})' if self.reason else ''}"

    @property
    def tasks(self) -> str:
        """Parent of the tasks' scratch directories, as seen in the sandbox."""
        return "/scratch" if self.layer is Layer.BUBBLEWRAP else str(self.work / "tasks")

    @property
    def confinement(self) -> Confinement:
        """The restrictions that the worker and its task processes apply to themselves."""
        namespaces = self.layer is Layer.BUBBLEWRAP
        shared = ("/tmp",) if namespaces else (str(self.work / "tmp"),)  # noqa: S108 - private to the sandbox
        return Confinement(
            user=self.user,
            seccomp=self.seccomp,
            landlock=self.layer is Layer.LANDLOCK,
            readable=(*self.system, *self.readable),
            listable=self.listable,
            writable=(*shared, "/dev/shm", str(self.work / "home"), *self.writable, *self.mounts),  # noqa: S108
            devices=("/proc", *STANDARD_DEVICES, *gpu_devices()),
            worker_only=(str(self.work / "worker"),),
            tasks=self.tasks,
            migratable_tasks=self.migratable_tasks,
            open_files=self.limits.open_files,
            processes=self.limits.processes,
            max_file_size=self.limits.disk,
        )

    @property
    def local_directory(self) -> str:
        """The Dask worker's local directory."""
        return str(self.work / "worker")

    def command(self, arguments: Iterable[str]) -> list[str]:
        """Return the command that runs `arguments` in the sandbox."""
        if self.layer is not Layer.BUBBLEWRAP:
            return list(arguments)
        return [*_bubblewrap(self), "--", *arguments]

    def environment(self, parent: Mapping[str, str]) -> dict[str, str]:
        """Return the sandbox's environment variables, given those of the parent process."""
        parent = without_connection_variables(parent)
        if self.layer is Layer.OFF:
            return parent
        inherited = {
            name: value
            for name, value in parent.items()
            if name in INHERITED_VARIABLES or name in self.variables or name.startswith(INHERITED_PREFIXES)
        }
        temporary = "/tmp" if self.layer is Layer.BUBBLEWRAP else str(self.work / "tmp")  # noqa: S108
        return {
            **inherited,
            "HOME": str(self.work / "home"),
            "TMPDIR": temporary,
            "USER": USER_NAME,
            "LOGNAME": USER_NAME,
            "DASK_INTERNAL_INHERIT_CONFIG": _serialize_config(),
        }

    def create_work_directory(self) -> None:
        """Create `work` unless it exists. Raises `OSError` on failure, or if it belongs to another user."""
        self.work.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self.layer is Layer.OFF:
            return
        metadata = self.work.lstat()
        if not stat.S_ISDIR(metadata.st_mode) or metadata.st_uid != os.geteuid():
            raise OSError(f"{self.work} is not a directory owned by this user. Remove it.")
        # Tasks may traverse this directory, but must not replace its subdirectories.
        self.work.chmod(0o700 if self.user is None else 0o711)

    def prepare(self) -> None:
        """Create empty work directories for the sandbox user. Raises `OSError` on failure."""
        if self.layer is Layer.OFF:
            return
        self.create_work_directory()
        self.clean_up()
        for name in scratch.SUBDIRECTORIES:
            directory = self.work / name
            directory.mkdir(mode=0o700)
            if self.user is not None:
                os.chown(directory, self.user, self.user)
        if self.user is not None:
            # The sticky bit lets tasks create directories, but not rename those that root created.
            os.chown(self.work / "tasks", os.geteuid(), self.user)
            (self.work / "tasks").chmod(0o1770)
        # This is the sandbox's /tmp, so it gets the usual mode.
        (self.work / "tmp").chmod(0o1777)
        if self.layer is Layer.BUBBLEWRAP:
            uid, gid = (os.geteuid(), os.getegid()) if self.user is None else (self.user, self.user)
            account = f"{USER_NAME}:x:{uid}:{gid}::{self.work / 'home'}:/bin/sh"
            _write_database(self.work / "passwd", account)
            _write_database(self.work / "group", f"{USER_NAME}:x:{gid}:")

    def clean_up(self) -> None:
        """Remove the files that the worker and its tasks left behind."""
        scratch.remove(self.work)
        for name in ("passwd", "group"):
            with suppress(OSError):
                (self.work / name).unlink()


def _write_database(file: Path, entry: str) -> None:
    """Write a copy of /etc/passwd or /etc/group in which `entry` describes the sandbox's user."""
    host = Path("/etc", file.name)
    lines = host.read_bytes().splitlines() if host.exists() else []
    others = [line for line in lines if not line.startswith(f"{USER_NAME}:".encode())]
    file.write_bytes(b"\n".join([os.fsencode(entry), *others, b""]))
    file.chmod(0o644)


def _bubblewrap(sandbox: Sandbox) -> list[str]:
    command = [sandbox.bwrap, "--unshare-pid", "--unshare-ipc", "--unshare-cgroup-try"]
    if sandbox.private_network:
        command += ["--unshare-net"]
    if not sandbox.detached:
        command += ["--die-with-parent"]
    elif sandbox.seccomp:
        # The kernel then kills all descendants when the program exits. Without seccomp the program could leave its
        # process group, so bubblewrap's init process is needed as the target for SIGKILL.
        command += ["--as-pid-1"]
    if sandbox.root:
        # Keep only the capabilities needed to switch users.
        command += ["--cap-drop", "ALL", "--cap-add", "CAP_SETUID", "--cap-add", "CAP_SETGID"]
    else:
        command += ["--unshare-user"]
    if sandbox.mounts:
        command += ["--cap-add", "CAP_SYS_ADMIN"]
    created: set[str] = set()
    for location in sandbox.system:
        command += _create_parents(location, created)
        if location in ("/etc/passwd", "/etc/group"):
            command += ["--ro-bind-try", str(sandbox.work / Path(location).name), location]
        elif os.path.islink(location):  # noqa: PTH114
            command += ["--symlink", os.readlink(location), location]  # noqa: PTH115
        else:
            command += ["--ro-bind-try", location, location]
    command += ["--proc", "/proc", "--dev", "/dev"]
    for device in (*gpu_devices(), *([FUSE_DEVICE] if sandbox.mounts else [])):
        command += ["--dev-bind-try", device, device]
    shm_bytes = max(64 * 2**20, sandbox.limits.memory // 2)  # Half the memory, like the default size of a tmpfs.
    command += ["--perms", "1777", "--size", str(shm_bytes), "--tmpfs", "/dev/shm"]  # noqa: S108
    command += ["--bind", str(sandbox.work / "tmp"), "/tmp"]  # noqa: S108
    for location in sandbox.readable:
        command += _create_parents(location, created)
        command += ["--ro-bind-try", location, location]
    for location in (*sandbox.writable, *([sandbox.migratable_tasks] if sandbox.migratable_tasks else [])):
        command += _create_parents(location, created)
        command += ["--bind-try", location, location]
    command += _create_parents(str(sandbox.work / "home"), created)
    for name in ("home", "worker"):
        command += ["--bind", str(sandbox.work / name), str(sandbox.work / name)]
    command += ["--bind", str(sandbox.work / "tasks"), "/scratch", "--chdir", "/"]
    for location in sandbox.mounts:
        command += [*_create_parents(location, created), "--dir", location]
    # Tasks could otherwise fill these two tmpfs mounts, which have no size limit and belong to them in a user
    # namespace.
    command += ["--remount-ro", "/dev", "--remount-ro", "/"]
    return command


def _create_parents(location: str, created: set[str]) -> list[str]:
    """Return bubblewrap arguments that create the parents of `location`, traversable by the sandbox user."""
    arguments: list[str] = []
    for parent in reversed(Path(location).parents[:-1]):
        if str(parent) not in created:
            created.add(str(parent))
            arguments += ["--perms", "0755", "--dir", str(parent)]
    return arguments


def gpu_devices() -> tuple[str, ...]:
    """Return the devices of this machine's GPUs."""
    return tuple(sorted(path for pattern in GPU_DEVICE_PATTERNS for path in glob.glob(pattern)))  # noqa: PTH207


def _serialize_config() -> str:
    """Serialize the Dask and ComputeMesh settings, because their files are not readable in the sandbox."""
    import dask.config

    sections = {name: dask.config.config[name] for name in ("distributed", "computemesh") if name in dask.config.config}
    return str(dask.config.serialize(sections))


def python_paths() -> list[str]:
    """Return the paths of this Python, its installed packages and ``PYTHONPATH``."""
    paths = [sys.prefix, sys.base_prefix, os.path.realpath(sys.base_prefix), *site.getsitepackages()]
    paths += [str(target.parent.parent) for target in _symlink_targets(Path(sys.executable))]
    if site.ENABLE_USER_SITE:
        paths.append(site.getusersitepackages())
    paths += [location for location in os.environ.get("PYTHONPATH", "").split(os.pathsep) if location]
    paths += editable_directories()
    return paths


def python_directories() -> tuple[str, ...]:
    """Return the directories that tasks import from. A directory that contains the owner's home is left out."""
    paths = dict.fromkeys(Path(location).absolute() for location in python_paths())
    return tuple(str(path) for path in paths if path.is_dir() and not contains_user_home(path))


def _symlink_targets(link: Path) -> list[Path]:
    targets: list[Path] = []
    while link.is_symlink() and len(targets) < 20:  # symlinks can form a loop
        link = link.parent / os.readlink(link)  # noqa: PTH115
        targets.append(Path(os.path.normpath(link)))
    return targets


def editable_directories() -> list[str]:
    """Return the source directories of editable installs (PEP 610)."""
    directories = []
    for distribution in distributions():
        metadata = json.loads(distribution.read_text("direct_url.json") or "{}")
        if metadata.get("dir_info", {}).get("editable"):
            directories.append(unquote(urlparse(metadata["url"]).path))
    return directories


def sandbox_uid(home: Path) -> int:
    """Return the ID of the user ``computemesh`` if it exists, otherwise an unused ID derived from `home`."""
    import pwd

    try:
        return pwd.getpwnam(USER_NAME).pw_uid
    except KeyError:
        return select_free_uid(str(home))


def select_free_uid(seed: str, taken: Collection[int] = ()) -> int:
    """Return an ID that no account has and that is not in `taken`, derived from `seed`.

    Raises
    ------
    OSError
        If all IDs in `DYNAMIC_UIDS` are in use.
    """
    import pwd

    used = {*taken, *(entry.pw_uid for entry in pwd.getpwall())}
    free = [number for number in DYNAMIC_UIDS if number not in used]
    if not free:
        raise OSError(f"All user IDs from {DYNAMIC_UIDS[0]} to {DYNAMIC_UIDS[-1]} are in use.")
    return free[zlib.crc32(seed.encode()) % len(free)]


def work_directory(home: Path, user: int | None, layer: Layer) -> Path:
    """Return ``home/work``, or a directory in /var/tmp if that path would be inaccessible or too long."""
    default = home / "work"
    if layer is Layer.OFF or layer is Layer.BUBBLEWRAP or (user is None and len(str(default)) <= MAX_WORK_PATH_LENGTH):
        return default
    checksum = base64.b32encode(zlib.crc32(str(home).encode()).to_bytes(4, "big")).decode().strip("=").lower()
    return Path("/var/tmp", f"computemesh-{os.geteuid()}-{checksum}")  # noqa: S108 - `prepare` checks the owner

"""The house that guests live in: what of this machine a worker and its tasks can see, in the best way that works here.

*bubblewrap*: file systems, processes and IPC of its own; what is not bound into it does not exist. *landlock*: the
same files, refused by the kernel instead of absent. *seccomp*: limits and no dangerous system calls, but every file
that the user can read. All have no_new_privs and limits; an agent that is root has its worker become another user.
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
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from importlib.metadata import distributions
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlparse

from computemesh.sandbox import scratch
from computemesh.sandbox.confinement import Confinement
from computemesh.sandbox.paths import contains_user_home
from computemesh.sandbox.scratch import FOLDERS

ETC = tuple(
    f"/etc/{name}"
    for name in (
        "alternatives",
        "bash.bashrc",
        "ca-certificates",
        "crypto-policies",
        "debian_version",
        "environment.d",
        "fonts",
        "gai.conf",
        "group",
        "host.conf",
        "hostname",
        "hosts",
        "inputrc",
        "ImageMagick-6",
        "java",
        "ld.so.cache",
        "ld.so.conf",
        "ld.so.conf.d",
        "locale.alias",
        "locale.conf",
        "localtime",
        "magic",
        "mime.types",
        "nsswitch.conf",
        "OpenCL",
        "openmpi",
        "os-release",
        "passwd",
        "pki/ca-trust",
        "pki/tls/certs",
        "profile",
        "protocols",
        "python3",
        "python3.11",
        "R",
        "resolv.conf",
        "services",
        "ssl/certs",
        "ssl/openssl.cnf",
        "terminfo",
        "timezone",
        "vulkan",
        "xdg",
    )
)
"""Of /etc what programs need; keys and passwords lie beside it, and an agent that is root can read them."""
SYSTEM = (
    "/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/opt", "/sys", "/nix/store", *ETC,
    "/var/cache/fontconfig", "/run/systemd/resolve", "/run/opengl-driver",
)  # fmt: skip
DEVICES = ("/dev/nvidia*", "/dev/dri", "/dev/kfd")
PLAIN_DEVICES = (
    "/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty", "/dev/ptmx", "/dev/pts",
)  # fmt: skip
KEPT = {
    "PATH", "LANG", "LANGUAGE", "TZ", "LD_LIBRARY_PATH", "VIRTUAL_ENV", "SSL_CERT_FILE", "SSL_CERT_DIR", "CI",
    "PYTHONPATH", "PYTHONHASHSEED", "PYTHONDONTWRITEBYTECODE", "PYTHONWARNINGS", "PYTHONNOUSERSITE",
}  # fmt: skip
KEPT_PREFIXES = ("LC_", "DASK_", "CUDA", "NVIDIA_", "ROCR_", "HIP_", "OMP_", "OPENBLAS_", "MKL_", "NUMEXPR_")
"""Of the owner's environment tasks see these; the rest may hold keys, tokens and the way to a desktop."""
LONGEST = 50
"""Characters of a folder in which notebooks can have their sockets, whose paths are short."""
USERS = range(61184, 65519)
"""Numbers that no package and no person gets (systemd's for dynamic users)."""


class Layer(StrEnum):
    """How guests are held, the strongest first."""

    BUBBLEWRAP = "bubblewrap"
    LANDLOCK = "landlock"
    SECCOMP = "seccomp"
    OFF = "off"


@dataclass(frozen=True, slots=True)
class Limits:
    """Caps on all guests together; `disk` and `memory` in bytes."""

    disk: int
    memory: int
    open_files: int
    processes: int


@dataclass(frozen=True, slots=True)
class Sandbox:
    """One way to hold guests. `reason` says why not a better one; empty for the best."""

    layer: Layer
    work: Path
    """Folder of worker and tasks on this machine."""
    limits: Limits
    user: int | None = None
    """Whom the worker becomes; None: it stays the agent's user."""
    root: bool = False
    """The agent is root."""
    readable: tuple[str, ...] = ()
    """Beside the system's: Python's own folders, and what the configuration adds."""
    writable: tuple[str, ...] = ()
    bwrap: str = ""
    filtered: bool = True
    """There is a library to filter system calls with."""
    travelling: str = ""
    """Folder of capsules that travel, where root's service has them and not `work`."""
    reason: str = field(default="", compare=False)
    system: tuple[str, ...] = SYSTEM
    """Readable paths of the operating system."""
    listable: tuple[str, ...] = ()
    """Directories that are only partly readable. Python must list them to import from them."""
    detached: bool = False
    """Whether the sandbox outlives the process that started it."""

    def __str__(self) -> str:
        who = f" as user {self.user}" if self.user is not None else ""
        return f"{self.layer}{who}{f' ({self.reason})' if self.reason else ''}"

    @property
    def tasks(self) -> str:
        """Where capsules have their folders, as seen from inside."""
        return "/scratch" if self.layer is Layer.BUBBLEWRAP else str(self.work / "tasks")

    @property
    def confinement(self) -> Confinement:
        """What worker and capsules give up themselves."""
        inside = self.layer is Layer.BUBBLEWRAP
        shared = ("/tmp",) if inside else (str(self.work / "tmp"),)  # noqa: S108 - the guests' own
        return Confinement(
            user=self.user,
            seccomp=self.filtered,
            landlock=self.layer is Layer.LANDLOCK,
            readable=(*self.system, *self.readable),
            listable=self.listable,
            writable=(*shared, "/dev/shm", str(self.work / "home"), *self.writable),  # noqa: S108
            usable=("/proc", *PLAIN_DEVICES, *devices()),
            worker_only=(str(self.work / "worker"),),
            tasks=self.tasks,
            travelling=self.travelling,
            open_files=self.limits.open_files,
            processes=self.limits.processes,
            largest_file=self.limits.disk,
        )

    @property
    def local_directory(self) -> str:
        """The Dask worker's folder."""
        return str(self.work / "worker")

    def command(self, words: Iterable[str]) -> list[str]:
        """Return the command that runs `words` inside."""
        if self.layer is not Layer.BUBBLEWRAP:
            return list(words)
        return [*_bubblewrap(self), "--", *words]

    def environment(self, surrounding: Mapping[str, str]) -> dict[str, str]:
        """Return what of the agent's environment guests get."""
        if self.layer is Layer.OFF:
            return dict(surrounding)
        kept = {name: value for name, value in surrounding.items() if name in KEPT or name.startswith(KEPT_PREFIXES)}
        temporary = "/tmp" if self.layer is Layer.BUBBLEWRAP else str(self.work / "tmp")  # noqa: S108
        return {
            **kept,
            "HOME": str(self.work / "home"),
            "TMPDIR": temporary,
            "USER": "guest",
            "LOGNAME": "guest",
            "DASK_INTERNAL_INHERIT_CONFIG": _configuration(),
        }

    def prepare(self) -> None:
        """Make the guests' folders anew, empty, and theirs.

        Raises:
            OSError: they cannot be made here.
        """
        if self.layer is Layer.OFF:
            return
        self.sweep()
        self.work.mkdir(mode=0o700, parents=True, exist_ok=True)
        about = self.work.lstat()
        if not stat.S_ISDIR(about.st_mode) or about.st_uid != os.geteuid():
            raise OSError(f"{self.work} belongs to somebody else: remove it")
        # Ours, so that guests cannot put anything else in the place of their folders; theirs to pass through.
        self.work.chmod(0o700 if self.user is None else 0o711)
        for name in FOLDERS:
            folder = self.work / name
            folder.mkdir(mode=0o700)
            if self.user is not None:
                os.chown(folder, self.user, self.user)
        if self.user is not None:
            # Guests make folders there, and only root moves those that it has made itself.
            os.chown(self.work / "tasks", os.geteuid(), self.user)
            (self.work / "tasks").chmod(0o1770)
        # It is /tmp inside, and as elsewhere everybody's there; nobody outside gets this far.
        (self.work / "tmp").chmod(0o1777)

    def sweep(self) -> None:
        """Remove what guests have left on the disk."""
        scratch.remove(self.work)


def _bubblewrap(house: Sandbox) -> list[str]:
    command = [house.bwrap, "--unshare-pid", "--unshare-ipc", "--unshare-cgroup-try"]
    if not house.detached:
        command += ["--die-with-parent"]
    elif house.filtered:
        # The kernel then kills all descendants when the program exits. Without the filter the program could leave
        # its process group, so bubblewrap's init process is needed as the target for SIGKILL.
        command += ["--as-pid-1"]
    if house.root:
        # It needs to become another user, and keeps no other right of root's.
        command += ["--cap-drop", "ALL", "--cap-add", "CAP_SETUID", "--cap-add", "CAP_SETGID"]
    else:
        command += ["--unshare-user"]
    made: set[str] = set()
    for place in house.system:
        command += _parents(place, made)
        if os.path.islink(place):  # noqa: PTH114
            command += ["--symlink", os.readlink(place), place]  # noqa: PTH115
        else:
            command += ["--ro-bind-try", place, place]
    command += ["--proc", "/proc", "--dev", "/dev"]
    for device in devices():
        command += ["--dev-bind-try", device, device]
    shared = max(64 << 20, house.limits.memory // 2)
    command += ["--perms", "1777", "--size", str(shared), "--tmpfs", "/dev/shm"]  # noqa: S108
    command += ["--bind", str(house.work / "tmp"), "/tmp"]  # noqa: S108
    for place in house.readable:
        command += _parents(place, made)
        command += ["--ro-bind-try", place, place]
    for place in (*house.writable, *([house.travelling] if house.travelling else [])):
        command += _parents(place, made)
        command += ["--bind-try", place, place]
    command += _parents(str(house.work / "home"), made)
    for name in ("home", "worker"):
        command += ["--bind", str(house.work / name), str(house.work / name)]
    command += ["--bind", str(house.work / "tasks"), "/scratch", "--chdir", "/"]
    # No limit covers these two tmpfs mounts, and in a user namespace tasks own them.
    command += ["--remount-ro", "/dev", "--remount-ro", "/"]
    return command


def _parents(place: str, made: set[str]) -> list[str]:
    """Return what makes the folders above `place` such that the guests' user may pass through them."""
    words: list[str] = []
    for parent in reversed(Path(place).parents[:-1]):
        if str(parent) not in made:
            made.add(str(parent))
            words += ["--perms", "0755", "--dir", str(parent)]
    return words


def devices() -> tuple[str, ...]:
    """Return the devices of this machine's GPUs."""
    return tuple(sorted(found for pattern in DEVICES for found in glob.glob(pattern)))  # noqa: PTH207


def _configuration() -> str:
    """Return what the owner configured of Dask's worker and of us; the files themselves cannot be read inside."""
    import dask.config

    said: dict[str, Any] = {
        name: dask.config.config[name] for name in ("distributed", "computemesh") if name in dask.config.config
    }
    return str(dask.config.serialize(said))


# ---------------------------------------------------------------- what Python needs


def python_paths() -> list[str]:
    """Return the paths of this Python, its installed packages and ``PYTHONPATH``."""
    wanted = [sys.prefix, sys.base_prefix, os.path.realpath(sys.base_prefix), *site.getsitepackages()]
    wanted += [str(hop.parent.parent) for hop in _hops(Path(sys.executable))]
    if site.ENABLE_USER_SITE:
        wanted.append(site.getusersitepackages())
    wanted += [place for place in os.environ.get("PYTHONPATH", "").split(os.pathsep) if place]
    wanted += editable()
    return wanted


def python_places() -> tuple[str, ...]:
    """Return the directories that tasks import from. A directory that contains the owner's home is left out."""
    paths = dict.fromkeys(Path(place).absolute() for place in python_paths())
    return tuple(str(path) for path in paths if path.is_dir() and not contains_user_home(path))


def _hops(link: Path) -> list[Path]:
    hops: list[Path] = []
    while link.is_symlink() and len(hops) < 20:
        link = link.parent / os.readlink(link)  # noqa: PTH115
        hops.append(Path(os.path.normpath(link)))
    return hops


def editable() -> list[str]:
    """Return the source folders of packages that are installed from where they are written (PEP 610)."""
    folders = []
    for each in distributions():
        text = each.read_text("direct_url.json")
        if text:
            about = json.loads(text)
            if about.get("dir_info", {}).get("editable"):
                folders.append(unquote(urlparse(about["url"]).path))
    return folders


# ---------------------------------------------------------------- who and where


def guest_user(home: Path) -> int:
    """Return whom the worker of a root's agent becomes: the user ``computemesh``, else a number nobody has."""
    import pwd

    try:
        return pwd.getpwnam("computemesh").pw_uid
    except KeyError:
        taken = {entry.pw_uid for entry in pwd.getpwall()}
        free = [number for number in USERS if number not in taken]
        return free[zlib.crc32(str(home).encode()) % len(free)]


def work_folder(home: Path, user: int | None, layer: Layer) -> Path:
    """Return where guests work: in the agent's home, or beside it where they could not reach that."""
    inside = home / "work"
    if layer is Layer.OFF or layer is Layer.BUBBLEWRAP or (user is None and len(str(inside)) <= LONGEST):
        return inside
    token = base64.b32encode(zlib.crc32(str(home).encode()).to_bytes(4, "big")).decode().strip("=").lower()
    return Path("/var/tmp", f"computemesh-{os.geteuid()}-{token}")  # noqa: S108 - checked to be ours

"""The house of a movable capsule: mounts of its own, in which there is no more than the machine's other guests see.

Every node builds it alike, so that a process finds after its move what it had before: the system's folders and Python's
read-only, /proc, /dev and /dev/shm of its own, and `TASK`, its folder, which travels with it.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from computemesh.node_agent.executors.process.channel import HOME_DIR, TMP_DIR, create_channel_files
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.helper.settings import agent_tasks_directory
from computemesh.node_agent.platforms.linux import namespaces
from computemesh.node_agent.platforms.processes import KILL
from computemesh.sandbox.layers import ETC, SYSTEM, Sandbox, editable_directories, gpu_devices

TASK_MOUNT = "/task"
"""The capsule's folder as seen from inside."""
WORKER_MOUNT = "/worker"
"""The Dask worker's folder, with what users uploaded, as seen from inside."""
VENV_MOUNT = "/environment"
"""Python's environment as seen from inside: each owner has it elsewhere, and tasks move between them."""
USR_SYMLINKS = ("/lib", "/lib32", "/lib64", "/libx32", "/bin", "/sbin")
DEVICES = (("null", 3), ("zero", 5), ("full", 7), ("random", 8), ("urandom", 9))
"""Names and minor numbers of the kernel's memory devices."""
DEVICE_SYMLINKS = (
    ("fd", "/proc/self/fd"),
    *((name, f"/proc/self/fd/{n}") for n, name in enumerate(("stdin", "stdout", "stderr"))),
)


@cache
def can_relocate_venv() -> bool:
    """Return whether this Python has an environment that can be shown elsewhere than it is.

    Not one within a source tree, which is shown too: CRIU makes one of two mounts that have files in common writable.
    """
    return sys.prefix != sys.base_prefix and not any(
        _is_within(sys.prefix, source) for source in editable_directories()
    )


def to_container_path(path: str) -> str:
    """Return where a capsule sees what is at `place`, if that is in this Python's own environment."""
    relocated = _is_within(path, sys.prefix) and can_relocate_venv()
    return VENV_MOUNT + path.removeprefix(sys.prefix) if relocated else path


def _is_within(path: str, directory: str) -> bool:
    return path == directory or path.startswith(f"{directory}/")


INIT_COMMAND = (sys.executable, "-m", "computemesh.node_agent.migration.container.init", TASK_MOUNT)
"""The program in a capsule."""
SYSTEM_BINDS = [path for path in SYSTEM if path not in ETC and not path.startswith(("/run/", "/var/"))]
"""What every capsule sees of its machine's folders; of /etc it has a copy."""
DEFAULT_TASK_UID = 65519
"""Who capsules are: the number of a user that no package and no person gets."""
PATH_VARIABLES = ("PATH", "PYTHONPATH", "VIRTUAL_ENV", "LD_LIBRARY_PATH")
NETWORK_FILES = ("resolv.conf", "hosts")
"""Of /etc what is another on another network."""


@dataclass(frozen=True, slots=True)
class Bind:
    """One folder or file of the machine, and where a capsule sees it."""

    source: str
    target: str
    writable: bool = False


@dataclass(frozen=True, slots=True)
class ContainerConfig:
    """What the mover is told of the capsules that it starts. Sizes in bytes."""

    runtime_directory: str
    """A folder of the agent's, over which the mover has mounts of its own."""
    tasks_directory: str
    """Where each capsule has its folder."""
    uid: int
    """Who capsules are."""
    worker_gid: int
    """Who their worker is."""
    binds: tuple[Bind, ...]
    symlinks: tuple[tuple[str, str], ...]
    """Names in the root folder that lead elsewhere, and where to."""
    environment: dict[str, str]
    command: tuple[str, ...]
    shm_size: int
    """Of /dev/shm."""
    max_image_size: int
    """What images of processes may take of the memory."""
    max_open_files: int
    max_processes: int
    disk_limit: int
    seccomp: bool = True
    """System calls are taken away, as from other guests."""
    dedicated: bool = False
    lower_priority: bool = True


def configure_container(
    sandbox: Sandbox,
    runtime_directory: Path,
    uid: int,
    agent_environment: Mapping[str, str],
    dedicated: bool,
    command: tuple[str, ...],
    lower_priority: bool = True,
) -> ContainerConfig:
    """Return the house for the capsules of a worker that lives in `sandbox`."""
    limits = sandbox.limits
    return ContainerConfig(
        runtime_directory=str(runtime_directory),
        tasks_directory=str(sandbox.work / "tasks") if sandbox.root else agent_tasks_directory(str(runtime_directory)),
        uid=uid,
        worker_gid=os.geteuid() if sandbox.user is None else sandbox.user,
        binds=list_sandbox_binds(sandbox),
        symlinks=list_system_symlinks(),
        environment=_build_environment(sandbox, agent_environment),
        command=(to_container_path(command[0]), *command[1:]),
        shm_size=max(64 << 20, limits.memory // 2),
        max_image_size=limits.memory + (256 << 20),
        max_open_files=limits.open_files,
        max_processes=limits.processes,
        disk_limit=limits.disk,
        seccomp=sandbox.seccomp,
        dedicated=dedicated,
        lower_priority=lower_priority,
    )


def _build_environment(sandbox: Sandbox, agent_environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a capsule's program."""
    variables = sandbox.environment(agent_environment)
    paths = {
        name: os.pathsep.join(map(to_container_path, variables[name].split(os.pathsep)))
        for name in PATH_VARIABLES
        if name in variables
    }
    return {**variables, **paths, "HOME": f"{TASK_MOUNT}/home", "TMPDIR": f"{TASK_MOUNT}/tmp"}  # noqa: S108


def get_worker_tasks_path(container: ContainerConfig | None, sandbox: Sandbox) -> str:
    """Return the folder in which a worker in `sandbox` sees the capsules of `house`; empty where there is none."""
    if container is None:
        return ""
    return sandbox.tasks if sandbox.root else container.tasks_directory


def list_sandbox_binds(sandbox: Sandbox) -> tuple[Bind, ...]:
    """Return what of this machine a capsule sees, parents first."""
    system = [path for path in sandbox.system if any(_is_within(path, top) for top in SYSTEM_BINDS)]
    readable = [path for path in (*system, *sandbox.readable) if to_container_path(path) == path]
    venv = (Bind(sys.prefix, VENV_MOUNT),) if to_container_path(sys.prefix) == VENV_MOUNT else ()
    writable_by_path = dict.fromkeys(readable, False) | dict.fromkeys(sandbox.writable, True)
    return (*select_binds(writable_by_path), *venv, Bind(sandbox.local_directory, WORKER_MOUNT))


def select_binds(writable_by_path: Mapping[str, bool]) -> tuple[Bind, ...]:
    """Return what shows those `wanted` places that are there, parents first; their values: writable."""
    binds: dict[str, Bind] = {}
    for source in sorted(writable_by_path):
        path = Path(source)
        if path.exists() and not path.is_symlink() and not _is_covered(source, writable_by_path[source], binds):
            binds[source] = Bind(source, source, writable_by_path[source])
    return tuple(binds.values())


def _is_covered(path: str, writable: bool, binds: Mapping[str, Bind]) -> bool:
    """Return whether `place` is seen as it should be as a part of a folder in `found`.

    CRIU makes a mount within another of the same disk writable, whatever it was.
    """
    device = Path(path).stat().st_dev
    parents = [binds[str(parent)] for parent in Path(path).parents if str(parent) in binds]
    return bool(parents) and parents[0].writable == writable and Path(parents[0].source).stat().st_dev == device


def list_system_symlinks() -> tuple[tuple[str, str], ...]:
    """Return what in the machine's root folder leads into /usr."""
    return tuple((path, str(Path(path).readlink())) for path in USR_SYMLINKS if Path(path).is_symlink())


def kill_orphans(tasks: Path) -> None:
    """End capsules of an agent that was killed together with its mover: those that still see a folder in `tasks`."""
    task_stats = [directory.lstat() for directory in tasks.glob("m-*")]
    for process in Path("/proc").iterdir() if task_stats else ():
        if process.name.isdigit():
            with suppress(OSError):
                mounted = Path(f"{process}/root{TASK_MOUNT}").stat()
                if any(os.path.samestat(mounted, directory) for directory in task_stats):
                    os.kill(int(process.name), KILL)


# ---------------------------------------------------------------- the mover's part


def build_root(container: ContainerConfig) -> None:
    """Leave the machine's mounts, and lay the ground for all capsules in memory that is gone with this process."""
    namespaces.unshare(namespaces.CLONE_NEWNS)
    # What is mounted on the machine later is seen here too, and nothing of ours there.
    namespaces.mount("", "/", flags=namespaces.MS_REC | namespaces.MS_SLAVE)
    runtime_directory = Path(container.runtime_directory)
    runtime_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    options = f"mode=700,size={container.max_image_size}"
    try:
        # Large pages: a process is saved into them in half the time.
        namespaces.mount(
            "tmpfs", container.runtime_directory, "tmpfs", namespaces.MS_NOSUID, f"{options},huge=within_size"
        )
    except OSError:  # this kernel has none for files
        namespaces.mount("tmpfs", container.runtime_directory, "tmpfs", namespaces.MS_NOSUID, options)
    if Path("/run").stat().st_dev == Path("/").stat().st_dev:
        # CRIU keeps what it has found out of the kernel there, if it is gone when the machine starts anew.
        namespaces.mount("tmpfs", "/run", "tmpfs", namespaces.MS_NOSUID | namespaces.MS_NODEV, "mode=755,size=1m")
    root = runtime_directory / "root"
    for name in ("proc", "dev", "etc", "var/tmp", TASK_MOUNT[1:]):
        (root / name).mkdir(parents=True)
    for bind in container.binds:
        _create_mount_point(Path(f"{root}{bind.target}"), Path(bind.source).is_dir())
    for name, target in (("/tmp", f"{TASK_MOUNT}/tmp"[1:]), ("/run", f"{TASK_MOUNT}/tmp"[1:]), *container.symlinks):  # noqa: S108
        link = Path(f"{root}{name}")
        if not link.exists():  # something of the machine's may be shared from below it
            link.symlink_to(target)
    _copy_etc(root)
    _create_devices(runtime_directory / "dev")
    (runtime_directory / "images").mkdir(mode=0o700)
    namespaces.mount(str(root), str(root), flags=namespaces.MS_BIND)


def _create_mount_point(mount_point: Path, is_directory: bool) -> None:
    """Make what a mount needs to be laid over."""
    if is_directory:
        mount_point.mkdir(parents=True, exist_ok=True)
    else:
        mount_point.parent.mkdir(parents=True, exist_ok=True)
        mount_point.touch()


def _copy_etc(root: Path) -> None:
    for path in ETC:
        source, target = Path(path), Path(f"{root}{path}")
        with suppress(OSError, shutil.Error):
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                shutil.copytree(source, target, symlinks=True)
            elif source.exists() and source.stat().st_mode & stat.S_IROTH:
                shutil.copy(source, target)


def refresh_network(container: ContainerConfig) -> None:
    """Let capsules know by which servers and names this machine finds others now."""
    for name in NETWORK_FILES:
        with suppress(OSError):
            contents = Path("/etc", name).read_bytes()
            copy = Path(container.runtime_directory, "root", "etc", name)
            if copy.read_bytes() != contents:
                copy.write_bytes(contents)


def _create_devices(directory: Path) -> None:
    (directory / "shm").mkdir(parents=True)
    umask = os.umask(0)
    try:
        for name, minor in DEVICES:
            os.mknod(directory / name, 0o666 | stat.S_IFCHR, os.makedev(1, minor))
    finally:
        os.umask(umask)
    for device in gpu_devices():
        _copy_device(Path(device), directory / Path(device).name)
    for name, target in DEVICE_SYMLINKS:
        (directory / name).symlink_to(target)


def _copy_device(device: Path, copy: Path) -> None:
    """Let tasks use a GPU: they stay on its machine as long as they do."""
    status = device.stat()
    if device.is_dir():
        copy.mkdir()
        for entry in device.iterdir():
            _copy_device(entry, copy / entry.name)
    elif stat.S_ISCHR(status.st_mode):
        os.mknod(copy, status.st_mode, status.st_rdev)
        os.chown(copy, status.st_uid, status.st_gid)


# ---------------------------------------------------------------- one capsule's part


def enter(container: ContainerConfig, directory: str) -> None:
    """Move this process, the first of its namespaces, into a house whose `TASK` is `folder`."""
    root = f"{container.runtime_directory}/root"
    namespaces.mount("", "/", flags=namespaces.MS_REC | namespaces.MS_PRIVATE)
    private_binds = (Bind(f"{container.runtime_directory}/dev", "/dev"), Bind(directory, TASK_MOUNT, writable=True))
    for bind in (*container.binds, *private_binds):
        mount_point = f"{root}{bind.target}"
        namespaces.mount(bind.source, mount_point, flags=namespaces.MS_BIND)
        namespaces.mount("", mount_point, flags=_get_mount_flags(bind) | namespaces.MS_BIND | namespaces.MS_REMOUNT)
    flags = namespaces.MS_NOSUID | namespaces.MS_NODEV
    namespaces.mount("proc", f"{root}/proc", "proc", flags | namespaces.MS_NOEXEC)
    # Read-only for this mount alone: much of the machine can be set through it, and root needs no capability for that.
    namespaces.mount(
        "",
        f"{root}/proc",
        flags=flags | namespaces.MS_NOEXEC | namespaces.MS_RDONLY | namespaces.MS_BIND | namespaces.MS_REMOUNT,
    )
    namespaces.mount("tmpfs", f"{root}/dev/shm", "tmpfs", flags, f"mode=1777,size={container.shm_size}")  # noqa: S108
    namespaces.mount("", root, flags=flags | namespaces.MS_RDONLY | namespaces.MS_BIND | namespaces.MS_REMOUNT)
    namespaces.pivot_root(root)


def _get_mount_flags(bind: Bind) -> int:
    devices = 0 if bind.target == "/dev" else namespaces.MS_NODEV
    return namespaces.MS_NOSUID | devices | (0 if bind.writable else namespaces.MS_RDONLY)


def list_external_mounts(container: ContainerConfig, directory: str) -> dict[str, str]:
    """Return what of a capsule's mounts is not CRIU's to save: where it is seen, and what is to be there here."""
    return {
        **{bind.target: bind.source for bind in container.binds},
        "/dev": f"{container.runtime_directory}/dev",
        TASK_MOUNT: directory,
    }


# The folder through which a movable capsule and its worker speak (`capsule_files`), made so that it can travel.  Each
# writes what is its own there, and neither can put anything else in the place of a file that the other opens.


PROCESS_NAME_PATTERN = re.compile(r"m-[0-9a-f]{8}")
LOG_FILE = "log"
"""What the process itself writes, beneath Python."""


def validate_name(name: str) -> None:
    """Let no other name than a capsule's pass: paths are made of it.

    Raises:
        MigrationError: it is none.
    """
    if not PROCESS_NAME_PATTERN.fullmatch(name):
        raise MigrationError(f"{name!r} is no capsule's name")


def create_task_directory(container: ContainerConfig, name: str) -> Path:
    """Make the folder of a new capsule.

    Raises:
        OSError: it cannot be made, or is there.
    """
    directory = Path(container.tasks_directory, name)
    directory.mkdir(mode=0o700)
    create_channel_files(directory)
    (directory / LOG_FILE).touch(mode=0o600)
    set_ownership(container, directory)
    return directory


def set_ownership(container: ContainerConfig, directory: Path) -> None:
    """Give the capsule what is its alone, and the folder itself to neither it nor its worker."""
    for name in (HOME_DIR, TMP_DIR):
        # By descriptors: whatever is renamed meanwhile, nothing outside of the folder changes its owner.
        for _, subdirectories, files, dir_fd in os.fwalk(directory / name):
            os.fchown(dir_fd, container.uid, container.uid)
            for entry in (*subdirectories, *files):
                os.chown(entry, container.uid, container.uid, dir_fd=dir_fd, follow_symlinks=False)
        (directory / name).chmod(0o700)
    os.chown(directory, 0, container.worker_gid)
    directory.chmod(0o751)

"""Configuration and file system of the container that a migratable task runs in.

The container exposes no more than the worker's sandbox. Its layout is the same on every node, so that paths stay valid
after a migration: read-only system and Python directories, private /proc, /dev and /dev/shm, and the task directory.

The helper is the root process that runs CRIU for an agent. *Images* are the files of a CRIU dump.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import stat
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from computemesh.models.workspace import is_inside
from computemesh.node_agent.executors.process.channel import HOME_DIR, TMP_DIR, create_channel_files
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.environment import (
    CREDENTIALS_DIRECTORY,
    RELOCATIONS_VARIABLE,
    RUNTIME_MOUNT,
    TaskEnvironment,
    relocate,
)
from computemesh.node_agent.migration.helper.settings import agent_tasks_directory
from computemesh.node_agent.platforms.linux import namespaces
from computemesh.node_agent.platforms.linux.namespaces import MS_BIND, MS_NODEV, MS_NOSUID, MS_RDONLY, MS_REMOUNT, mount
from computemesh.node_agent.platforms.processes import KILL
from computemesh.runtime.cluster import CREDENTIALS_VARIABLE
from computemesh.sandbox.layers import ETC, SYSTEM, Sandbox, gpu_devices
from computemesh.utils.errors import log_and_suppress

TASK_MOUNT = "/task"
"""The task directory, which migrates with the process."""
WORKER_MOUNT = "/worker"
"""The Dask worker's directory, which contains uploaded modules."""
USR_SYMLINKS = ("/lib", "/lib32", "/lib64", "/libx32", "/bin", "/sbin")
DEVICES = (("null", 3), ("zero", 5), ("full", 7), ("random", 8), ("urandom", 9))
"""Names and minor numbers of the kernel's memory devices, whose major number is 1."""
DEVICE_SYMLINKS = (
    ("fd", "/proc/self/fd"),
    *((name, f"/proc/self/fd/{n}") for n, name in enumerate(("stdin", "stdout", "stderr"))),
)
SYSTEM_BINDS = [path for path in SYSTEM if path not in ETC and not path.startswith(("/run/", "/var/"))]
"""Host directories that are mounted in the container. Files in /etc are copied instead."""
NETWORK_FILES = ("resolv.conf", "hosts")
PATH_VARIABLES = ("PATH", "PYTHONPATH", "VIRTUAL_ENV", "LD_LIBRARY_PATH")
INIT_ARGUMENTS = ("-m", "computemesh.node_agent.migration.container.init", TASK_MOUNT)
DEFAULT_TASK_UID = 65519
"""Selects the first range of user IDs in `derive_task_uid`."""
FIRST_DERIVED_UID, UID_RANGE_BYTES = 0x70000000, 3
"""No account or container gets an ID from here up to 0x7FFDFFFF (https://systemd.io/UIDS-GIDS)."""
CLUSTER_PATTERN = re.compile(r"[0-9A-Za-z][0-9A-Za-z._-]{0,127}")
PROCESS_NAME_PATTERN = re.compile(r"m-[0-9a-f]{8}")
LOG_FILE = "log"
"""Receives the output of file descriptors 1 and 2."""


def derive_task_uid(base: int, user: str) -> int:
    """Return the user ID for the migratable tasks of the mesh user `user`.

    A restored process keeps its ID, so the ID must be the same on all nodes, unlike that of the worker. Each `base`
    from `DEFAULT_TASK_UID` on has its own range, so an agent cannot name a user whose ID belongs to another account's
    agent.
    """
    offset = int.from_bytes(hashlib.sha256(user.encode()).digest()[:UID_RANGE_BYTES], "big")
    return FIRST_DERIVED_UID + ((base - DEFAULT_TASK_UID) << 8 * UID_RANGE_BYTES) + offset


@dataclass(frozen=True, slots=True)
class Bind:
    """A bind mount of the host path `source` at the container path `target`."""

    source: str
    target: str
    writable: bool = False


@dataclass(frozen=True, slots=True)
class ContainerConfig:
    """Settings for all containers of one worker. Sizes are in bytes."""

    cluster: str
    user: str
    """Name of the mesh user who owns the cluster."""
    runtime_directory: str
    """Mount point of the helper's private tmpfs, which holds the root file system and the CRIU images."""
    tasks_directory: str
    """Parent of the task directories."""
    uid: int
    """User and group ID of tasks. The helper replaces it if the agent is not root."""
    worker_gid: int
    binds: tuple[Bind, ...]
    symlinks: tuple[tuple[str, str], ...]
    """Path and target of each symlink in the root directory."""
    environment: dict[str, str]
    command: tuple[str, ...]
    shm_size: int
    max_image_size: int
    """Memory limit for all CRIU images together."""
    max_open_files: int
    max_processes: int
    disk_limit: int
    seccomp: bool = True
    dedicated: bool = False  # Whether the machine has no interactive owner to yield to.
    lower_priority: bool = True
    workspace: tuple[str, ...] = ()
    """The client's directories that the helper mounts."""
    cwd: str = ""  # The client's working directory.


def configure_container(
    sandbox: Sandbox,
    environment: TaskEnvironment,
    directory: Path,
    variables: Mapping[str, str],
    *,
    cluster: str,
    user: str,
    dedicated: bool,
    lower_priority: bool = True,
    arguments: tuple[str, ...] = INIT_ARGUMENTS,
) -> ContainerConfig:
    """Derive a container configuration from the worker's sandbox.

    Parameters
    ----------
    directory
        A private directory of the allocation. Tasks see its `runtime_files` at `RUNTIME_MOUNT`.
    variables
        The worker's environment variables.
    arguments
        Arguments of the Python interpreter.
    """
    limits = sandbox.limits
    return ContainerConfig(
        cluster=cluster,
        user=user,
        runtime_directory=str(directory / "container"),
        # `sandbox.root` means that the agent runs as root. `sandbox.work` is the host directory for the worker's files.
        tasks_directory=str(sandbox.work / "tasks") if sandbox.root else agent_tasks_directory(str(directory)),
        uid=derive_task_uid(DEFAULT_TASK_UID, user),
        worker_gid=os.geteuid() if sandbox.user is None else sandbox.user,
        binds=(
            *list_sandbox_binds(sandbox, environment.relocations),
            Bind(str(runtime_files(directory)), RUNTIME_MOUNT),
        ),
        symlinks=list_system_symlinks(),
        environment=_build_variables(variables, environment),
        command=(environment.python, *arguments),
        shm_size=max(64 << 20, limits.memory // 2),
        max_image_size=limits.memory + (256 << 20),  # With a margin for the images that do not hold memory pages.
        max_open_files=limits.open_files,
        max_processes=limits.processes,
        disk_limit=limits.disk,
        seccomp=sandbox.seccomp,
        dedicated=dedicated,
        lower_priority=lower_priority,
    )


def runtime_files(directory: Path) -> Path:
    """Create and return the source of `RUNTIME_MOUNT`. Only the private `directory` keeps other users out of it."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    files = directory / "runtime"
    files.mkdir(exist_ok=True)
    files.chmod(0o755)
    return files


def _build_variables(worker: Mapping[str, str], environment: TaskEnvironment) -> dict[str, str]:
    variables = dict(worker)
    for name in variables.keys() & PATH_VARIABLES:
        paths = variables[name].split(os.pathsep)
        variables[name] = os.pathsep.join(relocate(path, environment.relocations) for path in paths)
    if is_inside(environment.python, (RUNTIME_MOUNT,)):  # See `link_environment`.
        variables["PATH"] = os.pathsep.join((str(Path(environment.python).parent), variables.get("PATH", os.defpath)))
    return variables | {
        "HOME": f"{TASK_MOUNT}/{HOME_DIR}",
        "TMPDIR": f"{TASK_MOUNT}/{TMP_DIR}",
        CREDENTIALS_VARIABLE: f"{RUNTIME_MOUNT}/{CREDENTIALS_DIRECTORY}",
        RELOCATIONS_VARIABLE: json.dumps(dict(environment.relocations)),
    }


def list_sandbox_binds(sandbox: Sandbox, relocations: Mapping[str, str] | None = None) -> tuple[Bind, ...]:
    """Return the bind mounts that expose the same files as `sandbox`, parents first."""
    relocations = relocations or {}
    system = [path for path in sandbox.system if is_inside(path, SYSTEM_BINDS)]
    readable = [path for path in (*system, *sandbox.readable) if relocate(path, relocations) == path]
    writable_by_path = dict.fromkeys(readable, False) | dict.fromkeys(sandbox.writable, True)
    relocated = (Bind(source, target) for source, target in relocations.items())
    return (*select_binds(writable_by_path), *relocated, Bind(sandbox.local_directory, WORKER_MOUNT))


def select_binds(writable_by_path: Mapping[str, bool]) -> tuple[Bind, ...]:
    """Return bind mounts for the paths that exist and that no other mount covers, parents first."""
    binds: dict[str, Bind] = {}
    for source in sorted(writable_by_path):
        path = Path(source)
        if path.exists() and not path.is_symlink() and not _is_covered(source, writable_by_path[source], binds):
            binds[source] = Bind(source, source, writable_by_path[source])
    return tuple(binds.values())


def _is_covered(path: str, writable: bool, binds: Mapping[str, Bind]) -> bool:
    """Return whether a parent mount already exposes `path` with the same permissions.

    A redundant mount is unsafe, because CRIU restores a nested mount of the same device as writable.
    """
    device = Path(path).stat().st_dev
    parents = [binds[str(parent)] for parent in Path(path).parents if str(parent) in binds]
    return bool(parents) and parents[0].writable == writable and Path(parents[0].source).stat().st_dev == device


def list_system_symlinks() -> tuple[tuple[str, str], ...]:
    """Return the host's top-level symlinks, such as /bin, with their targets."""
    return tuple((path, str(Path(path).readlink())) for path in USR_SYMLINKS if Path(path).is_symlink())


def kill_orphans(tasks: Path) -> None:
    """Kill the processes that have a directory in `tasks` mounted, after their agent and helper have crashed."""
    task_stats = [directory.lstat() for directory in tasks.glob("m-*")]
    for process in Path("/proc").iterdir() if task_stats else ():
        if process.name.isdigit():
            with suppress(OSError):
                mounted = Path(f"{process}/root{TASK_MOUNT}").stat()
                if any(os.path.samestat(mounted, directory) for directory in task_stats):
                    os.kill(int(process.name), KILL)


def build_root(container: ContainerConfig) -> None:
    """Move the helper to a new mount namespace and build the containers' root file system in a tmpfs."""
    namespaces.unshare(namespaces.CLONE_NEWNS)
    # Mounts propagate from the host, but not to it.
    mount("", "/", flags=namespaces.MS_REC | namespaces.MS_SLAVE)
    runtime_directory = Path(container.runtime_directory)
    runtime_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    options = f"mode=700,size={container.max_image_size}"
    try:
        # Huge pages halve the time of a dump.
        mount("tmpfs", container.runtime_directory, "tmpfs", MS_NOSUID, f"{options},huge=within_size")
    except OSError:  # The kernel has no huge pages for tmpfs.
        mount("tmpfs", container.runtime_directory, "tmpfs", MS_NOSUID, options)
    if Path("/run").stat().st_dev == Path("/").stat().st_dev:
        # CRIU caches its kernel feature checks only if /run is a tmpfs.
        mount("tmpfs", "/run", "tmpfs", MS_NOSUID | MS_NODEV, "mode=755,size=1m")
    root = runtime_directory / "root"
    for name in ("proc", "dev", "etc", "var/tmp", TASK_MOUNT[1:]):
        (root / name).mkdir(parents=True)
    for bind in container.binds:
        mount_point = Path(f"{root}{bind.target}")
        mount_point.parent.mkdir(parents=True, exist_ok=True)
        if Path(bind.source).is_dir():
            mount_point.mkdir(exist_ok=True)
        else:
            mount_point.touch()
    for path in container.workspace:
        Path(f"{root}{path}").mkdir(parents=True, exist_ok=True)
    task_tmp = f"{TASK_MOUNT}/{TMP_DIR}".removeprefix("/")
    for name, target in (("/tmp", task_tmp), ("/run", task_tmp), *container.symlinks):  # noqa: S108
        link = Path(f"{root}{name}")
        if not link.exists():  # A bind mount may need a real directory here.
            link.symlink_to(target)
    _copy_etc(root)
    _add_account(root, container.uid)
    _create_devices(runtime_directory / "dev")
    (runtime_directory / "images").mkdir(mode=0o700)
    mount(str(root), str(root), flags=MS_BIND)  # pivot_root(2) requires a mount point.


def _copy_etc(root: Path) -> None:
    for path in ETC:
        source, target = Path(path), Path(f"{root}{path}")
        with log_and_suppress(OSError, shutil.Error):
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                shutil.copytree(source, target, symlinks=True)
            elif source.exists() and source.stat().st_mode & stat.S_IROTH:
                shutil.copy(source, target)


def _add_account(root: Path, uid: int) -> None:
    """Give tasks an entry in the copies of /etc/passwd and /etc/group, which many libraries look up."""
    entries = {"passwd": f"{uid}:{uid}::{TASK_MOUNT}/{HOME_DIR}:/bin/sh", "group": f"{uid}:"}
    for name, fields in entries.items():
        with (root / "etc" / name).open("a", encoding="utf-8") as file:
            file.write(f"computemesh:x:{fields}\n")


def refresh_network(container: ContainerConfig) -> None:
    """Update the containers' copy of the DNS settings, which change when the host switches networks."""
    for name in NETWORK_FILES:
        with log_and_suppress(OSError):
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
    status = device.stat()
    if device.is_dir():
        copy.mkdir()
        for entry in device.iterdir():
            _copy_device(entry, copy / entry.name)
    elif stat.S_ISCHR(status.st_mode):
        os.mknod(copy, status.st_mode, status.st_rdev)
        os.chown(copy, status.st_uid, status.st_gid)


def enter(container: ContainerConfig, directory: str) -> None:
    """Mount the container's file system, with `directory` at `TASK_MOUNT`, and make it this process's root."""
    root = f"{container.runtime_directory}/root"
    mount("", "/", flags=namespaces.MS_REC | namespaces.MS_PRIVATE)
    private_binds = (Bind(f"{container.runtime_directory}/dev", "/dev"), Bind(directory, TASK_MOUNT, writable=True))
    for bind in (*container.binds, *private_binds):
        mount_point = f"{root}{bind.target}"
        mount(bind.source, mount_point, flags=MS_BIND)
        flags = MS_NOSUID | (0 if bind.target == "/dev" else MS_NODEV) | (0 if bind.writable else MS_RDONLY)
        mount("", mount_point, flags=flags | MS_BIND | MS_REMOUNT)  # A bind mount takes flags only in a remount.
    flags = MS_NOSUID | MS_NODEV
    mount("proc", f"{root}/proc", "proc", flags | namespaces.MS_NOEXEC)
    # A writable /proc would let user ID 0 change kernel settings without any capability.
    mount("", f"{root}/proc", flags=flags | namespaces.MS_NOEXEC | MS_RDONLY | MS_BIND | MS_REMOUNT)
    mount("tmpfs", f"{root}/dev/shm", "tmpfs", flags, f"mode=1777,size={container.shm_size}")  # noqa: S108
    mount("", root, flags=flags | MS_RDONLY | MS_BIND | MS_REMOUNT)
    namespaces.pivot_root(root)


def list_external_mounts(container: ContainerConfig, directory: str) -> dict[str, str]:
    """Return the host path of each mount that CRIU must not dump, by container path."""
    binds = {bind.target: bind.source for bind in container.binds}
    return {**binds, "/dev": f"{container.runtime_directory}/dev", TASK_MOUNT: directory}


def validate_name(name: str) -> None:
    """Raise `MigrationError` unless `name` is a process name, and therefore safe to use in a path."""
    if not PROCESS_NAME_PATTERN.fullmatch(name):
        raise MigrationError(f"invalid process name {name!r}")


def validate_cluster(cluster: str) -> None:
    """Raise `MigrationError` unless `cluster` is safe to use in a path and in the derivation of a key."""
    if not CLUSTER_PATTERN.fullmatch(cluster):
        raise MigrationError(f"invalid cluster ID {cluster!r}")


def create_task_directory(container: ContainerConfig, name: str) -> Path:
    """Create the directory of a new process, with the files through which it communicates with the worker."""
    directory = Path(container.tasks_directory, name)
    directory.mkdir(mode=0o700)
    create_channel_files(directory)
    (directory / LOG_FILE).touch(mode=0o600)
    set_ownership(container, directory)
    return directory


def set_ownership(container: ContainerConfig, directory: Path) -> None:
    """Make the task the owner of its home and temporary directories.

    Root owns `directory` itself, so that neither the task nor the worker can replace a file that the other opens.
    """
    for name in (HOME_DIR, TMP_DIR):
        # With directory descriptors, a concurrent rename cannot redirect chown to other files.
        for _, subdirectories, files, dir_fd in os.fwalk(directory / name):
            os.fchown(dir_fd, container.uid, container.uid)
            for entry in (*subdirectories, *files):
                os.chown(entry, container.uid, container.uid, dir_fd=dir_fd, follow_symlinks=False)
        (directory / name).chmod(0o700)
    os.chown(directory, 0, container.worker_gid)
    directory.chmod(0o751)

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
from computemesh.node_agent.platforms.linux import namespaces as kernel
from computemesh.node_agent.platforms.processes import KILL
from computemesh.sandbox.layers import ETC, SYSTEM, Sandbox, editable_directories, gpu_devices

TASK = "/task"
"""The capsule's folder as seen from inside."""
WORKER = "/worker"
"""The Dask worker's folder, with what users uploaded, as seen from inside."""
ENVIRONMENT = "/environment"
"""Python's environment as seen from inside: each owner has it elsewhere, and tasks move between them."""
ROOT_FILES = ("/lib", "/lib32", "/lib64", "/libx32", "/bin", "/sbin")
DEVICES = (("null", 3), ("zero", 5), ("full", 7), ("random", 8), ("urandom", 9))
"""Names and minor numbers of the kernel's memory devices."""
STREAMS = (
    ("fd", "/proc/self/fd"),
    *((name, f"/proc/self/fd/{n}") for n, name in enumerate(("stdin", "stdout", "stderr"))),
)


@cache
def environment_apart() -> bool:
    """Return whether this Python has an environment that can be shown elsewhere than it is.

    Not one within a source tree, which is shown too: CRIU makes one of two mounts that have files in common writable.
    """
    return sys.prefix != sys.base_prefix and not any(_is_in(sys.prefix, source) for source in editable_directories())


def in_house(place: str) -> str:
    """Return where a capsule sees what is at `place`, if that is in this Python's own environment."""
    own = _is_in(place, sys.prefix) and environment_apart()
    return ENVIRONMENT + place.removeprefix(sys.prefix) if own else place


def _is_in(place: str, folder: str) -> bool:
    return place == folder or place.startswith(f"{folder}/")


CAPSULE = (sys.executable, "-m", "computemesh.node_agent.migration.container.init", TASK)
"""The program in a capsule."""
OWN_SYSTEM = [place for place in SYSTEM if place not in ETC and not place.startswith(("/run/", "/var/"))]
"""What every capsule sees of its machine's folders; of /etc it has a copy."""
NOBODYS = 65519
"""Who capsules are: the number of a user that no package and no person gets."""
PATHS = ("PATH", "PYTHONPATH", "VIRTUAL_ENV", "LD_LIBRARY_PATH")
CHANGING = ("resolv.conf", "hosts")
"""Of /etc what is another on another network."""


@dataclass(frozen=True, slots=True)
class Bind:
    """One folder or file of the machine, and where a capsule sees it."""

    source: str
    target: str
    writable: bool = False


@dataclass(frozen=True, slots=True)
class House:
    """What the mover is told of the capsules that it starts. Sizes in bytes."""

    place: str
    """A folder of the agent's, over which the mover has mounts of its own."""
    tasks: str
    """Where each capsule has its folder."""
    user: int
    """Who capsules are."""
    guests: int
    """Who their worker is."""
    binds: tuple[Bind, ...]
    links: tuple[tuple[str, str], ...]
    """Names in the root folder that lead elsewhere, and where to."""
    environment: dict[str, str]
    program: tuple[str, ...]
    shared: int
    """Of /dev/shm."""
    images: int
    """What images of processes may take of the memory."""
    open_files: int
    processes: int
    largest_file: int
    filtered: bool = True
    """System calls are taken away, as from other guests."""
    dedicated: bool = False
    lower_priority: bool = True


def house_of(
    sandbox: Sandbox,
    place: Path,
    user: int,
    surrounding: Mapping[str, str],
    dedicated: bool,
    program: tuple[str, ...],
    lower_priority: bool = True,
) -> House:
    """Return the house for the capsules of a worker that lives in `sandbox`."""
    limits = sandbox.limits
    return House(
        place=str(place),
        tasks=str(sandbox.work / "tasks") if sandbox.root else agent_tasks_directory(str(place)),
        user=user,
        guests=os.geteuid() if sandbox.user is None else sandbox.user,
        binds=binds_of(sandbox),
        links=links_of_system(),
        environment=environment_of(sandbox, surrounding),
        program=(in_house(program[0]), *program[1:]),
        shared=max(64 << 20, limits.memory // 2),
        images=limits.memory + (256 << 20),
        open_files=limits.open_files,
        processes=limits.processes,
        largest_file=limits.disk,
        filtered=sandbox.seccomp,
        dedicated=dedicated,
        lower_priority=lower_priority,
    )


def environment_of(sandbox: Sandbox, surrounding: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a capsule's program."""
    kept = sandbox.environment(surrounding)
    paths = {name: os.pathsep.join(map(in_house, kept[name].split(os.pathsep))) for name in PATHS if name in kept}
    return {**kept, **paths, "HOME": f"{TASK}/home", "TMPDIR": f"{TASK}/tmp"}  # noqa: S108


def seen_by_worker(house: House | None, sandbox: Sandbox) -> str:
    """Return the folder in which a worker in `sandbox` sees the capsules of `house`; empty where there is none."""
    if house is None:
        return ""
    return sandbox.tasks if sandbox.root else house.tasks


def binds_of(sandbox: Sandbox) -> tuple[Bind, ...]:
    """Return what of this machine a capsule sees, parents first."""
    system = [place for place in sandbox.system if any(_is_in(place, top) for top in OWN_SYSTEM)]
    readable = [place for place in (*system, *sandbox.readable) if in_house(place) == place]
    own = (Bind(sys.prefix, ENVIRONMENT),) if in_house(sys.prefix) == ENVIRONMENT else ()
    wanted = dict.fromkeys(readable, False) | dict.fromkeys(sandbox.writable, True)
    return (*binds_for(wanted), *own, Bind(sandbox.local_directory, WORKER))


def binds_for(wanted: Mapping[str, bool]) -> tuple[Bind, ...]:
    """Return what shows those `wanted` places that are there, parents first; their values: writable."""
    found: dict[str, Bind] = {}
    for place in sorted(wanted):
        path = Path(place)
        if path.exists() and not path.is_symlink() and not _seen(place, wanted[place], found):
            found[place] = Bind(place, place, wanted[place])
    return tuple(found.values())


def _seen(place: str, writable: bool, found: Mapping[str, Bind]) -> bool:
    """Return whether `place` is seen as it should be as a part of a folder in `found`.

    CRIU makes a mount within another of the same disk writable, whatever it was.
    """
    device = Path(place).stat().st_dev
    above = [found[str(parent)] for parent in Path(place).parents if str(parent) in found]
    return bool(above) and above[0].writable == writable and Path(above[0].source).stat().st_dev == device


def links_of_system() -> tuple[tuple[str, str], ...]:
    """Return what in the machine's root folder leads into /usr."""
    return tuple((place, str(Path(place).readlink())) for place in ROOT_FILES if Path(place).is_symlink())


def end_leftovers(tasks: Path) -> None:
    """End capsules of an agent that was killed together with its mover: those that still see a folder in `tasks`."""
    ours = [folder.lstat() for folder in tasks.glob("m-*")]
    for process in Path("/proc").iterdir() if ours else ():
        if process.name.isdigit():
            with suppress(OSError):
                seen = Path(f"{process}/root{TASK}").stat()
                if any(os.path.samestat(seen, folder) for folder in ours):
                    os.kill(int(process.name), KILL)


# ---------------------------------------------------------------- the mover's part


def build(house: House) -> None:
    """Leave the machine's mounts, and lay the ground for all capsules in memory that is gone with this process."""
    kernel.unshare(kernel.CLONE_NEWNS)
    # What is mounted on the machine later is seen here too, and nothing of ours there.
    kernel.mount("", "/", flags=kernel.MS_REC | kernel.MS_SLAVE)
    place = Path(house.place)
    place.mkdir(mode=0o700, parents=True, exist_ok=True)
    options = f"mode=700,size={house.images}"
    try:
        # Large pages: a process is saved into them in half the time.
        kernel.mount("tmpfs", house.place, "tmpfs", kernel.MS_NOSUID, f"{options},huge=within_size")
    except OSError:  # this kernel has none for files
        kernel.mount("tmpfs", house.place, "tmpfs", kernel.MS_NOSUID, options)
    if Path("/run").stat().st_dev == Path("/").stat().st_dev:
        # CRIU keeps what it has found out of the kernel there, if it is gone when the machine starts anew.
        kernel.mount("tmpfs", "/run", "tmpfs", kernel.MS_NOSUID | kernel.MS_NODEV, "mode=755,size=1m")
    root = place / "root"
    for name in ("proc", "dev", "etc", "var/tmp", TASK[1:]):
        (root / name).mkdir(parents=True)
    for bind in house.binds:
        _make_point(Path(f"{root}{bind.target}"), Path(bind.source).is_dir())
    for name, target in (("/tmp", f"{TASK}/tmp"[1:]), ("/run", f"{TASK}/tmp"[1:]), *house.links):  # noqa: S108
        link = Path(f"{root}{name}")
        if not link.exists():  # something of the machine's may be shared from below it
            link.symlink_to(target)
    _copy_etc(root)
    _make_devices(place / "dev")
    (place / "images").mkdir(mode=0o700)
    kernel.mount(str(root), str(root), flags=kernel.MS_BIND)


def _make_point(point: Path, folder: bool) -> None:
    """Make what a mount needs to be laid over."""
    if folder:
        point.mkdir(parents=True, exist_ok=True)
    else:
        point.parent.mkdir(parents=True, exist_ok=True)
        point.touch()


def _copy_etc(root: Path) -> None:
    for place in ETC:
        source, target = Path(place), Path(f"{root}{place}")
        with suppress(OSError, shutil.Error):
            target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir():
                shutil.copytree(source, target, symlinks=True)
            elif source.exists() and source.stat().st_mode & stat.S_IROTH:
                shutil.copy(source, target)


def refresh_network(house: House) -> None:
    """Let capsules know by which servers and names this machine finds others now."""
    for name in CHANGING:
        with suppress(OSError):
            now = Path("/etc", name).read_bytes()
            known = Path(house.place, "root", "etc", name)
            if known.read_bytes() != now:
                known.write_bytes(now)


def _make_devices(folder: Path) -> None:
    (folder / "shm").mkdir(parents=True)
    before = os.umask(0)
    try:
        for name, minor in DEVICES:
            os.mknod(folder / name, 0o666 | stat.S_IFCHR, os.makedev(1, minor))
    finally:
        os.umask(before)
    for device in gpu_devices():
        _copy_device(Path(device), folder / Path(device).name)
    for name, target in STREAMS:
        (folder / name).symlink_to(target)


def _copy_device(device: Path, copy: Path) -> None:
    """Let tasks use a GPU: they stay on its machine as long as they do."""
    about = device.stat()
    if device.is_dir():
        copy.mkdir()
        for each in device.iterdir():
            _copy_device(each, copy / each.name)
    elif stat.S_ISCHR(about.st_mode):
        os.mknod(copy, about.st_mode, about.st_rdev)
        os.chown(copy, about.st_uid, about.st_gid)


# ---------------------------------------------------------------- one capsule's part


def enter(house: House, folder: str) -> None:
    """Move this process, the first of its namespaces, into a house whose `TASK` is `folder`."""
    root = f"{house.place}/root"
    kernel.mount("", "/", flags=kernel.MS_REC | kernel.MS_PRIVATE)
    own = (Bind(f"{house.place}/dev", "/dev"), Bind(folder, TASK, writable=True))
    for bind in (*house.binds, *own):
        at = f"{root}{bind.target}"
        kernel.mount(bind.source, at, flags=kernel.MS_BIND)
        kernel.mount("", at, flags=_flags(bind) | kernel.MS_BIND | kernel.MS_REMOUNT)
    plain = kernel.MS_NOSUID | kernel.MS_NODEV
    kernel.mount("proc", f"{root}/proc", "proc", plain | kernel.MS_NOEXEC)
    # Read-only for this mount alone: much of the machine can be set through it, and root needs no capability for that.
    kernel.mount(
        "", f"{root}/proc", flags=plain | kernel.MS_NOEXEC | kernel.MS_RDONLY | kernel.MS_BIND | kernel.MS_REMOUNT
    )
    kernel.mount("tmpfs", f"{root}/dev/shm", "tmpfs", plain, f"mode=1777,size={house.shared}")  # noqa: S108
    kernel.mount("", root, flags=plain | kernel.MS_RDONLY | kernel.MS_BIND | kernel.MS_REMOUNT)
    kernel.pivot_root(root)


def _flags(bind: Bind) -> int:
    devices = 0 if bind.target == "/dev" else kernel.MS_NODEV
    return kernel.MS_NOSUID | devices | (0 if bind.writable else kernel.MS_RDONLY)


def externals(house: House, folder: str) -> dict[str, str]:
    """Return what of a capsule's mounts is not CRIU's to save: where it is seen, and what is to be there here."""
    return {**{bind.target: bind.source for bind in house.binds}, "/dev": f"{house.place}/dev", TASK: folder}


# The folder through which a movable capsule and its worker speak (`capsule_files`), made so that it can travel.  Each
# writes what is its own there, and neither can put anything else in the place of a file that the other opens.


NAME = re.compile(r"m-[0-9a-f]{8}")
LOG = "log"
"""What the process itself writes, beneath Python."""


def check(name: str) -> None:
    """Let no other name than a capsule's pass: paths are made of it.

    Raises:
        MigrationError: it is none.
    """
    if not NAME.fullmatch(name):
        raise MigrationError(f"{name!r} is no capsule's name")


def make(house: House, name: str) -> Path:
    """Make the folder of a new capsule.

    Raises:
        OSError: it cannot be made, or is there.
    """
    folder = Path(house.tasks, name)
    folder.mkdir(mode=0o700)
    create_channel_files(folder)
    (folder / LOG).touch(mode=0o600)
    give(house, folder)
    return folder


def give(house: House, folder: Path) -> None:
    """Give the capsule what is its alone, and the folder itself to neither it nor its worker."""
    for name in (HOME_DIR, TMP_DIR):
        # By descriptors: whatever is renamed meanwhile, nothing outside of the folder changes its owner.
        for _, folders, files, within in os.fwalk(folder / name):
            os.fchown(within, house.user, house.user)
            for each in (*folders, *files):
                os.chown(each, house.user, house.user, dir_fd=within, follow_symlinks=False)
        (folder / name).chmod(0o700)
    os.chown(folder, 0, house.guests)
    folder.chmod(0o751)

"""Control groups (cgroups) that limit tasks and give the owner's processes priority.

cgroup v2 needs root or a delegated cgroup, which ``mesh service install`` requests with ``Delegate=yes``. cgroup v1 is
the fallback. Without either, only `processes.lower_own_priority` applies.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from computemesh import config
from computemesh.node_agent.platforms.processes import KILL, LINUX, walk_tree
from computemesh.utils.errors import log_and_suppress

CGROUP_ROOT = Path("/sys/fs/cgroup")
PROC_CGROUP = Path("/proc/self/cgroup")
QUOTA_PERIOD_US = 50_000
"""Microseconds. Short enough that a throttled worker still responds to the scheduler promptly."""
MIN_QUOTA_US = 1000  # the kernel rejects less
DEDICATED_WEIGHT = 50
"""Weight on dedicated nodes (no interactive owner), relative to the default of 100. Other nodes use the minimum."""
CONTROLLERS = ("cpu", "cpuacct", "memory", "io", "pids")
"""Only ``cpu`` is required. ``cpuacct`` exists only in v1."""
REMOVE_TIMEOUT = 2.0
"""Seconds to wait for killed processes to leave a cgroup."""


@dataclass(frozen=True, slots=True)
class CgroupLimits:
    """The limits and priority of a cgroup."""

    dedicated: bool
    """Whether to use a reduced weight instead of idle priority."""
    quota: float | None
    """CPU limit in cores, or None for no limit."""
    memory: int
    """Soft limit in bytes, above which the kernel reclaims memory."""
    processes: int
    lower_priority: bool = True
    """Whether to lower the CPU and I/O weights. The limits apply either way."""


def lowers_priority() -> bool:
    """Return the setting ``computemesh.agent.lower-priority``."""
    return bool(config.get("agent.lower-priority"))


@dataclass(frozen=True, slots=True)
class PriorityMechanism:
    """How task priority is lowered, and why a better mechanism is unavailable."""

    name: str
    fallback_reason: str = ""

    def __str__(self) -> str:
        return f"{self.name} ({self.fallback_reason})" if self.fallback_reason else self.name


@dataclass(frozen=True, slots=True)
class ParentCgroup:
    """A cgroup that contains the agent, in which a child cgroup may be created."""

    directory: Path
    version: int
    controllers: frozenset[str]


class Cgroup:
    """A cgroup for tasks. It has one directory in v2, and one per hierarchy in v1."""

    def __init__(self, directories: tuple[Path, ...], has_quota: bool) -> None:
        self.directories = directories
        self.has_quota = has_quota  # Whether the kernel enforces a CPU limit.
        self._boosted: list[Path] = []

    def add(self, root: int) -> None:
        """Move a process and its descendants into the cgroup."""
        moved: set[int] = set()
        # Repeat to catch children that were forked before their parent was moved.
        while new := [pid for pid in walk_tree(root) if pid not in moved]:
            for pid in new:
                moved.add(pid)
                for directory in self.directories:
                    with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                        (directory / "cgroup.procs").write_text(str(pid), "ascii")

    def create_child(self, name: str) -> Cgroup:
        """Create a cgroup that shares this one's limits and has its own accounting. Raise `OSError` on failure.

        In v2, this cgroup can then no longer contain processes itself.
        """
        child = Cgroup(tuple(directory / name for directory in self.directories), self.has_quota)
        try:
            for directory in child.directories:
                directory.mkdir(exist_ok=True)
        except OSError:
            child.remove()
            raise
        for directory in self.directories:
            if (directory / "cgroup.subtree_control").exists():
                with contextlib.suppress(OSError):  # the memory controller is optional
                    _write(directory, "cgroup.subtree_control", "+memory")
        return child

    def read_cpu_time(self) -> float:
        """Return the CPU seconds of all current and former members, or 0 if they are not counted."""
        for directory in self.directories:
            with contextlib.suppress(OSError):
                return int((directory / "cpuacct.usage").read_text("ascii")) / 1e9
        return self._read_counters("cpu.stat").get("usage_usec", 0) / 1e6

    def read_memory(self) -> int:
        """Return the bytes of anonymous and shared memory, mapped or not, or 0 if they are not counted."""
        counters = self._read_counters("memory.stat")
        return counters.get("anon", counters.get("rss", 0)) + counters.get("shmem", 0)  # v1 calls it rss

    def _read_counters(self, file: str) -> dict[str, int]:
        counters: dict[str, int] = {}
        for directory in self.directories:
            with contextlib.suppress(OSError, ValueError):
                lines = (directory / file).read_text("ascii").splitlines()
                counters |= {name: int(value) for name, value in map(str.split, lines)}
        return counters

    def boost(self) -> None:
        """Turn off idle priority until `unboost`, so that the processes get CPU time on a busy machine."""
        with log_and_suppress(OSError):
            for directory in self.directories:
                idle = directory / "cpu.idle"
                if idle.exists() and idle.read_text("ascii").strip() == "1":
                    idle.write_text("0", "ascii")
                    self._boosted.append(directory)

    def unboost(self) -> None:
        """Restore idle priority."""
        while self._boosted:
            with log_and_suppress(OSError):
                _write(self._boosted.pop(), "cpu.idle", "1")

    def kill(self) -> None:
        """Kill all processes in the cgroup and its children, and remove them."""
        for directory in self.directories:
            with contextlib.suppress(OSError):
                Cgroup(tuple(filter(Path.is_dir, directory.iterdir())), False).kill()
            with contextlib.suppress(OSError):
                for pid in (directory / "cgroup.procs").read_text("ascii").split():
                    with log_and_suppress(OSError), contextlib.suppress(ProcessLookupError):
                        os.kill(int(pid), KILL)
        self.remove()

    def remove(self) -> None:
        """Remove the cgroup, waiting up to `REMOVE_TIMEOUT` for it to become empty."""
        deadline = time.monotonic() + REMOVE_TIMEOUT
        for directory in self.directories:
            while not _try_remove(directory) and time.monotonic() < deadline:
                time.sleep(0.005)


def cgroup_name(pid: int) -> str:
    """Return the name of the task cgroup for the agent with this PID."""
    return f"computemesh-{pid}"


def create_cgroup(
    name: str, limits: CgroupLimits, root: Path = CGROUP_ROOT, proc_file: Path = PROC_CGROUP
) -> tuple[Cgroup | None, PriorityMechanism]:
    """Create a cgroup if possible, preferring v2. Also remove the cgroups of dead agents."""
    priority = "low priority" if limits.lower_priority else "normal priority"
    if not LINUX:
        return None, PriorityMechanism(priority, "cgroups require Linux")
    if not config.get("agent.cgroups"):
        return None, PriorityMechanism(f"{priority} per process", "computemesh.agent.cgroups is off")
    problems: list[str] = []
    for parent in find_parent_cgroups(root, proc_file, problems):
        remove_stale(parent.directory)
    for version, create in ((2, _create_v2), (1, _create_v1)):
        candidates = [parent for parent in find_parent_cgroups(root, proc_file, []) if parent.version == version]
        try:
            group = create(name, limits, candidates)
        except OSError as error:
            problems.append(f"cgroup version {version}: {error.strerror or error}: {error.filename or name}")
            continue
        if group is not None:
            mode = "reduced weight" if limits.dedicated else "idle priority"
            mode = mode if limits.lower_priority else priority
            return group, PriorityMechanism(f"cgroup v{version}, {mode}")
    return None, PriorityMechanism(f"{priority} per process", "; ".join(problems) or "no writable cgroup")


def probe_mechanism(limits: CgroupLimits, root: Path = CGROUP_ROOT, proc_file: Path = PROC_CGROUP) -> PriorityMechanism:
    """Determine the available mechanism by creating and removing a cgroup."""
    group, result = create_cgroup(cgroup_name(os.getpid()), limits, root, proc_file)
    if group is not None:
        group.remove()
    return result


def find_parent_cgroups(root: Path, proc_file: Path, problems: list[str]) -> list[ParentCgroup]:
    """Return this process's usable cgroups. Append to `problems` why others are unusable."""
    try:
        lines = proc_file.read_text("ascii", "replace").splitlines()
    except OSError as error:
        problems.append(f"{proc_file}: {error.strerror}")
        return []
    parents = []
    for line in lines:
        hierarchy, controllers, path = line.split(":", 2)
        relative = path.lstrip("/")
        if hierarchy == "0" and not controllers:  # the entry for cgroup v2
            for mount_point in (root, root / "unified"):
                directory = mount_point / relative
                with contextlib.suppress(OSError):
                    available = frozenset((directory / "cgroup.controllers").read_text("ascii").split())
                    if "cpu" in available:
                        parents.append(ParentCgroup(directory, 2, available & set(CONTROLLERS)))
                    else:
                        problems.append("cgroup version 2: the cpu controller is unavailable")
                    break
            else:
                problems.append("cgroup version 2: not mounted")
            continue
        names = frozenset("io" if name == "blkio" else name for name in controllers.split(",")) & set(CONTROLLERS)
        mounts = (controllers, *controllers.split(","))
        # In a container, the path is the host's, but only the container's subtree is mounted.
        for directory in (root / mount / subpath for mount in mounts for subpath in (relative, "")):
            if names and (directory / "cgroup.procs").exists():
                parents.append(ParentCgroup(directory, 1, names))
                break
    return parents


def _create_v2(name: str, limits: CgroupLimits, candidates: Iterable[ParentCgroup]) -> Cgroup | None:
    for parent in candidates:
        enabled = _enable_controllers(parent)
        if "cpu" not in enabled:
            raise OSError(errno.EACCES, "the cpu controller is not delegated to this agent", str(parent.directory))
        directory = parent.directory / name
        directory.mkdir(exist_ok=True)
        try:
            if limits.lower_priority:
                weight = DEDICATED_WEIGHT if limits.dedicated else 1
                _write(directory, "cpu.weight", str(weight))
                if not limits.dedicated:
                    _write(directory, "cpu.idle", "1")
                with log_and_suppress(OSError):  # the io controller is optional
                    _write(directory, "io.weight", f"default {weight}")
            if limits.quota is not None:
                quota = max(MIN_QUOTA_US, round(limits.quota * QUOTA_PERIOD_US))
                _write(directory, "cpu.max", f"{quota} {QUOTA_PERIOD_US}")
        except OSError:
            _try_remove(directory)
            raise
        for file, text in (("memory.high", str(limits.memory)), ("pids.max", str(limits.processes))):
            with log_and_suppress(OSError):  # these controllers are optional
                _write(directory, file, text)
        return Cgroup((directory,), limits.quota is not None)
    return None


def _enable_controllers(parent: ParentCgroup) -> set[str]:
    """Enable the parent's controllers for its children, and return the enabled ones.

    A non-root cgroup that enables controllers must not contain processes, so the agent moves to a leaf if needed.
    """
    control = parent.directory / "cgroup.subtree_control"
    enabled = set(control.read_text("ascii").split())
    if "cpu" in enabled:
        return enabled
    request = " ".join(f"+{controller}" for controller in sorted(parent.controllers))
    try:
        control.write_text(request, "ascii")
    except OSError as error:
        if error.errno != errno.EBUSY:
            return enabled
        members = (parent.directory / "cgroup.procs").read_text("ascii").split()
        own_pids = {str(pid) for pid in walk_tree(os.getpid())}
        if not set(members) <= own_pids:
            return enabled  # do not move unrelated processes
        leaf = parent.directory / "computemesh-agent"
        leaf.mkdir(exist_ok=True)
        for pid in members:
            with contextlib.suppress(ProcessLookupError):
                (leaf / "cgroup.procs").write_text(pid, "ascii")
        control.write_text(request, "ascii")
    return set(control.read_text("ascii").split())


def _create_v1(name: str, limits: CgroupLimits, candidates: Iterable[ParentCgroup]) -> Cgroup | None:
    directories: list[Path] = []
    has_quota = False
    for parent in sorted(candidates, key=lambda item: "cpu" not in item.controllers):
        directory = parent.directory / name
        try:
            directory.mkdir(exist_ok=True)
            if "cpu" in parent.controllers:
                # Set the shares first, because the kernel rejects the write for an idle cgroup.
                if limits.lower_priority:
                    _write(directory, "cpu.shares", "512" if limits.dedicated else "2")  # default 1024, minimum 2
                if limits.lower_priority and not limits.dedicated:
                    with log_and_suppress(OSError):  # needs Linux 5.15
                        _write(directory, "cpu.idle", "1")
                if limits.quota is not None:
                    quota = max(MIN_QUOTA_US, round(limits.quota * QUOTA_PERIOD_US))
                    _write(directory, "cpu.cfs_period_us", str(QUOTA_PERIOD_US))
                    _write(directory, "cpu.cfs_quota_us", str(quota))
                    has_quota = True
            optional = {"memory.soft_limit_in_bytes": str(limits.memory), "pids.max": str(limits.processes)}
            if limits.lower_priority:
                optional["blkio.bfq.weight"] = str(DEDICATED_WEIGHT if limits.dedicated else 1)
            for file, text in optional.items():
                if (directory / file).exists():
                    with log_and_suppress(OSError):
                        _write(directory, file, text)
        except OSError:
            _try_remove(directory)
            if "cpu" in parent.controllers:
                raise
            continue
        directories.append(directory)
        if len(directories) == 1 and "cpu" not in parent.controllers:  # cpu sorts first, so it is missing
            _try_remove(directory)
            return None
    return Cgroup(tuple(directories), has_quota) if directories else None


def remove_stale(parent: Path) -> None:
    """Remove the cgroups of dead agents, killing any remaining processes."""
    # Without write access, the removal of each group would block until its timeout.
    if not os.access(parent, os.W_OK):
        return
    for directory in parent.glob("computemesh-*"):
        agent = directory.name.rpartition("-")[2]
        if agent.isdigit() and not Path("/proc", agent).exists():
            Cgroup((directory,), False).kill()


def _write(directory: Path, file: str, text: str) -> None:
    (directory / file).write_text(text, "ascii")


def _try_remove(directory: Path) -> bool:
    try:
        directory.rmdir()
    except FileNotFoundError:
        return True
    except OSError:
        return False
    return True

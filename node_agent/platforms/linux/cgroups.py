"""Keeps our processes from the owner's way with control groups, where this agent may make one.

Version 2 where the agent's own group is delegated to it (`mesh service install` says ``Delegate=yes``) or where it is
root; version 1 where that is what the machine has. See the kernel's cgroup-v2 and cgroup-v1 documents for the files.
Without one, each process steps back by itself (`processes.step_back`).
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

CGROUP_ROOT = Path("/sys/fs/cgroup")
PROC_CGROUP = Path("/proc/self/cgroup")
QUOTA_PERIOD = 0.05
"""Of the quota: short enough that a held-back worker still answers its scheduler promptly."""
DEDICATED_WEIGHT = 50
"""Of 100 that the agent and the system have; one that is lent by an owner has the least there is, and is idle."""
CONTROLLERS = ("cpu", "memory", "io", "pids")
"""What a group of ours is made for; ``cpu`` alone is needed."""
REMOVE_TIMEOUT = 2.0
"""How long the end of a group's last processes may take."""


@dataclass(frozen=True, slots=True)
class CgroupLimits:
    """What a group is to do."""

    dedicated: bool
    """Nobody works at this machine: some precedence is enough."""
    quota: float | None
    """Cores that all may use together; None: all."""
    memory: int
    """Bytes above which the kernel takes memory back from the group first."""
    processes: int
    lower_priority: bool = True
    """Whether to lower the CPU and I/O weights. The limits apply either way."""


def lowers_priority() -> bool:
    """Return the setting ``computemesh.agent.lower-priority``."""
    return bool(config.get("agent.lower-priority"))


@dataclass(frozen=True, slots=True)
class PriorityMechanism:
    """How our processes are kept from the owner's way; `why_not` says why not by something better."""

    name: str
    fallback_reason: str = ""

    def __str__(self) -> str:
        return f"{self.name} ({self.fallback_reason})" if self.fallback_reason else self.name


@dataclass(frozen=True, slots=True)
class ParentCgroup:
    """A group in which ours can be made, for some controllers."""

    directory: Path
    version: int
    controllers: frozenset[str]


class Cgroup:
    """A control group of ours: one folder in version 2, one for each controller in version 1."""

    def __init__(self, directories: tuple[Path, ...], has_quota: bool) -> None:
        self.directories = directories
        self.has_quota = has_quota
        """It holds its processes to a quota."""
        self._boosted: list[Path] = []

    def add(self, root: int) -> None:
        """Put a process and all below it into the group; what they start later is in it by itself."""
        moved: set[int] = set()
        # What a process started before it was moved is seen in the next pass, what it starts after that is inside.
        while new := [pid for pid in walk_tree(root) if pid not in moved]:
            for pid in new:
                moved.add(pid)
                for directory in self.directories:
                    with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                        (directory / "cgroup.procs").write_text(str(pid), "ascii")

    def boost(self) -> None:
        """Give what runs in an idle group its turn beside the owner's processes, until `rest`."""
        with contextlib.suppress(OSError):
            for directory in self.directories:
                idle = directory / "cpu.idle"
                if idle.exists() and idle.read_text("ascii").strip() == "1":
                    idle.write_text("0", "ascii")
                    self._boosted.append(directory)

    def unboost(self) -> None:
        """Give the group idle time alone again."""
        while self._boosted:
            with contextlib.suppress(OSError):
                _write(self._boosted.pop(), "cpu.idle", "1")

    def kill(self) -> None:
        """Kill all that is in the group, whoever its parents are by now, and remove it."""
        for directory in self.directories:
            with contextlib.suppress(OSError):
                for pid in (directory / "cgroup.procs").read_text("ascii").split():
                    with contextlib.suppress(OSError):
                        os.kill(int(pid), KILL)
        self.remove()

    def remove(self) -> None:
        """Remove the group; its processes have been killed, and may need a moment to be gone."""
        deadline = time.monotonic() + REMOVE_TIMEOUT
        for directory in self.directories:
            while not _try_remove(directory) and time.monotonic() < deadline:
                time.sleep(0.005)


def cgroup_name(pid: int) -> str:
    """Return the name of the group of the agent with this process id."""
    return f"computemesh-{pid}"


def create_cgroup(name: str, limits: CgroupLimits, root: Path = CGROUP_ROOT, proc_file: Path = PROC_CGROUP) -> tuple[Cgroup | None, PriorityMechanism]:
    """Make the best group that this process may make, removing those of agents that were killed."""
    priority = "low priority" if limits.lower_priority else "normal priority"
    if not LINUX:
        return None, PriorityMechanism(priority, "this system has no control groups")
    if not config.get("agent.cgroups"):
        return None, PriorityMechanism(f"{priority} of each process", "computemesh.agent.cgroups is off")
    problems: list[str] = []
    for parent in find_parent_cgroups(root, proc_file, problems):
        remove_stale(parent.directory)
    for version, create in ((2, _create_v2), (1, _create_v1)):
        candidates = [parent for parent in find_parent_cgroups(root, proc_file, []) if parent.version == version]
        try:
            group = create(name, limits, candidates)
        except OSError as error:
            problems.append(f"version {version}: {error.strerror or error}: {error.filename or name}")
            continue
        if group is not None:
            mode = "a weight" if limits.dedicated else "idle CPU time alone"
            mode = mode if limits.lower_priority else priority
            return group, PriorityMechanism(f"a control group (version {version}, {mode})", "; ".join(problems))
    return None, PriorityMechanism(f"{priority} of each process", "; ".join(problems) or "no control group that we may use")


def probe_mechanism(limits: CgroupLimits, root: Path = CGROUP_ROOT, proc_file: Path = PROC_CGROUP) -> PriorityMechanism:
    """Return by what this machine keeps our processes from the owner's way: found by making a group."""
    group, result = create_cgroup(cgroup_name(os.getpid()), limits, root, proc_file)
    if group is not None:
        group.remove()
    return result


def find_parent_cgroups(root: Path, proc_file: Path, problems: list[str]) -> list[ParentCgroup]:
    """Return the groups that this process is in; `why` is told what is missing in them."""
    try:
        lines = proc_file.read_text("ascii", "replace").splitlines()
    except OSError as error:
        problems.append(f"{proc_file}: {error.strerror}")
        return []
    parents = []
    for line in lines:
        hierarchy, controllers, path = line.split(":", 2)
        relative = path.lstrip("/")
        if hierarchy == "0" and not controllers:
            for mount_point in (root, root / "unified"):
                directory = mount_point / relative
                with contextlib.suppress(OSError):
                    available = frozenset((directory / "cgroup.controllers").read_text("ascii").split())
                    if "cpu" in available:
                        parents.append(ParentCgroup(directory, 2, available & set(CONTROLLERS)))
                    else:
                        problems.append("version 2: its cpu controller is not here")
                    break
            else:
                problems.append("version 2: not mounted")
            continue
        names = {"io" if name == "blkio" else name for name in controllers.split(",")}
        for mount in (controllers, *controllers.split(",")):
            # In a container the path is the host's, and what is mounted is our own part of it.
            for directory in (root / mount / relative, root / mount):
                if names & set(CONTROLLERS) and (directory / "cgroup.procs").exists():
                    parents.append(ParentCgroup(directory, 1, frozenset(names & set(CONTROLLERS))))
                    break
            else:
                continue
            break
    return parents


# ---------------------------------------------------------------- version 2


def _create_v2(name: str, limits: CgroupLimits, candidates: Iterable[ParentCgroup]) -> Cgroup | None:
    for parent in candidates:
        enabled = _enable_controllers(parent)
        if "cpu" not in enabled:
            raise OSError(errno.EACCES, "its cpu controller is not delegated to this agent", str(parent.directory))
        directory = parent.directory / name
        directory.mkdir(exist_ok=True)
        try:
            if limits.lower_priority:
                weight = DEDICATED_WEIGHT if limits.dedicated else 1
                _write(directory, "cpu.weight", str(weight))
                if not limits.dedicated:
                    _write(directory, "cpu.idle", "1")
                with contextlib.suppress(OSError):  # the io controller is optional
                    _write(directory, "io.weight", f"default {weight}")
            if limits.quota is not None:
                period = int(QUOTA_PERIOD * 1e6)
                _write(directory, "cpu.max", f"{max(1000, round(limits.quota * period))} {period}")
        except OSError:
            _try_remove(directory)
            raise
        for file, text in (
            ("memory.high", str(limits.memory)),
            ("pids.max", str(limits.processes)),
        ):
            # Good to have: without the controller the file is not there.
            with contextlib.suppress(OSError):
                _write(directory, file, text)
        return Cgroup((directory,), limits.quota is not None)
    return None


def _enable_controllers(parent: ParentCgroup) -> set[str]:
    """Have groups below `place` use its controllers; return those that they do.

    A group that hands controllers on may hold no processes of its own (but for the topmost), so we go into a leaf.
    """
    control = parent.directory / "cgroup.subtree_control"
    enabled = set(control.read_text("ascii").split())
    if "cpu" in enabled:
        return enabled
    limits = " ".join(f"+{item}" for item in sorted(parent.controllers))
    try:
        control.write_text(limits, "ascii")
    except OSError as error:
        if error.errno != errno.EBUSY:
            return enabled
        members = (parent.directory / "cgroup.procs").read_text("ascii").split()
        own_pids = {str(pid) for pid in walk_tree(os.getpid())}
        if not set(members) <= own_pids:
            return enabled  # others live here too; it is not ours to rearrange
        leaf = parent.directory / "computemesh-agent"
        leaf.mkdir(exist_ok=True)
        for pid in members:
            with contextlib.suppress(ProcessLookupError):
                (leaf / "cgroup.procs").write_text(pid, "ascii")
        control.write_text(limits, "ascii")
    return set(control.read_text("ascii").split())


# ---------------------------------------------------------------- version 1


def _create_v1(name: str, limits: CgroupLimits, candidates: Iterable[ParentCgroup]) -> Cgroup | None:
    directories: list[Path] = []
    has_quota = False
    for parent in sorted(candidates, key=lambda item: "cpu" not in item.controllers):
        directory = parent.directory / name
        try:
            directory.mkdir(exist_ok=True)
            if "cpu" in parent.controllers:
                # Shares first: an idle group has no say in them.
                if limits.lower_priority:
                    _write(directory, "cpu.shares", "512" if limits.dedicated else "2")
                if limits.lower_priority and not limits.dedicated:
                    with contextlib.suppress(OSError):  # Linux 5.15 and later
                        _write(directory, "cpu.idle", "1")
                if limits.quota is not None:
                    period = int(QUOTA_PERIOD * 1e6)
                    _write(directory, "cpu.cfs_period_us", str(period))
                    _write(directory, "cpu.cfs_quota_us", str(max(1000, round(limits.quota * period))))
                    has_quota = True
            optional = {"memory.soft_limit_in_bytes": str(limits.memory), "pids.max": str(limits.processes)}
            if limits.lower_priority:
                optional["blkio.bfq.weight"] = str(DEDICATED_WEIGHT * 10 if limits.dedicated else 1)
            for file, text in optional.items():
                if (directory / file).exists():
                    with contextlib.suppress(OSError):
                        _write(directory, file, text)
        except OSError:
            _try_remove(directory)
            if "cpu" in parent.controllers:
                raise
            continue
        directories.append(directory)
        if len(directories) == 1 and "cpu" not in parent.controllers:
            _try_remove(directory)
            return None
    return Cgroup(tuple(directories), has_quota) if directories else None


# ---------------------------------------------------------------- both


def remove_stale(parent: Path) -> None:
    """End what is left in the groups of agents that were killed, and remove them."""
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

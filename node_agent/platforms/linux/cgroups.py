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
from computemesh.node_agent.platforms.processes import KILL, LINUX, tree_of

ROOT = Path("/sys/fs/cgroup")
OWN = Path("/proc/self/cgroup")
PERIOD_SECONDS = 0.05
"""Of the quota: short enough that a held-back worker still answers its scheduler promptly."""
DEDICATED_WEIGHT = 50
"""Of 100 that the agent and the system have; one that is lent by an owner has the least there is, and is idle."""
CONTROLLERS = ("cpu", "memory", "io", "pids")
"""What a group of ours is made for; ``cpu`` alone is needed."""
EMPTY_SECONDS = 2.0
"""How long the end of a group's last processes may take."""


@dataclass(frozen=True, slots=True)
class Wanted:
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
class Mechanism:
    """How our processes are kept from the owner's way; `why_not` says why not by something better."""

    name: str
    why_not: str = ""

    def __str__(self) -> str:
        return f"{self.name} ({self.why_not})" if self.why_not else self.name


@dataclass(frozen=True, slots=True)
class Place:
    """A group in which ours can be made, for some controllers."""

    folder: Path
    version: int
    controllers: frozenset[str]


class Group:
    """A control group of ours: one folder in version 2, one for each controller in version 1."""

    def __init__(self, folders: tuple[Path, ...], paces: bool) -> None:
        self.folders = folders
        self.paces = paces
        """It holds its processes to a quota."""
        self._hurried: list[Path] = []

    def add(self, root: int) -> None:
        """Put a process and all below it into the group; what they start later is in it by itself."""
        moved: set[int] = set()
        # What a process started before it was moved is seen in the next pass, what it starts after that is inside.
        while new := [process for process in tree_of(root) if process not in moved]:
            for process in new:
                moved.add(process)
                for folder in self.folders:
                    with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                        (folder / "cgroup.procs").write_text(str(process), "ascii")

    def hurry(self) -> None:
        """Give what runs in an idle group its turn beside the owner's processes, until `rest`."""
        with contextlib.suppress(OSError):
            for folder in self.folders:
                idle = folder / "cpu.idle"
                if idle.exists() and idle.read_text("ascii").strip() == "1":
                    idle.write_text("0", "ascii")
                    self._hurried.append(folder)

    def rest(self) -> None:
        """Give the group idle time alone again."""
        while self._hurried:
            with contextlib.suppress(OSError):
                _write(self._hurried.pop(), "cpu.idle", "1")

    def end(self) -> None:
        """Kill all that is in the group, whoever its parents are by now, and remove it."""
        for folder in self.folders:
            with contextlib.suppress(OSError):
                for process in (folder / "cgroup.procs").read_text("ascii").split():
                    with contextlib.suppress(OSError):
                        os.kill(int(process), KILL)
        self.remove()

    def remove(self) -> None:
        """Remove the group; its processes have been killed, and may need a moment to be gone."""
        deadline = time.monotonic() + EMPTY_SECONDS
        for folder in self.folders:
            while not _removed(folder) and time.monotonic() < deadline:
                time.sleep(0.005)


def group_name(process: int) -> str:
    """Return the name of the group of the agent with this process id."""
    return f"computemesh-{process}"


def make_group(name: str, wanted: Wanted, root: Path = ROOT, own: Path = OWN) -> tuple[Group | None, Mechanism]:
    """Make the best group that this process may make, removing those of agents that were killed."""
    priority = "low priority" if wanted.lower_priority else "normal priority"
    if not LINUX:
        return None, Mechanism(priority, "this system has no control groups")
    if not config.get("agent.cgroups"):
        return None, Mechanism(f"{priority} of each process", "computemesh.agent.cgroups is off")
    why: list[str] = []
    for place in places(root, own, why):
        remove_stale(place.folder)
    for version, make in ((2, _make_2), (1, _make_1)):
        candidates = [place for place in places(root, own, []) if place.version == version]
        try:
            made = make(name, wanted, candidates)
        except OSError as error:
            why.append(f"version {version}: {error.strerror or error}: {error.filename or name}")
            continue
        if made is not None:
            words = "a weight" if wanted.dedicated else "idle CPU time alone"
            words = words if wanted.lower_priority else priority
            return made, Mechanism(f"a control group (version {version}, {words})", "; ".join(why))
    return None, Mechanism(f"{priority} of each process", "; ".join(why) or "no control group that we may use")


def mechanism(wanted: Wanted, root: Path = ROOT, own: Path = OWN) -> Mechanism:
    """Return by what this machine keeps our processes from the owner's way: found by making a group."""
    group, found = make_group(group_name(os.getpid()), wanted, root, own)
    if group is not None:
        group.remove()
    return found


def places(root: Path, own: Path, why: list[str]) -> list[Place]:
    """Return the groups that this process is in; `why` is told what is missing in them."""
    try:
        lines = own.read_text("ascii", "replace").splitlines()
    except OSError as error:
        why.append(f"{own}: {error.strerror}")
        return []
    found = []
    for line in lines:
        number, controllers, path = line.split(":", 2)
        below = path.lstrip("/")
        if number == "0" and not controllers:
            for mounted in (root, root / "unified"):
                folder = mounted / below
                with contextlib.suppress(OSError):
                    have = frozenset((folder / "cgroup.controllers").read_text("ascii").split())
                    if "cpu" in have:
                        found.append(Place(folder, 2, have & set(CONTROLLERS)))
                    else:
                        why.append("version 2: its cpu controller is not here")
                    break
            else:
                why.append("version 2: not mounted")
            continue
        names = {"io" if name == "blkio" else name for name in controllers.split(",")}
        for mount in (controllers, *controllers.split(",")):
            # In a container the path is the host's, and what is mounted is our own part of it.
            for folder in (root / mount / below, root / mount):
                if names & set(CONTROLLERS) and (folder / "cgroup.procs").exists():
                    found.append(Place(folder, 1, frozenset(names & set(CONTROLLERS))))
                    break
            else:
                continue
            break
    return found


# ---------------------------------------------------------------- version 2


def _make_2(name: str, wanted: Wanted, candidates: Iterable[Place]) -> Group | None:
    for place in candidates:
        enabled = _enable(place)
        if "cpu" not in enabled:
            raise OSError(errno.EACCES, "its cpu controller is not delegated to this agent", str(place.folder))
        folder = place.folder / name
        folder.mkdir(exist_ok=True)
        try:
            if wanted.lower_priority:
                weight = DEDICATED_WEIGHT if wanted.dedicated else 1
                _write(folder, "cpu.weight", str(weight))
                if not wanted.dedicated:
                    _write(folder, "cpu.idle", "1")
                with contextlib.suppress(OSError):  # the io controller is optional
                    _write(folder, "io.weight", f"default {weight}")
            if wanted.quota is not None:
                period = int(PERIOD_SECONDS * 1e6)
                _write(folder, "cpu.max", f"{max(1000, round(wanted.quota * period))} {period}")
        except OSError:
            _removed(folder)
            raise
        for file, text in (
            ("memory.high", str(wanted.memory)),
            ("pids.max", str(wanted.processes)),
        ):
            # Good to have: without the controller the file is not there.
            with contextlib.suppress(OSError):
                _write(folder, file, text)
        return Group((folder,), wanted.quota is not None)
    return None


def _enable(place: Place) -> set[str]:
    """Have groups below `place` use its controllers; return those that they do.

    A group that hands controllers on may hold no processes of its own (but for the topmost), so we go into a leaf.
    """
    control = place.folder / "cgroup.subtree_control"
    enabled = set(control.read_text("ascii").split())
    if "cpu" in enabled:
        return enabled
    wanted = " ".join(f"+{each}" for each in sorted(place.controllers))
    try:
        control.write_text(wanted, "ascii")
    except OSError as error:
        if error.errno != errno.EBUSY:
            return enabled
        inside = (place.folder / "cgroup.procs").read_text("ascii").split()
        ours = {str(process) for process in tree_of(os.getpid())}
        if not set(inside) <= ours:
            return enabled  # others live here too; it is not ours to rearrange
        leaf = place.folder / "computemesh-agent"
        leaf.mkdir(exist_ok=True)
        for process in inside:
            with contextlib.suppress(ProcessLookupError):
                (leaf / "cgroup.procs").write_text(process, "ascii")
        control.write_text(wanted, "ascii")
    return set(control.read_text("ascii").split())


# ---------------------------------------------------------------- version 1


def _make_1(name: str, wanted: Wanted, candidates: Iterable[Place]) -> Group | None:
    folders: list[Path] = []
    paces = False
    for place in sorted(candidates, key=lambda each: "cpu" not in each.controllers):
        folder = place.folder / name
        try:
            folder.mkdir(exist_ok=True)
            if "cpu" in place.controllers:
                # Shares first: an idle group has no say in them.
                if wanted.lower_priority:
                    _write(folder, "cpu.shares", "512" if wanted.dedicated else "2")
                if wanted.lower_priority and not wanted.dedicated:
                    with contextlib.suppress(OSError):  # Linux 5.15 and later
                        _write(folder, "cpu.idle", "1")
                if wanted.quota is not None:
                    period = int(PERIOD_SECONDS * 1e6)
                    _write(folder, "cpu.cfs_period_us", str(period))
                    _write(folder, "cpu.cfs_quota_us", str(max(1000, round(wanted.quota * period))))
                    paces = True
            optional = {"memory.soft_limit_in_bytes": str(wanted.memory), "pids.max": str(wanted.processes)}
            if wanted.lower_priority:
                optional["blkio.bfq.weight"] = str(DEDICATED_WEIGHT * 10 if wanted.dedicated else 1)
            for file, text in optional.items():
                if (folder / file).exists():
                    with contextlib.suppress(OSError):
                        _write(folder, file, text)
        except OSError:
            _removed(folder)
            if "cpu" in place.controllers:
                raise
            continue
        folders.append(folder)
        if len(folders) == 1 and "cpu" not in place.controllers:
            _removed(folder)
            return None
    return Group(tuple(folders), paces) if folders else None


# ---------------------------------------------------------------- both


def remove_stale(parent: Path) -> None:
    """End what is left in the groups of agents that were killed, and remove them."""
    # Without write access, the removal of each group would block until its timeout.
    if not os.access(parent, os.W_OK):
        return
    for folder in parent.glob("computemesh-*"):
        agent = folder.name.rpartition("-")[2]
        if agent.isdigit() and not Path("/proc", agent).exists():
            Group((folder,), False).end()


def _write(folder: Path, file: str, text: str) -> None:
    (folder / file).write_text(text, "ascii")


def _removed(folder: Path) -> bool:
    try:
        folder.rmdir()
    except FileNotFoundError:
        return True
    except OSError:
        return False
    return True

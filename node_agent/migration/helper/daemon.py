"""The mover as a service of root's, for agents that are not root: who may ask, and what their capsules are.

``python -m computemesh.node_agent.migration.helper.daemon``. Each connection is one agent's and has a mover of its own,
a child of this process. Of what an agent says of its capsules' house only that counts which harms nobody else.
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import signal
import socket
import stat
import struct
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from computemesh import __version__
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import (
    OWN_SYSTEM,
    TASK,
    Bind,
    House,
    binds_for,
    build,
    end_leftovers,
    links_of_system,
)
from computemesh.node_agent.migration.container.verify import mounts_in
from computemesh.node_agent.migration.criu import runner as criu
from computemesh.node_agent.migration.helper import settings as enabled
from computemesh.node_agent.migration.helper import settings as owned
from computemesh.node_agent.migration.helper.hardened import AGENT, GuardedMover
from computemesh.node_agent.migration.helper.protocol import LONGEST, Answer, Revival, Said, Start
from computemesh.node_agent.migration.helper.server import MODULE, SWEEP_SECONDS, ready
from computemesh.node_agent.migration.snapshots import store as reviving
from computemesh.node_agent.migration.transfer.stream import Wire
from computemesh.node_agent.platforms.linux import namespaces as kernel
from computemesh.node_agent.platforms.processes import adopt_orphans, children_of, end_children, kill_tree
from computemesh.sandbox.layers import SYSTEM

MOST = 16
"""Agents of one user at once."""
LOOK_SECONDS = 1.0
"""Between two looks whether a mover has ended, while there is one."""
RESERVED = (*SYSTEM, "/etc", "/proc", "/dev", "/run", "/tmp", "/var/tmp", str(enabled.CAPSULES), TASK)  # noqa: S108
"""Places in a capsule that are not its agent's to fill."""
SLOT = re.compile(r"[0-9a-f]{8}")
_PEER_GROUPS = 59
_PROTECTED = Path("/proc/sys/fs/protected_hardlinks")


@dataclass(frozen=True, slots=True)
class Caller:
    """Who asks, as the kernel says."""

    process: int
    user: int
    group: int
    groups: tuple[int, ...] = ()


# ---------------------------------------------------------------- decisions


def turned_away(caller: Caller, users: Mapping[int, int], filters: int, own_filters: int, others: int) -> str:
    """Return why `caller` may not ask; empty when it may.

    So many `filters` hold its system calls, so many this process's, and its user has so many `others` that ask.
    """
    if caller.user not in users:
        return f"root has not enabled it for user {caller.user}: `sudo mesh doctor --enable-migration` does"
    if filters > own_filters:
        return "a process whose system calls are filtered, as those of tasks are, may not ask for it"
    return f"{others} agents of user {caller.user} ask for it already" if others >= MOST else ""


def may_show(target: str) -> bool:
    """Return whether an agent may have something seen at `target`: nothing of the system's is hidden by it."""
    if not target.startswith("/") or os.path.normpath(target) != target or target == "/":
        return False
    return not any(_within(target, place) or _within(place, target) for place in RESERVED)


def _within(place: str, folder: str) -> bool:
    return place == folder or place.startswith(f"{folder}/")


def covers(folder: str, table: str) -> bool:
    """Return whether something is mounted below `folder`, from ``/proc/PID/mountinfo``."""
    for character in "\\ \t\n":
        folder = folder.replace(character, f"\\{ord(character):03o}")
    return any(mount.target.startswith(f"{folder.rstrip('/')}/") and mount.target != "/" for mount in mounts_in(table))


def house_for(asked: House, tasks: Path, user: int, group: int, binds: tuple[Bind, ...], memory: int) -> House:
    """Return the house for an agent's capsules: who they are and where they live is not for it to say."""
    return replace(
        asked,
        place=str(enabled.PLACE),
        tasks=str(tasks),
        user=user,
        guests=group,
        binds=tuple(sorted(binds, key=lambda bind: bind.target)),
        links=links_of_system(),
        shared=min(asked.shared, memory),
        images=min(asked.images, memory),
        filtered=True,
    )


# ---------------------------------------------------------------- one agent


def caller_of(wire: socket.socket) -> Caller:
    """Return who is at the other end."""
    process, user, group = struct.unpack("iII", wire.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    groups = wire.getsockopt(socket.SOL_SOCKET, _PEER_GROUPS, 1024)
    return Caller(process, user, group, struct.unpack(f"{len(groups) // 4}I", groups))


def filters_on(process: int | str) -> int:
    """Return how many programs filter a process's system calls."""
    for line in Path(f"/proc/{process}/status").read_text("utf-8").splitlines():
        if line.startswith("Seccomp_filters:"):
            return int(line.split()[1])
    return 0


def hold(asked: Iterable[Bind], caller: Caller) -> tuple[Bind, ...]:
    """Take hold of what `caller` wants capsules to see, as far as it may see that itself, and whatever it renames.

    Call it while this process has one thread and mounts of its own.

    Raises:
        MigrationError: a place is not the agent's to fill, or nothing that its user can read.
    """
    held: list[tuple[Bind, int]] = []
    os.setgroups(caller.groups)
    os.setegid(caller.group)
    os.seteuid(caller.user)
    try:
        for bind in asked:
            if not may_show(bind.target):
                raise MigrationError(f"tasks cannot be shown anything of yours at {bind.target}")
            held.append((bind, os.open(bind.source, os.O_PATH | os.O_CLOEXEC)))
            wanted = os.R_OK | (os.W_OK if bind.writable else 0)
            way = Path(f"/proc/self/fd/{held[-1][1]}")
            if not os.access(way, wanted, effective_ids=True):
                raise MigrationError(f"user {caller.user} has no right to what is at {bind.source}")
            if covers(str(way.readlink()), Path("/proc/self/mountinfo").read_text("utf-8")):
                raise MigrationError(f"{bind.source} has other file systems in it, and what they hide would be seen")
    except OSError as error:
        raise MigrationError(f"{error.filename} cannot be shown to tasks: {error.strerror}") from None
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups([])
    enabled.SHOWN.mkdir(mode=0o700, exist_ok=True)
    kernel.mount("tmpfs", str(enabled.SHOWN), "tmpfs", kernel.NO_SUID | kernel.NO_DEVICES, "mode=700,size=1m")
    shown = []
    for number, (bind, descriptor) in enumerate(held):
        point = enabled.SHOWN / str(number)
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            point.mkdir()
        else:
            point.touch()
        kernel.mount(f"/proc/self/fd/{descriptor}", str(point), flags=kernel.BIND)
        os.close(descriptor)
        shown.append(replace(bind, source=str(point)))
    return tuple(shown)


@contextmanager
def tasks_for(asked: House, caller: Caller) -> Iterator[Path]:
    """Give an agent a folder of its own for its capsules, as long as it asks.

    Raises:
        MigrationError: it names none, or another one has it.
    """
    name = Path(asked.tasks).parent.name
    if not SLOT.fullmatch(name):
        raise MigrationError(f"{name!r} is no name of an agent's folder")
    slot, deadline = enabled.folder_of(caller.user) / name, time.monotonic() + SWEEP_SECONDS
    while True:
        slot.mkdir(mode=0o711, exist_ok=True)
        lock = os.open(slot, os.O_RDONLY | os.O_DIRECTORY)
        with suppress(BlockingIOError, FileNotFoundError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Whoever had it last may have removed it since.
            if os.path.samestat(os.fstat(lock), slot.stat()):
                break
        os.close(lock)
        if time.monotonic() > deadline:
            raise MigrationError(f"another agent has the folder {slot}")
        time.sleep(0.02)
    try:
        # Of a mover that was killed.
        end_leftovers(slot / "tasks")
        for left in slot.iterdir():
            shutil.rmtree(left, ignore_errors=True)
        (slot / "tasks").mkdir(mode=0o711)
        yield slot / "tasks"
    finally:
        shutil.rmtree(slot, ignore_errors=True)
        os.close(lock)


def _admitted(caller: Caller, others: int) -> enabled.Settings:
    settings = enabled.settings()
    if why := turned_away(caller, settings.users, filters_on(caller.process), filters_on("self"), others):
        raise MigrationError(why)
    return settings


def check_version(packet: bytes) -> None:
    """Let only an agent pass that means the same by its words.

    Raises:
        MigrationError: it is of another version.
    """
    if (version := msgspec.json.decode(packet, type=Said).version) != __version__:
        raise MigrationError(
            f"root's service is of ComputeMesh {__version__}, and this agent of {version or 'an older one'}: "
            "`sudo mesh doctor --enable-migration` brings the service up to date"
        )


def serve_agent(wire: socket.socket, others: int) -> None:
    """Be the mover of the agent at the other end, until it is gone, or have an image move for it; or say why not."""
    try:
        caller = caller_of(wire)
        settings = _admitted(caller, others)
        wire.send(msgspec.json.encode(Answer(0)))
        packet, along, _, _ = socket.recv_fds(wire, LONGEST, 1)
        check_version(packet)
        if along:
            with socket.socket(fileno=along[0]) as stream:
                reviving.serve(msgspec.json.decode(packet, type=Revival), Wire(stream, AGENT), settings.key)
            wire.send(msgspec.json.encode(Answer(0)))
            return
        asked = msgspec.json.decode(packet, type=Start).house
        program = criu.find()
        with tasks_for(asked, caller) as tasks:
            kernel.unshare(kernel.NEW_MOUNTS)
            kernel.mount("", "/", flags=kernel.RECURSIVE | kernel.SLAVE)
            # The agent leaves out a system directory that contains its keys.
            own = binds_for({bind.target: False for bind in asked.binds if bind.target in OWN_SYSTEM})
            given = hold((bind for bind in asked.binds if bind.target not in OWN_SYSTEM), caller)
            memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
            house = house_for(asked, tasks, settings.users[caller.user], caller.group, own + given, memory)
            if house.lower_priority and not house.dedicated:
                os.setpriority(os.PRIO_PROCESS, 0, 10)
            build(house)
            wire.send(msgspec.json.encode(ready(house, program)))
            with suppress(OSError):
                GuardedMover(wire, house, criu.able(program, house.place, house.user), settings.key).serve()
            end_children(SWEEP_SECONDS)
    except (MigrationError, OSError, msgspec.MsgspecError) as error:
        with suppress(OSError):
            wire.send(msgspec.json.encode(Answer(0, str(error))))


# ---------------------------------------------------------------- all of them


def listen() -> socket.socket:
    """Return the socket on which agents ask; everybody may, and hears why not."""
    enabled.SOCKET.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    enabled.SOCKET.unlink(missing_ok=True)
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listening.bind(str(enabled.SOCKET))
    enabled.SOCKET.chmod(0o666)
    listening.listen()
    return listening


def serve(listening: socket.socket) -> None:
    """Give each agent that asks a mover, for ever."""
    movers: dict[int, int] = {}
    """Whose each is."""
    while True:
        # Only while there is one is there anything to look after.
        listening.settimeout(LOOK_SECONDS if movers else None)
        with suppress(TimeoutError):
            wire, _ = listening.accept()
            wire.setblocking(True)
            user = caller_of(wire).user
            mover = os.fork()
            if mover == 0:
                _become_mover(listening, wire, list(movers.values()).count(user))
            wire.close()
            movers[mover] = user
        _look_after(movers)


def _become_mover(listening: socket.socket, wire: socket.socket, others: int) -> None:
    try:
        listening.close()
        adopt_orphans()
        # The agent's end is ours. Not ignored: what CRIU starts would ignore it too, and it ends a helper by it.
        signal.signal(signal.SIGTERM, lambda *_: None)
        serve_agent(wire, others)
    except BaseException:  # nothing may unwind into the frames above
        sys.excepthook(*sys.exc_info())
    os._exit(0)


def _look_after(movers: dict[int, int]) -> None:
    """Forget movers that have ended, and end what one has left that was killed."""
    for child in children_of(os.getpid()):
        if child not in movers:
            kill_tree(child)
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG)[0]) != 0:
            movers.pop(ended, None)


def main(module: tuple[str, ...] = MODULE) -> None:
    """Serve until SIGTERM. What runs as root must be root's, and nobody may have others' files sent by a link."""
    if os.geteuid() != 0:
        sys.exit("only root can serve agents that are not")
    for place in (__file__, os.path.realpath(sys.executable)):
        if whose := owned.changeable(Path(place)):
            sys.exit(f"{whose} can be changed by others than root: `mesh doctor --enable-migration` makes a copy")
    if _PROTECTED.read_text("ascii").strip() != "1":
        sys.exit(f"{_PROTECTED} must be 1: set fs.protected_hardlinks=1 with sysctl")
    GuardedMover.module = module
    os.setgroups([])
    os.umask(0o022)
    adopt_orphans()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    listening = listen()
    try:
        serve(listening)
    finally:
        enabled.SOCKET.unlink(missing_ok=True)
        end_children(SWEEP_SECONDS)


if __name__ == "__main__":
    main()

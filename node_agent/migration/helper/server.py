"""The mover: the one program of an agent that needs root. It starts movable capsules, saves them, and makes them anew.

``python -m computemesh.node_agent.migration.helper.server FD``:
the descriptor is its end of a Unix socket, on which it does
what `mover_orders` lists and nothing else. All capsules are its children; they end with it, and it with its agent.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration import compatibility as preflight
from computemesh.node_agent.migration.container import launcher
from computemesh.node_agent.migration.container import mounts as capsule_folder
from computemesh.node_agent.migration.container import verify as inspection
from computemesh.node_agent.migration.container.mounts import House, build, externals, refresh_network
from computemesh.node_agent.migration.criu import cuda as graphics
from computemesh.node_agent.migration.criu import runner as criu
from computemesh.node_agent.migration.helper.protocol import LONGEST, Answer, Ended, Order, Start, Verb
from computemesh.node_agent.migration.postcopy import fault_handler as pager
from computemesh.node_agent.migration.postcopy import hugepages as large_pages
from computemesh.node_agent.migration.postcopy import session as pipes
from computemesh.node_agent.migration.postcopy.session import MemoryKept, MemoryLater
from computemesh.node_agent.migration.transfer.archive import MANIFEST
from computemesh.node_agent.platforms import processes as reins
from computemesh.node_agent.platforms.processes import KILL, adopt_orphans, end_child, end_children, kill_tree, tree_of

MODULE = (sys.executable, "-m")
START_SECONDS = 60.0
SWEEP_SECONDS = 10.0
STEPPED_BACK = "19"
DAMAGED = "it was damaged as it was to be saved"


Done = tuple[dict[str, Any], int | None]
"""What is answered, and a descriptor that goes along."""


class Mover:
    """Does what its agent says, each order in a thread of its own."""

    module: tuple[str, ...] = MODULE
    """The command that runs a module of ours."""
    early = True
    """The program that gives memory starts before anybody stands still for it."""

    def __init__(self, wire: socket.socket, house: House, program: str) -> None:
        self._wire, self._house, self._program = wire, house, program
        self._root = f"{house.place}/root"
        self._capsules: dict[str, int] = {}
        self._later: dict[int, MemoryLater] = {}
        """By process: those who may not have all of their memory yet."""
        self._pages: dict[str, socket.socket] = {}
        """By name: where CRIU is to speak of memory that will follow who leaves."""
        self._awaited: dict[str, MemoryLater] = {}
        """By name: the memory of those who come."""
        self._kept: dict[str, MemoryKept] = {}
        """By name: the memory of those who have left without it."""
        self._reasons: dict[int, str] = {}
        """By process: why it was ended here."""
        self._too_full: dict[int, int] = {}
        """By process that was ended for it: what all had on the disk."""
        self._names = threading.Condition()
        self._saying = threading.Lock()
        self._surveyor = preflight.Surveyor(house, program)
        self._verbs: dict[Verb, Callable[[Order], Done]] = {
            Verb.LAUNCH: self._launch,
            Verb.RENAME: self._rename,
            Verb.EXAMINE: self._examine,
            Verb.ROOM: self._room,
            Verb.CHECK: self._check,
            Verb.PAGES: self._follow_later,
            Verb.DUMP: self._dump,
            Verb.RESTORE: self._restore,
            Verb.ALIVE: lambda order: ({"alive": order.name in self._capsules}, None),
            Verb.CLEAR: self._clear,
            Verb.END: self._end,
            Verb.GRAPHICS: self._give_back_graphics,
        }

    def serve(self) -> None:
        """Obey until the agent is gone."""
        while packet := self._wire.recv(LONGEST):
            order = msgspec.json.decode(packet, type=Order)
            threading.Thread(target=self._obey, args=(order,), daemon=True).start()

    def _obey(self, order: Order) -> None:
        try:
            for name in (order.name, *([order.to] if order.verb is Verb.RENAME else [])):
                capsule_folder.check(name)
            data, given = self._verbs.get(order.verb, _refuse)(order)
        except MigrationError as error:
            self._say(Answer(order.number, str(error)))
        except Exception as error:  # the agent waits for an answer, whatever it is
            self._say(Answer(order.number, f"{type(error).__name__}: {error}"))
        else:
            self._say(Answer(order.number, data=data), given)

    def _say(self, what: Answer | Ended, given: int | None = None) -> None:
        with self._saying, contextlib.suppress(OSError):  # the agent may be gone; then all ends
            socket.send_fds(self._wire, [msgspec.json.encode(what)], [] if given is None else [given])
        if given is not None:
            os.close(given)

    def _folder(self, name: str) -> Path:
        return Path(self._house.tasks, name)

    def _images(self, name: str) -> Path:
        return Path(self._house.place, "images", name)

    def _opened(self, name: str) -> int:
        return os.open(self._images(name), os.O_RDONLY | os.O_DIRECTORY)

    def _process(self, name: str) -> int:
        with self._names:
            if name not in self._capsules:
                raise MigrationError(f"the capsule {name} has ended")
            return self._capsules[name]

    def _follow(self, name: str, process: int) -> dict[str, Any]:
        with self._names:
            self._capsules[name] = process
        threading.Thread(target=self._wait, args=(process,), daemon=True).start()
        return {"pid": process}

    def _wait(self, process: int) -> None:
        """Tell the agent how a capsule ended; its name may have changed meanwhile."""
        with contextlib.suppress(ChildProcessError):  # all end at once, and the sweep was quicker
            _, status, used = os.wait4(process, 0)
            code = os.waitstatus_to_exitcode(status)
            if (later := self._later.pop(process, None)) is not None:
                later.give_up()
            with self._names:
                name = next(name for name, each in self._capsules.items() if each == process)
                del self._capsules[name]
                self._names.notify_all()
            # Its first process cannot end by a signal of its own, and says 128 and the signal instead.
            code, why = 128 - code if code > 128 else code, self._reasons.pop(process, "")
            self._say(Ended(name, code, used.ru_utime + used.ru_stime, why, self._too_full.pop(process, 0)))

    # ------------------------------------------------------------ the verbs

    def _launch(self, order: Order) -> tuple[dict[str, Any], None]:
        refresh_network(self._house)
        folder = capsule_folder.make(self._house, order.name)
        done = subprocess.run(
            [*self.module, launcher.__name__, order.name],
            input=msgspec.json.encode(self._house),
            capture_output=True,
            timeout=START_SECONDS,
            check=False,
        )
        said: dict[str, Any] = {"error": done.stderr.decode(errors="replace").strip()[-300:]}
        if done.returncode == 0:
            said = json.loads(done.stdout)
        if said.get("error"):
            shutil.rmtree(folder, ignore_errors=True)
            raise MigrationError(f"a movable capsule cannot be started: {said['error']}")
        return self._follow(order.name, said["pid"]), None

    def _rename(self, order: Order) -> tuple[dict[str, Any], None]:
        with self._names:
            if order.name not in self._capsules:
                raise MigrationError(f"the capsule {order.name} has ended")
            self._folder(order.name).rename(self._folder(order.to))
            self._capsules[order.to] = self._capsules.pop(order.name)
        return {}, None

    def _examine(self, order: Order) -> Done:
        self._wait_for_memory(order.name)
        process, images = self._process(order.name), self._empty_images(order.name)
        found = self._surveyor.of_capsule(process, self._folder(order.name))
        (images / MANIFEST).write_bytes(msgspec.json.encode(found))
        about = {"memory": found.memory, "graphics": bool(found.graphics), "post_copy": pipes.can_hold(found.memory)}
        return about, self._opened(order.name)

    def _room(self, order: Order) -> Done:
        self._folder(order.name).mkdir(mode=0o700)
        images = self._empty_images(order.name)
        if self.early:
            self._awaited[order.name] = self._memory_in(images)
        return {}, self._opened(order.name)

    def _memory_in(self, images: Path) -> MemoryLater:
        return MemoryLater((*self.module, pager.__name__), images)

    def _empty_images(self, name: str) -> Path:
        images = self._images(name)
        shutil.rmtree(images, ignore_errors=True)
        images.mkdir(mode=0o700)
        return images

    def _check(self, order: Order) -> tuple[dict[str, Any], None]:
        wanted = msgspec.json.decode((self._images(order.name) / MANIFEST).read_bytes(), type=preflight.Manifest)
        if why := preflight.why_not(wanted, self._surveyor.as_here(wanted)):
            raise MigrationError(why)
        return {}, None

    def _follow_later(self, order: Order) -> Done:
        if order.name in self._awaited:
            return {}, self._awaited[order.name].asks()
        self._pages[order.name], agents = socket.socketpair()
        return {}, agents.detach()

    def _dump(self, order: Order) -> tuple[dict[str, Any], None]:
        self._save(order.name, self._pages.pop(order.name, None))
        return {}, None

    def _save(self, name: str, pages: socket.socket | None = None) -> None:
        """Save a capsule, but for the memory of which CRIU is to speak by `pages`."""
        process, images = self._process(name), self._images(name)
        command = criu.dumping(self._program, process, images, externals(self._house, str(self._folder(name))))
        # Should CRIU end in the middle of changing it, it crashes.
        self._reasons[process] = DAMAGED
        if pages is None:
            criu.dump(command, images)
        else:
            self._kept[name] = MemoryKept(command, images, pages)
            # Else CRIU would let it go on should the other machine fail, and only the scheduler may.
            reins.freeze([process])
        del self._reasons[process]

    def _restore(self, order: Order) -> tuple[dict[str, Any], None]:
        refresh_network(self._house)
        folder, images = self._folder(order.name), self._images(order.name)
        capsule_folder.give(self._house, folder)
        later, process = self._awaited.pop(order.name, None) or self._memory_in(images), 0
        try:
            later.wait()
            seen = externals(self._house, str(folder))
            process = criu.restore(self._program, images, self._root, seen, later.gives)
            later.hold()
            self._inspect(process, folder)
        except BaseException as error:
            if process:
                end_child(process)
            lacked = not later.gives() and not later.done()
            later.give_up()
            if lacked:  # CRIU says only that nobody answers it
                raise MigrationError(later.why) from error
            raise
        self._later[process] = later
        threading.Thread(target=self._complete, args=(process, later), daemon=True).start()
        if self._house.lower_priority and not self._house.dedicated:
            # Of its own session's making, and so without the low priority of the one before.
            with contextlib.suppress(OSError):
                Path(f"/proc/{process}/autogroup").write_text(STEPPED_BACK, "ascii")
        return self._follow(order.name, process) | {"giver": later.pid}, None

    def _inspect(self, process: int, folder: Path) -> None:
        if what := inspection.strange(process, self._house, str(folder)):
            raise MigrationError(f"what came is no capsule as they are here: it has {what}")

    def _complete(self, process: int, later: MemoryLater) -> None:
        """See to it that a capsule gets all of its memory, or ends."""
        if later.done():
            later.let_go()
            # Of this thread alone: nobody waits for the rest.
            os.setpriority(os.PRIO_PROCESS, 0, 19)
            large_pages.give_back(process)
        elif process in self._later:
            self._reasons[process] = later.why
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, KILL)

    def _wait_for_memory(self, name: str) -> bool:
        later = self._later.get(self._capsules.get(name, 0))
        return later is None or later.done()

    def _let_go(self, name: str) -> None:
        """Have CRIU be done with a copy whose memory was to follow it, from here or to here."""
        if (pages := self._pages.pop(name, None)) is not None:
            pages.close()
        if (kept := self._kept.pop(name, None)) is not None:
            kept.end()
        if (later := self._awaited.pop(name, None)) is not None:
            later.give_up()

    def _give_back_graphics(self, order: Order) -> tuple[dict[str, Any], None]:
        graphics.give_back(tree_of(self._process(order.name)))
        return {}, None

    def _clear(self, order: Order) -> tuple[dict[str, Any], None]:
        whole = self._wait_for_memory(order.name) and order.name in self._capsules
        self._let_go(order.name)
        shutil.rmtree(self._images(order.name), ignore_errors=True)
        return {"whole": whole}, None

    def _end(self, order: Order) -> tuple[dict[str, Any], None]:
        self._let_go(order.name)
        with self._names:
            process = self._capsules.get(order.name)
            if process is not None:
                kill_tree(process)
                self._names.wait_for(lambda: order.name not in self._capsules, SWEEP_SECONDS)
        shutil.rmtree(self._images(order.name), ignore_errors=True)
        shutil.rmtree(self._folder(order.name), ignore_errors=True)
        return {}, None


def _refuse(order: Order) -> Done:
    raise MigrationError(f"only an agent that is root can order {order.verb}")


def ready(house: House, program: str) -> Answer:
    """Return a mover's first word: who it is, and what it has."""
    about = {"pid": os.getpid(), "user": house.user, "version": criu.version_of(program)}
    return Answer(0, data=about | {"graphics": graphics.look(program).about})


def main() -> None:
    """Serve one agent."""
    # sudo and login give root supplementary groups. CRIU would pass them on to a restored task that had none.
    os.setgroups([])
    adopt_orphans()
    for number in (signal.SIGINT, signal.SIGTERM):
        # The agent's end is ours, and comes over the socket. Not ignored: what CRIU starts would ignore it too, and
        # it ends a helper of its own by SIGTERM.
        signal.signal(number, lambda *_: None)
    wire = socket.socket(fileno=int(sys.argv[1]))
    wire.set_inheritable(False)
    start = msgspec.json.decode(wire.recv(LONGEST), type=Start)
    if start.house.lower_priority and not start.house.dedicated:
        # What it does for those who leave is in the way of the owner who came.
        os.setpriority(os.PRIO_PROCESS, 0, 10)
    try:
        build(start.house)
    except OSError as error:
        wire.send(msgspec.json.encode(Answer(0, f"this machine's kernel refuses what capsules need: {error}")))
        return
    wire.send(msgspec.json.encode(ready(start.house, start.criu)))
    with contextlib.suppress(OSError):
        Mover(wire, start.house, criu.able(start.criu, start.house.place, start.house.user)).serve()
    end_children(SWEEP_SECONDS)


if __name__ == "__main__":
    main()

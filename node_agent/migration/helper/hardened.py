"""A mover whose agent is not believed: it is taken for an attacker with its user's rights.

It names capsules and nothing else. CRIU does as an image says, as root; so only images are made anew that root's own
program has written, here or on another machine, and that nobody could change on their way.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration import compatibility as preflight
from computemesh.node_agent.migration.compatibility import Manifest
from computemesh.node_agent.migration.container.mounts import House
from computemesh.node_agent.migration.helper.protocol import LONGEST, Order, Verb
from computemesh.node_agent.migration.helper.server import Done, Mover
from computemesh.node_agent.migration.postcopy.transport import Pages, follow
from computemesh.node_agent.migration.snapshots.store import checked
from computemesh.node_agent.migration.transfer import protocol as crossing
from computemesh.node_agent.migration.transfer.archive import END, MANIFEST, make_room, receive, send_files, send_images
from computemesh.node_agent.migration.transfer.hmac import Kept, Sealed, key_for, key_for_image
from computemesh.node_agent.migration.transfer.stream import Wire
from computemesh.node_agent.platforms import processes as reins
from computemesh.node_agent.platforms.processes import kill_tree
from computemesh.sandbox import scratch
from computemesh.security.certificates import Peer, Role

AGENT = Peer(Role.NODE, "this machine's agent", 0)
MOST_ORDERS = 64
"""At once."""
MOST_CAPSULES = 1024
LONGEST_MANIFEST = 16 << 20
ALLOWED = (
    Verb.LAUNCH, Verb.RENAME, Verb.EXAMINE, Verb.ROOM, Verb.CHECK, Verb.DUMP, Verb.RESTORE, Verb.ALIVE, Verb.CLEAR,
    Verb.END, Verb.GRAPHICS,
)  # fmt: skip


class GuardedMover(Mover):
    """Serves one agent that is not root; `secret` is the key of `enabled.Settings`."""

    early = False  # it could have any number started, and none come: `TAKE` starts it

    def __init__(self, wire: socket.socket, house: House, program: str, secret: str) -> None:
        super().__init__(wire, house, program)
        self._surveyor = preflight.Surveyor(house, program, packages=dict)
        self._secret = secret
        self._given: dict[int, int] = {}
        """Descriptors that came along, by the order's number."""
        self._orders = threading.BoundedSemaphore(MOST_ORDERS)
        self._following = threading.BoundedSemaphore(MOST_ORDERS)
        """Those whose memory follows them, from here or to here."""
        self._images_of: defaultdict[str, threading.RLock] = defaultdict(threading.RLock)
        """Held by whoever writes or reads a capsule's images."""
        self._sound: set[str] = set()
        """Capsules whose images are root's own work."""
        self._expected: dict[str, tuple[Manifest, str]] = {}
        """What was said of those that come, and the number that seals them."""
        # Named one by one: what an agent of root's may order besides could be more than others may.
        self._verbs = {verb: self._verbs[verb] for verb in ALLOWED} | {
            Verb.SEND: self._send,
            Verb.FILE: self._file,
            Verb.TAKE: self._take,
            Verb.FREEZE: self._at_once(lambda process: reins.freeze([process])),
            Verb.THAW: self._at_once(reins.thaw),
            Verb.INTERRUPT: self._at_once(reins.interrupt),
            Verb.KILL: self._at_once(kill_tree),
        }

    def serve(self) -> None:
        """Obey until the agent is gone."""
        threading.Thread(target=self._hold_disk, daemon=True).start()
        while True:
            packet, given, _, _ = socket.recv_fds(self._wire, LONGEST, 1)
            if not packet:
                return
            order = msgspec.json.decode(packet, type=Order)
            if given:
                self._given[order.number] = given[0]
            if order.verb in (Verb.FREEZE, Verb.THAW, Verb.INTERRUPT, Verb.KILL):
                # In their order, and before anything that takes long.
                self._obey(order)
            else:
                self._orders.acquire()
                threading.Thread(target=self._obey_and_make_room, args=(order,), daemon=True).start()

    def _obey_and_make_room(self, order: Order) -> None:
        try:
            self._obey(order)
        finally:
            self._orders.release()

    def _obey(self, order: Order) -> None:
        try:
            super()._obey(order)
        finally:
            if (left := self._given.pop(order.number, None)) is not None:
                os.close(left)

    def _at_once(self, act: Callable[[int], object]) -> Callable[[Order], Done]:
        def obey(order: Order) -> Done:
            act(self._process(order.name))
            return {}, None

        return obey

    def _agents(self, order: Order) -> Wire:
        """Return the stream that came with an order."""
        if order.number not in self._given:
            raise MigrationError("nothing to write to or read from came along")
        return Wire(socket.socket(fileno=self._given.pop(order.number)), AGENT)

    def _launch(self, order: Order) -> tuple[dict[str, Any], None]:
        self._must_have_room()
        return super()._launch(order)

    def _must_have_room(self) -> None:
        if len(self._capsules) + len(self._awaited) >= MOST_CAPSULES:
            raise MigrationError(f"this agent has {MOST_CAPSULES} capsules already")

    def _take_place(self, held: contextlib.ExitStack) -> None:
        """Let the memory of one more follow it."""
        if not self._following.acquire(blocking=False):
            raise MigrationError(f"the memory of {MOST_ORDERS} capsules follows them already")
        held.callback(self._following.release)

    def _let_follow(self, held: contextlib.ExitStack, wire: Wire, pages: Wire) -> None:
        """Carry memory between the agent and CRIU, in a thread of its own that lets go of what is `held` at the end."""

        def carry(held: contextlib.ExitStack) -> None:
            with held:
                follow(wire, pages)

        threading.Thread(target=carry, args=(held.pop_all(),), daemon=True).start()

    # ------------------------------------------------------------ away from here

    def _examine(self, order: Order) -> Done:
        with self._images_of[order.name]:
            self._sound.discard(order.name)
            said, folder = super()._examine(order)
            if folder is not None:
                os.close(folder)
            return said, os.open(self._images(order.name) / MANIFEST, os.O_RDONLY)

    def _dump(self, order: Order) -> tuple[dict[str, Any], None]:
        with self._images_of[order.name]:
            done = super()._dump(order)
            self._sound.add(order.name)
            return done

    def _send(self, order: Order) -> Done:
        name, folder, ours, theirs = order.name, self._folder(order.name), None, None
        with contextlib.ExitStack() as held:
            wire = held.enter_context(contextlib.closing(self._agents(order)))
            if order.to:
                wire = Sealed(wire, key_for(self._secret, order.to, name))
            if order.follows:
                if not order.to:  # CRIU, which is root, would do as the agent says
                    raise MigrationError("memory follows only to a machine that has this one's key")
                self._take_place(held)
                ours, theirs = map(held.enter_context, socket.socketpair())
            with self._images_of[name], crossing.opened([self._opened(name)]) as images:
                figures = crossing.send(wire, images, folder, lambda: self._save(name, theirs), order.follows)
            if ours is not None:
                self._let_follow(held, wire.behind(leaves=True), Pages(ours.detach()))
        return figures, None

    def _file(self, order: Order) -> Done:
        key = key_for_image(self._secret, checked(order.to), order.name)
        wire = self._agents(order)
        sealed = Kept(wire, key)
        try:
            with self._images_of[order.name], crossing.opened([self._opened(order.name)]) as images:
                make_room(images, self._manifest(order.name).memory)
                wire.say()
                wire.hear()
                self._save(order.name)
                send_files(sealed, self._folder(order.name))
                wire.say()
                if self._house.lower_priority and not self._house.dedicated:
                    # Of this thread alone. The task waits no more: the rest is in nobody's way.
                    os.setpriority(os.PRIO_PROCESS, 0, 19)
                send_images(sealed, images)
                sealed.send(END)
                return {}, None
        finally:
            wire.close()

    # ------------------------------------------------------------ from elsewhere to here

    def _room(self, order: Order) -> Done:
        with self._images_of[order.name]:
            self._sound.discard(order.name)
            _, folder = super()._room(order)
            if folder is not None:
                os.close(folder)
            return {}, os.open(self._images(order.name) / MANIFEST, os.O_WRONLY | os.O_CREAT, 0o600)

    def _manifest(self, name: str) -> Manifest:
        with (self._images(name) / MANIFEST).open("rb") as file:
            return msgspec.json.decode(file.read(LONGEST_MANIFEST), type=Manifest)

    def _check(self, order: Order) -> tuple[dict[str, Any], None]:
        wanted = self._manifest(order.name)
        if why := preflight.why_not(wanted, self._surveyor.as_here(wanted)):
            raise MigrationError(why)
        asked = secrets.token_hex(16)
        self._expected[order.name] = (wanted, asked)
        return {"seal": asked}, None

    def _take(self, order: Order) -> Done:
        if order.name not in self._expected:
            raise MigrationError(f"{order.name} is not expected")
        (wanted, asked), name = self._expected.pop(order.name), order.name
        with contextlib.ExitStack() as held:
            agent = held.enter_context(contextlib.closing(self._agents(order)))
            wire = Sealed(agent, key_for(self._secret, asked, name))
            if order.follows:
                self._take_place(held)
            with self._images_of[name], crossing.opened([self._opened(name)]) as images:
                self._sound.discard(name)
                self._must_have_room()
                if name in self._awaited:
                    raise MigrationError(f"{name} has come already")
                later = self._awaited[name] = self._memory_in(self._images(name))
                try:
                    receive(wire, images, self._folder(name), wanted.disk + crossing.SLACK)
                except BaseException:
                    self._let_go(name)
                    raise
                self._sound.add(name)
            if order.follows:
                self._let_follow(held, wire.behind(leaves=False), Pages(later.asks()))
        return {}, None

    def _restore(self, order: Order) -> tuple[dict[str, Any], None]:
        with self._images_of[order.name]:
            if order.name not in self._sound or order.name in self._capsules:
                raise MigrationError(f"there are no images of {order.name} that root's own program made")
            self._sound.discard(order.name)
            return super()._restore(order)

    # ------------------------------------------------------------ what the agent cannot see

    def _hold_disk(self) -> None:
        """Hold what capsules have on the disk to what the agent has said, for ever: end the one that has most."""
        work = Path(self._house.tasks).parent
        while True:
            began = time.monotonic()
            used = scratch.usage(work)
            fullest = scratch.largest_over_limit(used, self._house.largest_file)
            if fullest is not None:
                with contextlib.suppress(MigrationError):
                    process = self._process(fullest.rpartition("/")[2])
                    self._too_full[process] = sum(used.values())
                    kill_tree(process)
            # With very many files less often: to count them is not to cost more than a twentieth of a core.
            time.sleep(max(1.0, 20 * (time.monotonic() - began)))

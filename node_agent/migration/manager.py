"""Sends this machine's movable capsules to other nodes' agents, and takes theirs.

A capsule that travels is at no moment alive twice. Its source stops it, sends it, and lets it go on by itself as long
as it has not told the target to speak. The target then says ``arrived`` to the scheduler, which alone decides which of
the two copies, both of them stopped, goes on.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import threading
import time
from asyncio import Future
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any
from weakref import WeakSet

from computemesh import config
from computemesh.node_agent.migration import Held, MigrationError, Refused
from computemesh.node_agent.migration import self_test as proving
from computemesh.node_agent.migration.helper.protocol import Inspection
from computemesh.node_agent.migration.postcopy.transport import follow
from computemesh.node_agent.migration.registry import Capsule, Stock, Surroundings, must_live
from computemesh.node_agent.migration.snapshots.manager import Saving
from computemesh.node_agent.migration.transfer import protocol as crossing
from computemesh.node_agent.migration.transfer import relay as courier
from computemesh.node_agent.migration.transfer.protocol import Offer
from computemesh.node_agent.migration.transfer.stream import Wire, address, listen, port_of
from computemesh.node_agent.platforms.processes import kill_tree, walk_tree
from computemesh.protocol.agent import (
    MigrationResolved,
    MigrationStatus,
    PrepareMigration,
    PruneSnapshots,
    StartMigration,
    TakeSnapshot,
)
from computemesh.protocol.base import Message
from computemesh.protocol.worker import AdoptProcess, ProcessExited, ProcessStarted, SignalProcess, StartProcess
from computemesh.security.allowlist import Allowlist, AllowlistUpdate
from computemesh.security.certificates import MeshSSLContext, Role
from computemesh.security.credentials import Identity

logger = logging.getLogger("computemesh.node_agent")

EXPECTED_SECONDS = 5.0
"""How long a capsule that comes waits for the driver to announce it."""
FORGOTTEN_SECONDS = 300.0
"""After which an announced capsule no longer counts as such."""
UNSAID = 100
SOON = 128 << 20
"""Bytes of memory that have followed as soon as they could have been sent before: from a machine that may go, too."""
MOST_CONVERSATIONS = 32
"""With other agents at once; further ones are turned away."""


class Carrier:
    """One agent's; all methods are called on its loop."""

    def __init__(self, identity: Identity, around: Surroundings, random: Random) -> None:
        self._identity, self._around = identity, around
        self.stock = Stock(around, random)
        self._saving = Saving(identity.directory / "images", self.stock, around, self._connected, self._tell)
        self._server: socket.socket | None = None
        self._opened = asyncio.Event()
        self._announced: dict[str, Future[PrepareMigration]] = {}
        """By the move's transfer_id."""
        self._under_way: dict[str, Wire] = {}
        """Conversations, by the move's transfer_id."""
        self._arriving: set[str] = set()
        """Names of capsules that come, until they are here or nothing is left of them."""
        self._unsaid: list[MigrationStatus] = []
        """Words about moves that came to nothing, and about images, while there was no connection to the driver."""
        self._talking = 0
        self.user = 0
        """Who capsules are."""
        self._allowlist = Allowlist()
        self._verified: WeakSet[Wire] = WeakSet()
        self._verifying = threading.Lock()
        """Outgoing connections are verified in threads."""

    def update_allowlist(self, update: AllowlistUpdate) -> None:
        """Apply `update` and close the connections of revoked nodes."""
        with self._verifying:
            self._allowlist.apply(update)
            for wire in self._verified:
                if not self._allowlist.may_stay(wire.peer):
                    wire.hang_up()

    def _verify(self, wire: Wire) -> None:
        with self._verifying:
            if not self._allowlist.may_connect(wire.peer):
                raise MigrationError(f"the certificate of {wire.peer.name} was revoked or is not on the driver's list")
            self._verified.add(wire)

    async def open(self, find: Callable[[], proving.Ability]) -> None:
        """Find out whether this machine can move tasks, and take those of others from now on if it can."""
        try:
            ability = await self.stock.in_thread(find)
        except MigrationError as error:
            logger.info("running tasks cannot move to or from this machine: %s", error)
        except Exception:  # whatever is wrong with it, the agent does without
            logger.exception("running tasks cannot move to or from this machine")
        else:
            logger.info("running tasks can move to and from this machine, by CRIU %s", ability.version)
            self.stock.available, self.stock.privileged, self.user = True, os.geteuid() == 0, ability.user
            self._server = listen()
            self._server.setblocking(False)
            context = self._identity.server_context((Role.NODE,))
            asyncio.get_running_loop().add_reader(self._server, self._accept, self._server, context)
        finally:
            self._opened.set()

    @property
    def opened(self) -> bool:
        """Whether that is known, and no process of the trial is left."""
        return self._opened.is_set()

    @property
    def apart(self) -> bool:
        """Whether the agent lacks the privileges to signal migratable tasks or to add them to its cgroup."""
        return not self.stock.privileged

    async def can(self) -> bool:
        """Return whether this machine can move tasks, once that is known."""
        await self._opened.wait()
        return self.stock.available

    @property
    def address(self) -> str:
        """Where other agents reach this one; empty while it takes no capsules."""
        if self._server is None or self.stock.held or self._around.house() is None:
            return ""
        return address(self._around.host(), port_of(self._server))

    def hear(self, message: Message) -> None:
        """Do what the driver or the worker says."""
        match message:
            case PrepareMigration(transfer_id=transfer_id):
                announced = self._announcement(transfer_id)
                if not announced.done():
                    announced.set_result(message)
            case TakeSnapshot() | PruneSnapshots():
                self._saving.hear(message)
            case StartMigration(snapshots=images) if images:
                self._saving.hear(message)
            case StartMigration():
                self.stock.begin(self._depart(message))
            case MigrationResolved(transfer_id=transfer_id, resume=stays):
                self.stock.begin(self._settle(transfer_id, stays))
            case StartProcess(name=name):
                self.stock.begin(self.stock.start(name))
            case AdoptProcess(name=name):
                self._adopt(name)
            case SignalProcess(name=name, signal=number):
                self.stock.signal(name, number)

    def say_again(self) -> None:
        """The driver is there again, and may not have heard what was said last."""
        unsaid, self._unsaid = self._unsaid, []
        for said in unsaid:
            self._around.to_driver(said)
        for capsule in self.stock.capsules.values():
            if capsule.said:
                self._around.to_driver(capsule.said)
        self._saving.ask()

    async def departed(self, order: float, patience: float) -> None:
        """Wait until all capsules have left: `order` seconds until they are told where to, `patience` in all."""
        began = quiet = time.monotonic()
        while capsules := self.stock.capsules.values():
            now = time.monotonic()
            if any(each.transfer_id and not each.arrived for each in capsules):
                # The scheduler sends the next ones when these have gone.
                quiet = now
            if now - began > patience or now - quiet > order:
                return
            await asyncio.sleep(0.05)

    def freeze(self) -> None:
        """Stop all capsules at once: the machine's owner is there."""
        self.stock.freeze()
        self._saving.stop()

    def thaw(self) -> None:
        """Let them go on."""
        self.stock.thaw()

    def process_of(self, name: str) -> int | None:
        """Return the first process of the capsule with this folder."""
        return next((capsule.pid for capsule in self.stock.everyone() if capsule.name == name), None)

    def kill(self, process: int) -> None:
        """End a process of ours and all below it, in a capsule or not."""
        for capsule in self.stock.everyone() if self.apart else ():
            if process in walk_tree(capsule.pid):
                self.stock.kill(capsule)
                return
        kill_tree(process)

    async def end(self) -> None:
        """End all capsules and moves: their worker has ended."""
        for wire in self._under_way.values():
            wire.hang_up()
        self._saving.stop()
        await self.stock.end()

    async def close(self) -> None:
        """End for good."""
        if self._server is not None:
            asyncio.get_running_loop().remove_reader(self._server)
            self._server.close()
            self._server = None
        await self.end()
        self._saving.close()
        await self.stock.close()

    async def _settle(self, transfer_id: str, stays: bool) -> None:
        capsule = next((each for each in self.stock.capsules.values() if each.transfer_id == transfer_id), None)
        if transfer_id in self._under_way and (capsule is None or capsule.said is None):
            # It was called off: with the connection's end its source lets it go on, and its target ends it.
            self._under_way[transfer_id].hang_up()
        elif capsule is None:
            logger.info("nothing is left here of the move %s", transfer_id)
        elif stays:
            if transfer_id in self._under_way:
                self._under_way[transfer_id].hang_up()
            async with capsule.images:  # CRIU may still hold its memory for the other copy
                self.stock.go_on(capsule)
        else:
            capsule.moved = not capsule.arrived
            await self.stock.remove(capsule.name)

    # ------------------------------------------------------------ away from here

    def _connected(self, to: str) -> Wire:
        """Speak to the agent at an address; blocks."""
        wire = Wire.to(to, self._identity.client_context((Role.NODE,)))
        try:
            self._verify(wire)
        except MigrationError:
            wire.close()
            raise
        wire.rate = self._around.rate
        return wire

    async def _depart(self, order: StartMigration) -> None:
        capsule = self.stock.capsules.get(order.name)
        if capsule is None or capsule.transfer_id:
            self._failed(order.transfer_id, f"{order.name} has ended here, or is on its way already")
            return
        capsule.transfer_id, capsule.said = order.transfer_id, None
        self._tell(MigrationStatus(transfer_id=order.transfer_id, phase="started"))
        self._saving.give_way(order.name)
        try:
            async with capsule.images:
                await self._send(capsule, order)
        except Exception as error:  # whatever it is, the task must not stand still for it
            logger.log(
                logging.INFO if isinstance(error, MigrationError) else logging.ERROR,
                "%s stays here: %s",
                order.name,
                error,
            )
            fault = "task" if isinstance(error, Held) else "target" if isinstance(error, Refused) else ""
            fault = "" if capsule.still else fault
            self.stock.go_on(capsule)
            self._failed(order.transfer_id, str(error), fault)
        finally:
            self._under_way.pop(order.transfer_id, None)

    def _failed(self, transfer_id: str, why: str, fault: str = "") -> None:
        self._tell(
            MigrationStatus(transfer_id=transfer_id, phase="failed", text=why, data={"fault": fault} if fault else {})
        )

    def _tell(self, said: MigrationStatus) -> None:
        """Tell the driver, now or when it is there again."""
        if not self._around.to_driver(said):
            self._unsaid = [*self._unsaid[-UNSAID:], said]

    async def _send(self, capsule: Capsule, order: StartMigration) -> None:
        """Send a capsule; when this returns it stands still here, and only the scheduler's word lets it go on."""
        stock, house, helper = self.stock, self._around.house(), self.stock.helper()
        if house is None:
            raise MigrationError("its worker has ended")
        try:
            found, manifest_fd = await stock.in_thread(helper.inspect, capsule.name)
        except MigrationError as error:
            raise Held(str(error)) from None
        capsule.graphics = found.uses_gpu
        follows = not capsule.heavy and self._may_follow(found, order)
        with crossing.closing_fd(manifest_fd):
            try:
                wire = await stock.in_thread(self._connected, order.destination)
                self._under_way[capsule.transfer_id] = wire
                pages: Wire | None = None
                try:
                    offered = Offer(capsule.name, capsule.transfer_id, follows)
                    manifest = await stock.in_thread(courier.needs_in, manifest_fd)
                    welcome = await stock.in_thread(crossing.offer, wire, offered, manifest)
                    follows = welcome.get("post_copy") is True
                    capsule.heavy, capsule.still = capsule.heavy or follows, True
                    save = partial(helper.send, capsule.name, str(welcome["seal"]), follows)
                    figures, pages = await stock.in_thread(courier.send, wire, save, follows)
                    self._say(capsule, "sent", figures)
                    if follows:
                        await stock.in_thread(crossing.let_follow, wire, figures, pages)
                    else:
                        await stock.in_thread(crossing.let_speak, wire, figures)
                finally:
                    wire.close()
                    if pages is not None:
                        pages.close()
            finally:
                with contextlib.suppress(MigrationError):
                    await stock.in_thread(helper.release, capsule.name)

    def _may_follow(self, found: Inspection, order: StartMigration) -> bool:
        """Return whether the memory of a capsule that was examined may stay a while, and follow it."""
        if found.uses_gpu or not found.supports_post_copy or not config.get("agent.post-copy"):
            return False
        return order.post_copy or found.memory < SOON

    # ------------------------------------------------------------ from elsewhere to here

    def _announcement(self, transfer_id: str) -> Future[PrepareMigration]:
        if transfer_id not in self._announced:
            loop = asyncio.get_running_loop()
            self._announced[transfer_id] = loop.create_future()
            loop.call_later(FORGOTTEN_SECONDS, self._announced.pop, transfer_id, None)
        return self._announced[transfer_id]

    def _accept(self, server: socket.socket, context: MeshSSLContext) -> None:
        with contextlib.suppress(OSError):
            plain, _ = server.accept()
            if self._talking >= MOST_CONVERSATIONS:
                plain.close()
            else:
                plain.setblocking(True)
                self.stock.begin(self._converse(plain, context))

    async def _converse(self, plain: socket.socket, context: MeshSSLContext) -> None:
        self._talking += 1
        try:
            wire = await self.stock.in_thread(Wire.over, plain, context, True)
            try:
                await self._take(wire)
            except Exception as error:  # likewise
                why = str(error) or type(error).__name__
                logger.info("a capsule from %s is not taken: %s", wire.peer.name, why)
                with contextlib.suppress(MigrationError):
                    await self.stock.in_thread(wire.refuse, why)
            finally:
                wire.close()
        except MigrationError as error:
            logger.info("%s", error)
        finally:
            self._talking -= 1

    async def _take(self, wire: Wire) -> None:
        """Take a capsule from another agent, and tell the driver once that one says so."""
        self._verify(wire)
        stock = self.stock
        offered = await stock.in_thread(crossing.hear_offer, wire)
        if (await self._expected(offered, wire.peer.name)).snapshot_only:
            await self._saving.keep_copy(wire, offered)
            return
        self._arriving.add(offered.name)
        try:
            await self._take_in(wire, offered)
        finally:
            self._arriving.discard(offered.name)

    async def _take_in(self, wire: Wire, offered: Offer) -> None:
        stock = self.stock
        manifest = await stock.in_thread(crossing.hear_needs, wire)
        house, helper = self._around.house(), stock.helper()
        if house is None or stock.held:
            raise MigrationError("its owner is there, or it lends nothing")
        if manifest.memory > (room := await stock.in_thread(self._around.room)):
            raise MigrationError(f"{room >> 20} MB are left of the memory that it lends, of {manifest.memory >> 20}")
        self._under_way[offered.transfer_id] = wire
        figures: dict[str, Any] = {}
        follows = offered.follows
        pages: Wire | None = None
        following: Future[None] | None = None
        try:
            with crossing.closing_fd(await stock.in_thread(helper.prepare, offered.name)) as manifest_fd:
                await stock.in_thread(courier.keep_manifest, manifest_fd, manifest)
            nonce = await stock.in_thread(helper.check, offered.name)
            receive = partial(helper.receive, offered.name, follows)
            pages = await stock.in_thread(courier.take, wire, nonce, receive, follows)
            if follows:
                figures, told = await stock.in_thread(wire.hear), time.monotonic()
                following = asyncio.ensure_future(stock.in_thread(follow, wire, pages))
            restored = await stock.in_thread(helper.restore, offered.name)
            capsule = stock.capsules[offered.name] = Capsule(
                offered.name, restored.pid, offered.transfer_id, still=True, arrived=True, follows=follows
            )
            await capsule.images.acquire()
            for process in (capsule.pid, restored.fault_handler_pid):
                self._around.joins(process)
            must_live(capsule)
            if following is None:
                figures = await stock.in_thread(crossing.wait_for_word, wire)
            else:
                figures["frozen"] += time.monotonic() - told
            self._say(capsule, "arrived", figures)
        except Exception as error:  # its source waits for an answer
            if stock.capsules.pop(offered.name, None) is not None or figures:
                # Its source may have left it to the scheduler already.
                self._failed(offered.transfer_id, str(error))
            await stock.remove(offered.name)
            if following is not None:
                await following
            elif pages is not None:
                pages.close()
            raise
        finally:
            self._under_way.pop(offered.transfer_id, None)
        if following is None:
            with contextlib.suppress(MigrationError):  # else the source hears it from the scheduler
                await stock.in_thread(lambda: wire.say(spoken=True))
        else:
            await following
        with contextlib.suppress(MigrationError):
            complete = await stock.in_thread(helper.release, offered.name)
            if capsule.follows and complete:
                self._has_all(capsule, figures)
        capsule.images.release()

    def _has_all(self, capsule: Capsule, figures: dict[str, Any]) -> None:
        """All of a capsule's memory has followed it: it needs its source no more."""
        capsule.follows = False
        try:
            self._say(capsule, "arrived", figures | {"post_copy": False})
        finally:
            if not capsule.still:
                capsule.transfer_id = ""

    async def _expected(self, offered: Offer, source: str) -> PrepareMigration:
        """Let no capsule in that the driver has not announced: an image is code, and says what it may do."""
        try:
            said = await asyncio.wait_for(asyncio.shield(self._announcement(offered.transfer_id)), EXPECTED_SECONDS)
        except TimeoutError:
            raise MigrationError(f"the driver has not announced {offered.name}") from None
        if (said.source, said.name) != (source, offered.name):
            raise MigrationError(f"the driver has announced {said.name} from {said.source}")
        del self._announced[offered.transfer_id]
        # It may come back before the copy that it left here is gone, or from elsewhere when its last source has failed.
        stock, until = self.stock, time.monotonic() + EXPECTED_SECONDS
        while not said.snapshot_only and offered.name in (*stock.capsules, *stock.removing, *self._arriving):
            left = stock.capsules.get(offered.name)
            if time.monotonic() > until or (left is not None and not left.moved):
                raise MigrationError(f"{offered.name} is here already")
            await asyncio.sleep(0.01)
        return said

    def _say(self, capsule: Capsule, what: str, figures: dict[str, Any]) -> None:
        """Tell the driver how a move stands; it decides from then on, so it must hear it."""
        capsule.said = MigrationStatus(transfer_id=capsule.transfer_id, phase=what, data=figures)
        if not self._around.to_driver(capsule.said):
            raise MigrationError("there is no connection to the driver")

    def _adopt(self, name: str) -> None:
        capsule = self.stock.capsules.get(name)
        if capsule is None or not capsule.still:
            gone = ProcessExited(name=name, code=1, text="it is not here, or no longer")
            self._around.to_worker(gone)
            return
        self.stock.go_on(capsule)
        self._around.to_worker(ProcessStarted(name=name))

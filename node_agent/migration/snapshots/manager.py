"""Takes images of this machine's movable capsules, keeps copies of others' images, and has tasks go on from them.

When, where to and from which is the scheduler's to say. Never while the machine's owner is there: what was begun then
is given up at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from socket import socketpair
from typing import Any, BinaryIO, cast
from weakref import WeakValueDictionary

import msgspec

from computemesh import config
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container import mounts as capsule_folder
from computemesh.node_agent.migration.registry import Capsule, Stock, Surroundings
from computemesh.node_agent.migration.snapshots import replication as images_travel
from computemesh.node_agent.migration.snapshots.store import Shelf, checked
from computemesh.node_agent.migration.snapshots.writer import BeginSnapshot, StoreFiles, StoreMemory
from computemesh.node_agent.migration.transfer import protocol as crossing
from computemesh.node_agent.migration.transfer import relay as courier
from computemesh.node_agent.migration.transfer.protocol import Offer
from computemesh.node_agent.migration.transfer.stream import Wire
from computemesh.protocol.agent import MigrationStatus, PruneSnapshots, StartMigration, TakeSnapshot
from computemesh.protocol.channel import Channel, ChannelError, PipeTransport
from computemesh.sandbox.scratch import directory_size

logger = logging.getLogger("computemesh.node_agent")


class WriterProcess:
    """A snapshot writer subprocess. `produce` makes the helper write the snapshot to a file descriptor."""

    def __init__(self, produce: Callable[[int], None]) -> None:
        writer_end, helper_end = socketpair()
        self.stream_fd = writer_end.fileno()
        with writer_end:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "computemesh.node_agent.migration.snapshots.writer"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                pass_fds=[self.stream_fd],
            )
        self.pid = self._process.pid
        transport = PipeTransport(cast(BinaryIO, self._process.stdout), cast(BinaryIO, self._process.stdin))
        self._channel = Channel(transport, None, "snapshot writer")
        self._threads = ThreadPoolExecutor(2, "snapshot")
        self._threads.submit(self._channel.read_responses)
        self._producer = self._threads.submit(courier.done, produce, helper_end)

    def request(self, message: BeginSnapshot | StoreFiles | StoreMemory) -> dict[str, Any]:
        """Run one step and return its statistics. On failure, wait for the helper and raise `MigrationError`."""
        try:
            return self._channel.request(message).decode(dict[str, Any])
        except ChannelError as error:
            self.kill()
            helper_error = self._producer.exception()
            # If the helper failed first, the writer saw only a closed stream.
            if helper_error is not None and courier.SERVICE.name in str(error):
                raise helper_error from None
            raise MigrationError(str(error)) from None

    def kill(self) -> None:
        """Cancel the snapshot."""
        self._process.kill()

    def close(self) -> None:
        """Kill the writer, and wait for it and for the helper's request."""
        with contextlib.suppress(BrokenPipeError), self._process:
            self.kill()
            self._threads.shutdown()


SPARE_DISK = 0.5
"""The part of the disk's free room that images leave."""
OWNER = "the owner of its machine is back"


class Saving:
    """The images on one machine, in `folder`; what was there before is gone. Its methods are called on the loop.

    `connect` speaks to the agent at an address, and blocks; `tell` reaches the driver.
    """

    def __init__(
        self,
        folder: Path,
        stock: Stock,
        around: Surroundings,
        connect: Callable[[str], Wire],
        tell: Callable[[MigrationStatus], None],
    ) -> None:
        self._folder, self._stock, self._around = folder, stock, around
        self._connect, self._tell = connect, tell
        shutil.rmtree(folder, ignore_errors=True)
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By capsule: one thing at a time happens to its images."""
        self._own: dict[str, Shelf] = {}
        """Where images lie that were taken here, by capsule."""
        self._savers: dict[str, WriterProcess] = {}
        self._copies: dict[Wire, str] = {}
        """Conversations about copies, and of which capsule they are."""

    def hear(self, order: TakeSnapshot | PruneSnapshots | StartMigration) -> None:
        """Do what the driver says."""
        match order:
            case TakeSnapshot():
                self._stock.begin(self._save(order))
            case StartMigration():
                self._stock.begin(self._revive(order))
            case PruneSnapshots(name=name, keep=keep):
                for each in [name] if name else self._capsules():
                    self._stock.begin(self._keep_only(each, keep))

    def ask(self) -> None:
        """Ask the driver, which was away, whether what is kept here is still wanted."""
        for name in self._capsules():
            self._say("", "inventory", name=name)

    def stop(self, name: str = "") -> None:
        """Give up what is being done for images of a capsule; without a name, for all."""
        for of in self._savers:
            if name in (of, ""):
                self.give_way(of)
        for wire, of in self._copies.items():
            if name in (of, ""):
                wire.hang_up()

    def give_way(self, name: str) -> None:
        """Give up the image that is being taken of a capsule, if one is: it is to move."""
        if name in self._savers:
            self._savers[name].kill()

    def close(self) -> None:
        """Leave nothing behind."""
        self.stop()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _turn(self, name: str) -> asyncio.Lock:
        return self._turns.setdefault(name, asyncio.Lock())

    def _capsules(self) -> list[str]:
        with contextlib.suppress(OSError):
            return [each.name for each in self._folder.iterdir()]
        return []

    def _room(self) -> int:
        """Return how many bytes images may still take here; blocks."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        free = shutil.disk_usage(self._folder).free * SPARE_DISK
        return max(
            0, min(config.get_bytes("checkpoints.snapshot-quota") - directory_size(str(self._folder)), int(free))
        )

    def _say(self, transfer_id: str, what: str, text: str = "", **data: Any) -> None:
        self._tell(MigrationStatus(transfer_id=transfer_id, phase=what, text=text, data=data))

    def _say_why(self, transfer_id: str, name: str, error: Exception) -> None:
        why = str(error) or type(error).__name__
        logger.log(
            logging.INFO if isinstance(error, MigrationError) else logging.ERROR, "no image of %s: %s", name, why
        )
        self._say(transfer_id, "failed", why)

    # ------------------------------------------------------------ taking one

    async def _save(self, order: TakeSnapshot) -> None:
        try:
            capsule_folder.check(order.name)
            async with self._turn(order.name):
                shelf = self._own.setdefault(order.name, Shelf(self._folder / order.name / checked(order.transfer_id)))
                self._say(order.transfer_id, "saved", name=order.name, **await self._take(order, shelf))
                if order.destination:
                    await self._copy(order, shelf)
        except Exception as error:  # whatever it is, the task goes on
            self._say_why(order.transfer_id, order.name, error)

    async def _take(self, order: TakeSnapshot, shelf: Shelf) -> dict[str, Any]:
        """Take an image; return figures."""
        stock, house = self._stock, self._around.house()
        capsule = stock.capsules.get(order.name)
        if capsule is None or house is None or capsule.transfer_id:
            raise MigrationError("it has ended, or is on its way to another machine")
        async with capsule.images:
            helper = stock.helper()
            inspection, manifest_fd = await stock.in_thread(helper.inspect, order.name)
            with crossing.closing_fd(manifest_fd):
                try:
                    if inspection.memory > (room := await stock.in_thread(self._around.room)):
                        raise MigrationError(
                            f"a snapshot needs {inspection.memory >> 20} MB of memory, but {room >> 20} MB are free"
                        )
                    most = await stock.in_thread(self._room)
                    manifest = await stock.in_thread(courier.needs_in, manifest_fd)
                    if stock.held or capsule.transfer_id:
                        raise MigrationError(OWNER)
                    capsule.graphics = inspection.uses_gpu
                    saver = WriterProcess(partial(helper.snapshot, order.name, order.transfer_id))
                    encoded = msgspec.json.encode(manifest).decode()
                    begin = BeginSnapshot(
                        order.transfer_id, str(shelf.folder), saver.stream_fd, most, house.dedicated, encoded
                    )
                    return await self._taken_by(saver, begin, capsule, shelf)
                finally:
                    with contextlib.suppress(MigrationError):
                        await stock.in_thread(helper.release, order.name)

    async def _taken_by(
        self, saver: WriterProcess, begin: BeginSnapshot, capsule: Capsule, shelf: Shelf
    ) -> dict[str, Any]:
        stock = self._stock
        self._savers[capsule.name] = saver
        self._around.follow(saver.pid)
        self._around.joins(saver.pid)
        whole = False
        try:
            await stock.in_thread(saver.request, begin)
            frozen = await self._stand_still(saver, capsule)
            figures = await stock.in_thread(saver.request, StoreMemory())
            whole = True
        finally:
            del self._savers[capsule.name]
            await stock.in_thread(saver.close)
            self._around.forget(saver.pid)
            if not whole:
                await stock.in_thread(shelf.trim)
        return {**figures, "frozen": frozen}

    async def _stand_still(self, saver: WriterProcess, capsule: Capsule) -> float:
        """Save what must be of one moment; return for how many seconds the task stood still for it."""
        began = time.monotonic()
        capsule.still = True
        try:
            await self._stock.in_thread(saver.request, StoreFiles())
            if not capsule.still:
                raise MigrationError("a move let it go on while it was saved")
        finally:
            self._stock.let_run(capsule)
        return time.monotonic() - began

    async def _copy(self, order: TakeSnapshot, shelf: Shelf) -> None:
        """Have the agent that was named keep the image too; that one tells the driver."""
        if self._stock.held:
            raise MigrationError(OWNER)
        in_thread = self._stock.in_thread
        wire = await in_thread(self._connect, order.destination)
        self._copies[wire] = order.name
        try:
            offered = Offer(order.name, order.transfer_id)
            await in_thread(images_travel.send_copy, wire, offered, shelf, order.transfer_id)
        finally:
            del self._copies[wire]
            wire.close()

    # ------------------------------------------------------------ others'

    async def keep_copy(self, wire: Wire, offered: Offer) -> None:
        """Keep an image that another agent sends.

        Raises:
            MigrationError: there is no room, or the owner is there.
        """
        if self._stock.held:
            raise MigrationError("its owner is there")
        in_thread, images = self._stock.in_thread, self._folder / offered.name
        self._copies[wire] = offered.name
        try:
            async with self._turn(offered.name):
                room = await in_thread(self._room)
                found = await in_thread(images_travel.keep_copy, wire, images, checked(offered.transfer_id), room)
        finally:
            del self._copies[wire]
        self._say(offered.transfer_id, "replicated", name=offered.name, **found)
        await in_thread(wire.say)

    async def _keep_only(self, name: str, keep: tuple[str, ...]) -> None:
        """Remove what is of no use any more."""
        capsule_folder.check(name)
        if not keep:
            self.stop(name)
        async with self._turn(name):
            await self._stock.in_thread(_keep, self._folder / name, keep)
            if name in self._own and not self._own[name].folder.exists():
                # The next one begins with blocks of its own: a copy of this shelf may still be somewhere.
                del self._own[name]

    # ------------------------------------------------------------ going on

    async def _revive(self, order: StartMigration) -> None:
        """Send a task to another agent, or to this one, from the first of its images here that is whole."""
        in_thread = self._stock.in_thread
        try:
            capsule_folder.check(order.name)
            async with self._turn(order.name):
                shelf, image = await in_thread(_first_whole, self._folder / order.name, order.snapshots)
                wire = await in_thread(self._connect, order.destination)
                try:
                    offered = Offer(order.name, order.transfer_id)
                    await in_thread(images_travel.revive, wire, offered, shelf, image)
                finally:
                    wire.close()
        except Exception as error:  # somebody waits for it
            self._say_why(order.transfer_id, order.name, error)


def _shelves(folder: Path) -> list[Shelf]:
    with contextlib.suppress(OSError):
        return [Shelf(each) for each in folder.iterdir()]
    return []


def _keep(folder: Path, images: tuple[str, ...]) -> None:
    for shelf in _shelves(folder):
        shelf.keep(images)
    with contextlib.suppress(OSError):  # there is one left
        folder.rmdir()


def _first_whole(folder: Path, images: tuple[str, ...]) -> tuple[Shelf, str]:
    """Return the first of these images that is whole, and where it lies.

    Raises:
        MigrationError: none of them is.
    """
    why = "its images are not here any more"
    for image in images:
        for shelf in _shelves(folder):
            if image in shelf.images():
                try:
                    shelf.check(image)
                except MigrationError as error:
                    logger.warning("%s: %s", folder.name, error)
                    why = str(error)
                else:
                    return shelf, image
    raise MigrationError(why)

"""The agent's end of its mover: starts it, asks it, and hears how capsules end.

An agent that is root has a mover as its child. Others ask the machine's service, if root has enabled it for them; then
capsules are another user's, and what is done to them goes that way too.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from itertools import count
from typing import Any

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import House
from computemesh.node_agent.migration.helper import settings as enabled
from computemesh.node_agent.migration.helper.protocol import LONGEST, Answer, Ended, Order, Revival, Start, Verb
from computemesh.node_agent.platforms import processes as reins
from computemesh.node_agent.platforms.processes import kill_tree

GONE = "the program that moves capsules has ended"
ANSWER_SECONDS = 600.0
"""Longest work on one order; a large process takes seconds for each of its gigabytes."""
Asked = Future[tuple[dict[str, Any], list[int]]]


class MoverLink:
    """One mover, a child of this process. `ended` and `gone` are called in a thread of this class's."""

    apart = False
    """It is the machine's service."""

    def __init__(self, house: House, criu: str, ended: Callable[[Ended], None], gone: Callable[[], None]) -> None:
        self._ended, self._gone = ended, gone
        self.pid = 0
        """Its process, once that is known."""
        self._wire = self._open()
        self._numbers = count(1)
        self._asked: dict[int, Asked] = {0: Future()}
        self._asking = threading.Lock()
        self._ready = self._asked[0]
        self._start = msgspec.json.encode(Start(house, criu))
        self._listening = threading.Thread(target=self._listen, name="mover", daemon=True)
        self._listening.start()

    def _open(self) -> socket.socket:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        command = [sys.executable, "-m", "computemesh.node_agent.migration.helper.server", str(theirs.fileno())]
        with theirs:
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # what ends the agent's whole group must leave it its time to end the capsules
            )
        self.pid = self.process.pid
        return ours

    def ask(
        self, verb: Verb, name: str, to: str = "", given: int | None = None, follows: bool = False
    ) -> tuple[dict[str, Any], list[int]]:
        """Have it do something and return what it answers, with the descriptors that come along; blocks.

        Raises:
            MigrationError: it cannot, or is gone.
        """
        self._ready.result(ANSWER_SECONDS)
        return self._tell(verb, name, to, given, follows).result(ANSWER_SECONDS)

    def about(self) -> dict[str, Any]:
        """Return what it said of itself: its process (`pid`), who capsules are (`user`), CRIU's `version` …; blocks.

        Raises:
            MigrationError: it cannot start any.
        """
        return self._ready.result(ANSWER_SECONDS)[0]

    def _tell(self, verb: Verb, name: str, to: str = "", given: int | None = None, follows: bool = False) -> Asked:
        number, answer = next(self._numbers), Asked()
        with self._asking:
            self._asked[number] = answer
            try:
                order = msgspec.json.encode(Order(number, verb, name, to, follows))
                socket.send_fds(self._wire, [order], [] if given is None else [given])
            except OSError:
                raise MigrationError(GONE) from None
        return answer

    # ------------------------------------------------------------ what needs no order where capsules are our children's

    def freeze(self, capsules: Mapping[str, int]) -> None:
        """Stop capsules, by their names and first processes."""
        reins.freeze(capsules.values())

    def thaw(self, name: str, process: int) -> None:
        """Let one go on."""
        reins.thaw(process)

    def interrupt(self, name: str, process: int) -> None:
        """Interrupt the task in one."""
        reins.interrupt(process)

    def kill(self, name: str, process: int) -> None:
        """End all processes of one."""
        kill_tree(process)

    # ------------------------------------------------------------ its end

    def close(self) -> None:
        """End it, and with it all capsules; blocks until they are gone."""
        with contextlib.suppress(OSError):  # it has ended by itself
            self._wire.shutdown(socket.SHUT_RDWR)
        self.process.wait()

    def _reap(self) -> None:
        self.process.wait()

    def _listen(self) -> None:
        with contextlib.suppress(OSError):  # it is gone, as is heard below
            self._wire.send(self._start)
        while True:
            try:
                packet, given, _, _ = socket.recv_fds(self._wire, LONGEST, 1)
            except OSError:
                packet, given = b"", []
            if not packet:
                break
            said = msgspec.json.decode(packet, type=dict[str, Any])
            if said.get("type") == "ended":
                self._ended(msgspec.convert(said, Ended))
                continue
            answer = msgspec.convert(said, Answer)
            with self._asking:
                waiting = self._asked.pop(answer.number)
            if answer.error:
                waiting.set_exception(MigrationError(answer.error))
            else:
                waiting.set_result((answer.data, given))
        with self._asking:
            left, self._asked = self._asked, {}
        for waiting in left.values():
            waiting.set_exception(MigrationError(GONE))
        self._wire.close()
        self._reap()
        self._gone()


class ServiceLink(MoverLink):
    """A mover of the machine's service, for an agent that is not root."""

    apart = True

    def _open(self) -> socket.socket:
        return _service()

    def follow(self, tell: Callable[[int], None]) -> None:
        """Tell somebody its process: now, or as soon as that is known and from another thread."""

        def there(ready: Asked) -> None:
            if ready.exception() is None:
                self.pid = ready.result()[0]["pid"]
                tell(self.pid)

        self._ready.add_done_callback(there)

    def freeze(self, capsules: Mapping[str, int]) -> None:
        """Stop capsules, by their names and first processes."""
        for name in capsules:
            self._now(Verb.FREEZE, name)

    def thaw(self, name: str, process: int) -> None:
        """Let one go on."""
        self._now(Verb.THAW, name)

    def interrupt(self, name: str, process: int) -> None:
        """Interrupt the task in one."""
        self._now(Verb.INTERRUPT, name)

    def kill(self, name: str, process: int) -> None:
        """End all processes of one."""
        self._now(Verb.KILL, name)

    def _now(self, verb: Verb, name: str) -> None:
        """Give an order that is obeyed before all later ones, and wait for nothing."""
        with contextlib.suppress(MigrationError):  # with it all of them have ended
            self._tell(verb, name)

    def close(self) -> None:
        """End it, and with it all capsules; blocks until they are gone."""
        with contextlib.suppress(OSError):
            self._wire.shutdown(socket.SHUT_WR)
        self._listening.join()

    def _listen(self) -> None:
        """Hear first whether this user may ask: what is said to a service that turns it away would cost its reason."""
        with contextlib.suppress(OSError):
            if packet := self._wire.recv(LONGEST):
                answer = msgspec.json.decode(packet, type=Answer)
                if answer.error:
                    self._asked.pop(0).set_exception(MigrationError(answer.error))
        super()._listen()

    def _reap(self) -> None:
        """Nothing: it is not our child."""


def _service() -> socket.socket:
    """Return a connection to the machine's service."""
    wire = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        wire.connect(str(enabled.SOCKET))
    except OSError as error:
        wire.close()
        raise MigrationError(f"the service that moves capsules does not answer ({error}): is it running?") from None
    return wire


def revive(wanted: Revival, stream: int) -> tuple[dict[str, Any], list[int]]:
    """Have the machine's service make a move of the image that it reads from `stream`; blocks. It needs no worker.

    Raises:
        MigrationError: it refuses, or is gone.
    """
    with _service() as wire:
        wire.settimeout(ANSWER_SECONDS)
        try:
            _must_be_well(wire.recv(LONGEST))
            socket.send_fds(wire, [msgspec.json.encode(wanted)], [stream])
            _must_be_well(wire.recv(LONGEST))
        except OSError:
            raise MigrationError(GONE) from None
    return {}, []


def _must_be_well(packet: bytes) -> None:
    if not packet:
        raise MigrationError(GONE)
    if error := msgspec.json.decode(packet, type=Answer).error:
        raise MigrationError(error)


def link(program: str, house: House, ended: Callable[[Ended], None], gone: Callable[[], None]) -> MoverLink:
    """Return the mover that moves capsules by `program`.

    Raises:
        MigrationError: there is none.
    """
    return (ServiceLink if enabled.is_service(program) else MoverLink)(house, program, ended, gone)


def close_all(descriptors: list[int]) -> None:
    """Close descriptors that came with an answer."""
    for descriptor in descriptors:
        os.close(descriptor)

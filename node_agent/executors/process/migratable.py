"""A worker's capsules that may travel: its agent starts them in a house of their own, and lets them go on after a move.

To the worker one is what any capsule is; only that it speaks through files (`capsule_files`) and that signals go by the
agent, which alone knows its processes.
"""

from __future__ import annotations

import contextlib
import secrets
import signal
import threading
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from computemesh.node_agent.executors.process.channel import Buffer, Frame, Kind, WorkerEnd, read_frame
from computemesh.node_agent.migration.container.mounts import WORKER, in_house
from computemesh.protocol.base import Message
from computemesh.protocol.worker import AdoptProcess, ProcessExited, ProcessStarted, SignalProcess, StartProcess

START_SECONDS = 60.0
"""How long the agent may take to start one, or to let one go on; a loaded machine needs seconds for it."""

UPLOADS = "uploads"
"""In `WORKER`."""

Tell = Callable[[Message], None]


def show_uploads(folder: Path) -> None:
    """Let such capsules see what users upload to the worker's own `folder`, under one name on all machines."""
    folder.chmod(0o755)  # the folder that it lies in is open for nobody else
    place = folder.parents[1]
    (place / UPLOADS).unlink(missing_ok=True)
    (place / UPLOADS).symlink_to(folder.relative_to(place))


def as_in_house(path: Iterable[str], folder: str) -> list[str]:
    """Return a module search path as such a capsule sees it: the worker's `folder` too, with what users uploaded."""
    uploads = f"{WORKER}/{UPLOADS}"
    return [uploads + each.removeprefix(folder) if each.startswith(folder) else in_house(each) for each in path]


class NotThere(Exception):
    """The agent has no such capsule to give, and why."""


class MovableCapsule:
    """One of them, as the worker sees it; the same to `CapsuleExecutor` as `spares.Capsule`."""

    pid = 0
    """Nobody here knows its processes."""

    def __init__(self, name: str, tell: Tell) -> None:
        self.name = name
        self._tell = tell
        self.channel: WorkerEnd
        self.started, self.ended = threading.Event(), threading.Event()
        self.code: int | None = None
        self.cpu = 0.0
        self.why = ""
        """Why it could not be started, or is gone without having ended by itself."""
        self._sending = threading.Lock()
        self._open = False

    def open(self, folder: Path) -> None:
        """Begin to speak with it.

        Raises:
            OSError: it is not there.
        """
        self.channel = WorkerEnd(folder, self.ended.is_set)
        self._open = True

    def let_go(self) -> None:
        """Close what was opened of it: nobody will speak with it."""
        if self._open:
            self._open = False
            self.channel.close()

    def read(self) -> Frame:
        """Wait for what it says next; what it said before has been passed on.

        Raises:
            EOFError: it has ended.
        """
        self.channel.passed_on()
        return read_frame(self.channel)

    @property
    def place(self) -> tuple[str, int]:
        """By which a message of it is known, should it come twice: all that it has said, up to here."""
        return self.name + self.channel.life, self.channel.place

    def send(self, kind: Kind, parts: Sequence[Buffer]) -> None:
        """Tell it one thing, from any thread.

        Raises:
            OSError: it is gone, or the disk is full.
        """
        with self._sending:
            self.channel.tell(kind, parts)

    def answer(self, kind: Kind, parts: Sequence[Buffer]) -> None:
        """Answer its task; one that has ended needs no answer any more."""
        with contextlib.suppress(OSError):
            self.send(kind, parts)

    def interrupt(self) -> None:
        """Raise KeyboardInterrupt in its main thread; its subprocesses get the signal too."""
        self._signal(signal.SIGINT)

    def kill(self) -> None:
        """End all of it."""
        self._signal(signal.SIGKILL)

    def _signal(self, number: int) -> None:
        if not self.ended.is_set():
            self._tell(SignalProcess(name=self.name, signal=number))

    def note_end(self, code: int, cpu: float, why: str) -> None:
        """Record how it ended; what it had said before can still be read."""
        self.code, self.cpu, self.why = code, cpu, why
        self.ended.set()
        self.started.set()
        if self._open:
            self.channel.wake()


class Movables:
    """Those of one worker. `folder` holds each one's files; `tell` speaks to the agent, from any thread."""

    def __init__(self, folder: Path, tell: Tell) -> None:
        self._folder, self._tell = folder, tell
        self._known: dict[str, MovableCapsule] = {}

    def start(self) -> MovableCapsule:
        """Return a new one that waits for its task.

        Raises:
            NotThere: none can be started here, and why.
        """
        capsule = self._new(f"m-{secrets.token_hex(4)}")
        try:
            self._ask(capsule, StartProcess(name=capsule.name))
            capsule.open(self._folder / capsule.name)
            # Before that an interrupt would end it instead of its task.
            greeting = capsule.read()
        except (OSError, EOFError) as error:
            capsule.kill()
            capsule.let_go()
            raise NotThere(capsule.why or f"it ended as it started ({error})") from None
        if greeting.kind is not Kind.READY:
            capsule.kill()
            raise NotThere(f"it said {greeting.kind.name} instead of READY")
        return capsule

    def adopt(self, name: str) -> MovableCapsule:
        """Return one that came from another machine, and have it go on.

        Raises:
            NotThere: it did not come, or cannot go on, and why.
        """
        capsule = self._new(name)
        try:
            # First: once it goes on it may end at any moment, and its folder with it.
            capsule.open(self._folder / name)
        except OSError as error:
            del self._known[name]
            raise NotThere(f"{name} is not here: {error}") from None
        try:
            self._ask(capsule, AdoptProcess(name=name))
        except NotThere:
            capsule.let_go()
            raise
        return capsule

    def hear(self, message: ProcessStarted | ProcessExited) -> None:
        """Take what the agent says of one."""
        if isinstance(message, ProcessStarted):
            capsule = self._known.get(message.name)
            if capsule is not None:
                capsule.started.set()
        else:
            capsule = self._known.pop(message.name, None)
            if capsule is not None:
                capsule.note_end(message.code, message.cpu, message.text)

    def _new(self, name: str) -> MovableCapsule:
        capsule = self._known[name] = MovableCapsule(name, self._tell)
        return capsule

    def _ask(self, capsule: MovableCapsule, order: Message) -> None:
        self._tell(order)
        if not capsule.started.wait(START_SECONDS):
            capsule.kill()
            raise NotThere(f"the agent did not answer within {START_SECONDS:g} s")
        if capsule.why:
            raise NotThere(capsule.why)

"""Warm spares: capsules that wait for a task, kept ready by one thread beside the worker's own.

Taking one is a queue's pop; forking the next happens off the path. The thread lives as long as the worker, because
the kernel ties the zygote's life to the thread that started it.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import msgspec

from computemesh.exceptions import TaskDiedError
from computemesh.node_agent.executors.process.channel import Buffer, Frame, FrameKind, read_frame, write_frame
from computemesh.node_agent.executors.process.forkserver import FORK, PRELOAD_DEFERRED
from computemesh.node_agent.platforms.descriptors import close_on_fork
from computemesh.node_agent.platforms.processes import LINUX, signal_group
from computemesh.sandbox.confinement import Confinement

logger = logging.getLogger("computemesh.node_agent")


START_TIMEOUT = 60.0
"""Longest start of a zygote or spare; a loaded machine needs seconds for it."""
MAX_START_FAILURES = 3
"""Zygotes that may end before their first spare is ready, one after another, before tasks are told."""

SOCKET_BUFFER_SIZE = 1 << 20
"""What a channel may hold in flight; large results move faster with more than the system's default."""


@dataclass(eq=False)
class ForkedProcess:
    """One capsule process as the worker sees it."""

    pid: int
    channel: socket.socket
    exit_code: int | None = None
    """Exit code as in `subprocess`, once it has ended."""
    cpu: float = 0.0
    """CPU seconds of it and of what it waited for, once it has ended."""
    exited: threading.Event = field(default_factory=threading.Event)
    _send_lock: threading.Lock = field(default_factory=threading.Lock)

    position = None
    """What it says comes once."""

    def read(self) -> Frame:
        """Wait for what it says next.

        Raises:
            EOFError, OSError: it is gone.
        """
        return read_frame(self.channel)

    def send(self, kind: FrameKind, parts: Sequence[Buffer]) -> None:
        """Send it one frame, from any thread.

        Raises:
            OSError: it is gone.
        """
        with self._send_lock:
            write_frame(self.channel, kind, parts)

    def reply(self, kind: FrameKind, parts: Sequence[Buffer]) -> None:
        """Answer its task; one that has ended needs no answer any more."""
        with contextlib.suppress(OSError):
            self.send(kind, parts)

    def interrupt(self) -> None:
        """Raise KeyboardInterrupt in its main thread; its subprocesses get the signal too, as at a terminal."""
        if not self.exited.is_set():
            signal_group(self.pid, signal.SIGINT)

    def kill(self) -> None:
        """End it and its process group at once."""
        if not self.exited.is_set():
            signal_group(self.pid, signal.SIGKILL)

    def set_exited(self, code: int, cpu: float) -> None:
        """Record how it ended; what it had sent before can still be read, then comes the end of the stream."""
        self.exit_code, self.cpu = code, cpu
        self.exited.set()
        with contextlib.suppress(OSError):
            self.channel.shutdown(socket.SHUT_RD)


class WarmPool:
    """Keeps `wanted` warm spares; `close` ends them and every capsule taken."""

    def __init__(
        self,
        size: int,
        started: Callable[[float], None] | None = None,
        confinement: Confinement | None = None,
    ) -> None:
        """`confinement` is what the worker has given up; each capsule then gives up more."""
        self.size = size
        self._confinement = confinement
        self._started = started or (lambda _seconds: None)
        self._changed = threading.Condition()
        self._ready: deque[ForkedProcess] = deque()
        self._waiting = 0
        self._closing = False
        self._failure = ""
        self._preload_deferred = False
        self._processes: dict[int, ForkedProcess] = {}
        self._starting: socket.socket | None = None
        """The channel of a spare that has not said yet that it is there."""
        self._wakeup_read, self._wakeup_write = map(close_on_fork, socket.socketpair())
        self._wakeup_write.setblocking(False)
        self._thread = threading.Thread(target=self._supervise, name="capsule-spares", daemon=True)
        self._thread.start()

    def acquire(self) -> ForkedProcess:
        """Return a warm capsule, waiting for one when none is ready.

        Raises:
            TaskDiedError: capsules cannot be started here, and why.
        """
        with self._changed:
            self._waiting += 1
            try:
                while not self._ready:
                    if self._closing:
                        raise TaskDiedError("The worker is closing and starts no more capsules")
                    if self._failure:
                        raise TaskDiedError(self._failure)
                    self._wake()
                    self._changed.wait(1.0)
                capsule = self._ready.popleft()
            finally:
                self._waiting -= 1
        self._wake()
        return capsule

    def preload_deferred(self) -> None:
        """Have the capsules to come start with what few tasks need, since one here did."""
        if not self._preload_deferred:
            self._preload_deferred = True
            self._wake()

    @property
    def ready(self) -> int:
        """How many spares wait now."""
        return len(self._ready)

    def list_pids(self) -> list[int]:
        """Return the processes that wait now."""
        return [capsule.pid for capsule in tuple(self._ready)]

    def wait_ready(self, timeout: float) -> bool:
        """Wait until all wanted spares are there."""
        with self._changed:
            return self._changed.wait_for(lambda: len(self._ready) >= self.size, timeout)

    def close(self) -> None:
        """End the zygote, the spares and all capsules, and wait until they are gone."""
        with self._changed:
            self._closing = True
            self._changed.notify_all()
            processes = list(self._processes.values())
            if self._starting is not None:
                with contextlib.suppress(OSError):
                    self._starting.shutdown(socket.SHUT_RDWR)
        for capsule in processes:
            capsule.kill()
        self._wake()
        if threading.current_thread() is not self._thread:
            self._thread.join(10)

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            self._wakeup_write.send(b"x")

    # ------------------------------------------------------------ the keeper's thread

    def _supervise(self) -> None:
        failures = 0
        while not self._closing:
            start = time.monotonic()
            forked = self._run_fork_server()
            if self._closing:
                break
            failures = 0 if forked else failures + 1
            logger.warning("the process that capsules are forked from has ended; starting another")
            if failures >= MAX_START_FAILURES:
                with self._changed:
                    self._failure = (
                        "This node cannot start capsules: the process they are forked from ends at once "
                        "(its log says why)"
                    )
                    self._changed.notify_all()
            # Not faster than once a second, lest a broken installation keep the machine busy.
            time.sleep(max(0.0, 1.0 - (time.monotonic() - start)))
        self._wakeup_read.close()
        self._wakeup_write.close()

    def _run_fork_server(self) -> bool:
        """Serve until the zygote or the worker ends; return whether a spare came of it."""
        control, child_end = map(close_on_fork, socket.socketpair())
        command = [
            sys.executable,
            "-m",
            "computemesh.node_agent.executors.process.forkserver",
            str(child_end.fileno()),
            str(os.getpid()),
        ]
        if self._confinement is not None:
            command.append(msgspec.json.encode(self._confinement).decode())
        server = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[child_end.fileno()])
        child_end.close()
        forked = preload_sent = False
        try:
            buffer = b""
            while not self._closing:
                if self._preload_deferred and not preload_sent and not self._needs_process():
                    control.send(PRELOAD_DEFERRED)
                    preload_sent = True
                while self._needs_process():
                    self._fork(control)
                    forked = True
                ready, _, _ = select.select([control, self._wakeup_read], [], [])
                if self._wakeup_read in ready:
                    self._wakeup_read.recv(4096)
                if control in ready:
                    received = control.recv(65536)
                    if not received:
                        break
                    *lines, buffer = (buffer + received).split(b"\n")
                    for line in lines:
                        self._handle_exit(line)
        except (OSError, EOFError, ValueError) as error:
            if not self._closing:
                logger.warning("capsules: %s: %s", type(error).__name__, error)
        finally:
            if not forked:
                # It may be importing for seconds yet, and has nothing to sweep.
                server.kill()
            self._stop_fork_server(server, control)
        return forked

    def _needs_process(self) -> bool:
        with self._changed:
            return not self._closing and len(self._ready) < self.size + self._waiting

    def _fork(self, control: socket.socket) -> None:
        start = time.monotonic()
        channel, child_end = map(close_on_fork, socket.socketpair())
        for end in (channel, child_end):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER_SIZE)
        try:
            with child_end:
                socket.send_fds(control, [FORK], [child_end.fileno()])
            channel.settimeout(START_TIMEOUT)
            with self._changed:
                self._starting = channel
                if self._closing:
                    channel.shutdown(socket.SHUT_RDWR)
            pid = _parse_ready_frame(read_frame(channel))
            channel.settimeout(None)
        except BaseException:
            channel.close()
            raise
        finally:
            with self._changed:
                self._starting = None
        capsule = ForkedProcess(pid, channel)
        with self._changed:
            self._failure = ""
            self._processes[capsule.pid] = capsule
            self._ready.append(capsule)
            self._changed.notify_all()
        self._started(time.monotonic() - start)

    def _handle_exit(self, line: bytes) -> None:
        report = json.loads(line)
        with self._changed:
            capsule = self._processes.pop(report["pid"], None)
            if capsule is not None and capsule in self._ready:
                self._ready.remove(capsule)
                capsule.channel.close()
        if capsule is not None:
            capsule.set_exited(report["code"], report["cpu"])

    def _stop_fork_server(self, server: subprocess.Popen[bytes], control: socket.socket) -> None:
        with self._changed:
            processes = list(self._processes.values())
            idle = list(self._ready)
            self._processes.clear()
            self._ready.clear()
        for capsule in idle:
            capsule.channel.close()
        for capsule in processes:
            capsule.kill()
        control.close()
        try:
            # It ends by itself when its socket closes; that lets it reap and sweep.
            server.wait(2.0 if LINUX else 5.0)
        except subprocess.TimeoutExpired:
            server.kill()
            server.wait()
        for capsule in processes:
            capsule.set_exited(-signal.SIGKILL, 0.0)


def _parse_ready_frame(frame: Frame) -> int:
    if frame.kind is not FrameKind.READY:
        raise ValueError(f"a spare said {frame.kind.name} instead of READY")
    return int(bytes(frame.parts[0]))


# Capsules that have ended one run of a cell and wait for the next run of the same cell, for a moment.  A loop of many
# short runs would otherwise pay for a fork, its imports and its end with each of them.


REUSE_TIMEOUT = 0.5
"""How long a capsule waits for the next run of its series."""


class ReusePool:
    """The waiting capsules of one worker, by series."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._idle: dict[str, deque[tuple[ForkedProcess, float]]] = {}

    def acquire(self, group: str) -> ForkedProcess | None:
        """Return a capsule that waits for this series and lives; None when there is none."""
        with self._lock:
            waiting = self._idle.get(group)
            while waiting:
                # The newest, so that those that are not needed any more grow old.
                capsule, _ = waiting.pop()
                if not capsule.exited.is_set():
                    return capsule
                capsule.channel.close()
            self._idle.pop(group, None)
        return None

    def release(self, group: str, capsule: ForkedProcess) -> None:
        """Let a capsule wait for the next run."""
        with self._lock:
            self._idle.setdefault(group, deque()).append((capsule, time.monotonic()))

    def expire(self, before: float) -> None:
        """End those that have waited since before a monotonic time."""
        with self._lock:
            for group, waiting in list(self._idle.items()):
                while waiting and waiting[0][1] <= before:
                    capsule, _ = waiting.popleft()
                    capsule.kill()
                    capsule.channel.close()
                if not waiting:
                    del self._idle[group]

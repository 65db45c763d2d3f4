"""The pool of newly forked task processes. `reuse` holds those that have run a task.

A *warm* process is started in advance and waits for a task. A *frame* is one message (see `channel`).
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
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from computemesh.exceptions import TaskDiedError
from computemesh.node_agent.executors.process.channel import (
    Buffer,
    Frame,
    FrameKind,
    ReadAhead,
    read_frame,
    write_frame,
)
from computemesh.node_agent.executors.process.forkserver import FORK, encode_preload
from computemesh.node_agent.platforms.descriptors import close_on_fork
from computemesh.node_agent.platforms.processes import LINUX, signal_group
from computemesh.sandbox.confinement import Confinement
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger("computemesh.node_agent")


START_TIMEOUT = 60.0
"""Seconds to wait for a new process, including the startup of the fork server."""
MAX_START_FAILURES = 3
"""Tasks fail after this many consecutive fork servers exited without forking a process."""
SOCKET_BUFFER_SIZE = 1 << 20
"""Bytes. Exceeds the system default to speed up large results."""


@dataclass(eq=False)
class ForkedProcess:
    """The worker's handle to a forked task process."""

    pid: int
    channel: socket.socket
    exit_code: int | None = None
    """Negative for a signal, as in `subprocess`. None while the process runs."""
    cpu: float = 0.0
    """CPU seconds of the process and its reaped children. Set when it exits."""
    exited: threading.Event = field(default_factory=threading.Event)
    _send_lock: threading.Lock = field(default_factory=threading.Lock)

    position = None
    """Only migratable processes need a stream position, because their frames can be replayed."""

    def __post_init__(self) -> None:
        self._reader = ReadAhead(self.channel)

    def read(self) -> Frame:
        """Read the next frame. Raise EOFError or OSError if the process has exited."""
        return read_frame(self._reader)

    def send(self, kind: FrameKind, parts: Sequence[Buffer]) -> None:
        """Send a frame. Thread-safe. Raise OSError if the process has exited."""
        with self._send_lock:
            write_frame(self.channel, kind, parts)

    def reply(self, kind: FrameKind, parts: Sequence[Buffer]) -> None:
        """Send a response, ignoring errors because the process may have exited."""
        with log_and_suppress(OSError):
            self.send(kind, parts)

    def interrupt(self) -> None:
        """Send SIGINT to the process group, like Ctrl-C in a terminal."""
        if not self.exited.is_set():
            signal_group(self.pid, signal.SIGINT)

    def kill(self) -> None:
        """Kill the process group."""
        if not self.exited.is_set():
            signal_group(self.pid, signal.SIGKILL)

    def close(self) -> None:
        """Kill the process and close its channel."""
        self.kill()
        self.channel.close()

    def set_exited(self, code: int, cpu: float) -> None:
        """Record the exit status. Frames that were already sent can still be read."""
        self.exit_code, self.cpu = code, cpu
        self.exited.set()
        with contextlib.suppress(OSError):
            self.channel.shutdown(socket.SHUT_RD)


class WarmPool:
    """Keeps `size` forked processes ready, so that tasks do not wait for a fork.

    A background thread supervises the fork server and refills the pool. It lives as long as the pool, because Linux
    sends the parent death signal when the parent *thread* exits. `confinement` describes the worker's sandbox, which
    each task process restricts further.
    """

    def __init__(self, size: int, confinement: Confinement | None = None) -> None:
        self.size = size
        self._confinement = confinement
        self._changed = threading.Condition()
        self._ready: deque[ForkedProcess] = deque()
        self._waiting = 0
        self._closing = False
        self._failure = ""
        self._preload: dict[str, None] = {}
        """The modules that the fork server should import, in order."""
        self._processes: dict[int, ForkedProcess] = {}
        self._starting: socket.socket | None = None
        """The channel of a new process that has not sent READY yet."""
        self._wakeup_read, self._wakeup_write = map(close_on_fork, socket.socketpair())
        self._wakeup_write.setblocking(False)
        self._thread = threading.Thread(target=self._supervise, name="computemesh-warm-pool", daemon=True)
        self._thread.start()

    def acquire(self) -> ForkedProcess:
        """Return a warm process, waiting if necessary. Raise `TaskDiedError` if none can be started."""
        with self._changed:
            self._waiting += 1
            try:
                while not self._ready:
                    if self._closing:
                        raise TaskDiedError("Cannot start a task process because the worker is shutting down.")
                    if self._failure:
                        raise TaskDiedError(self._failure)
                    self._wake()
                    self._changed.wait(1.0)
                process = self._ready.popleft()
            finally:
                self._waiting -= 1
        self._wake()
        return process

    def preload(self, names: Iterable[str]) -> None:
        """Make the fork server import modules for future processes. See `preload.select_deferred`."""
        with self._changed:
            self._preload |= dict.fromkeys(names)
        self._wake()

    @property
    def ready(self) -> int:
        """The number of warm processes."""
        return len(self._ready)

    def list_pids(self) -> list[int]:
        """Return the PIDs of the warm processes."""
        return [process.pid for process in tuple(self._ready)]

    def wait_ready(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the pool to fill, and return whether it is full."""
        with self._changed:
            return self._changed.wait_for(lambda: len(self._ready) >= self.size, timeout)

    def close(self) -> None:
        """Stop the fork server and kill all its processes, including acquired ones. Wait for them to exit."""
        with self._changed:
            self._closing = True
            self._changed.notify_all()
            processes = list(self._processes.values())
            if self._starting is not None:
                with log_and_suppress(OSError):
                    self._starting.shutdown(socket.SHUT_RDWR)
        for process in processes:
            process.kill()
        self._wake()
        if threading.current_thread() is not self._thread:
            self._thread.join(10)

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            self._wakeup_write.send(b"x")

    # The methods below run in the background thread.

    def _supervise(self) -> None:
        failures = 0
        while not self._closing:
            start = time.monotonic()
            forked = self._run_fork_server()
            if self._closing:
                break
            failures = 0 if forked else failures + 1
            logger.warning("The fork server exited. Restarting it.")
            if failures >= MAX_START_FAILURES:
                with self._changed:
                    self._failure = (
                        "This node cannot start task processes because its fork server keeps exiting. "
                        "Check the node's worker log."
                    )
                    self._changed.notify_all()
            # Restart at most once per second, so that a broken installation does not keep the CPU busy.
            time.sleep(max(0.0, 1.0 - (time.monotonic() - start)))
        self._wakeup_read.close()
        self._wakeup_write.close()

    def _run_fork_server(self) -> bool:
        """Run a fork server until it exits or the pool closes. Return whether it forked any process."""
        control, child_end = map(close_on_fork, socket.socketpair())
        module = "computemesh.node_agent.executors.process.forkserver"
        # Without -P, each import would search the working directory, which can be on the client.
        command = [sys.executable, "-P", "-m", module, str(child_end.fileno()), str(os.getpid())]
        if self._confinement is not None:
            command.append(msgspec.json.encode(self._confinement).decode())
        server = subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[child_end.fileno()])
        child_end.close()
        forked, preloads_sent = False, 0
        try:
            buffer = b""
            while not self._closing:
                while self._needs_process():
                    self._fork(control)
                    forked = True
                if len(self._preload) > preloads_sent:
                    with self._changed:
                        names = list(self._preload)
                    control.sendall(encode_preload(names[preloads_sent:]))
                    preloads_sent = len(names)
                ready, _, _ = select.select([control, self._wakeup_read], [], [])
                if self._wakeup_read in ready:
                    self._wakeup_read.recv(4096)
                if control in ready:
                    received = control.recv(65536)
                    if not received:
                        break
                    *lines, buffer = (buffer + received).split(b"\n")
                    for line in lines:
                        self._handle_report(json.loads(line))
        except (OSError, EOFError, ValueError) as error:
            if not self._closing:
                logger.warning("Communication with the fork server failed: %s: %s", type(error).__name__, error)
        finally:
            if not forked:
                # The server may still be importing modules, and it has no children to clean up.
                server.kill()
            self._stop_fork_server(server, control)
        return forked

    def _needs_process(self) -> bool:
        with self._changed:
            return not self._closing and len(self._ready) < self.size + self._waiting

    def _fork(self, control: socket.socket) -> None:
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
        process = ForkedProcess(pid, channel)
        with self._changed:
            self._failure = ""
            self._processes[process.pid] = process
            self._ready.append(process)
            self._changed.notify_all()

    def _handle_report(self, report: dict[str, Any]) -> None:
        if "pid" not in report:
            # The server has finished importing. Replace the warm processes, which lack those modules.
            with self._changed:
                outdated = [self._ready.pop() for _ in range(len(self._ready) - self._waiting)]
            for warm in outdated:
                warm.close()
            return
        with self._changed:
            process = self._processes.pop(report["pid"], None)
            if process is not None and process in self._ready:
                self._ready.remove(process)
                process.channel.close()
        if process is not None:
            process.set_exited(report["code"], report["cpu"])

    def _stop_fork_server(self, server: subprocess.Popen[bytes], control: socket.socket) -> None:
        with self._changed:
            processes = list(self._processes.values())
            idle = list(self._ready)
            self._processes.clear()
            self._ready.clear()
        for process in idle:
            process.channel.close()
        for process in processes:
            process.kill()
        control.close()
        try:
            # Closing the socket makes the server clean up its descendants and exit.
            server.wait(2.0 if LINUX else 5.0)
        except subprocess.TimeoutExpired:
            server.kill()
            server.wait()
        for process in processes:
            process.set_exited(-signal.SIGKILL, 0.0)


def _parse_ready_frame(frame: Frame) -> int:
    if frame.kind is not FrameKind.READY:
        raise ValueError(f"A new task process sent {frame.kind.name} instead of READY.")
    return int(bytes(frame.parts[0]))

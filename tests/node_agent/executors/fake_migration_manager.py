"""Stands where an agent carries capsules from machine to machine: it starts them as plain processes on the same files.

A move is a stopped process that another worker adopts: what the machines' side adds to that is tested on its own.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

from computemesh.node_agent.executors.process.channel import create_channel_files
from computemesh.node_agent.executors.process.migratable import MigratableProcessClient
from computemesh.protocol.base import Message
from computemesh.protocol.worker import AdoptProcess, ProcessExited, ProcessStarted, SignalProcess, StartProcess


class PlainCarrier:
    """The agents of several workers, whose capsules have their folders in one place."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.here: dict[str, MigratableProcessClient] = {}
        """Whose each capsule is now."""
        self.refuses = ""
        """Why it starts none."""
        self.arrived: set[str] = set()
        """Those that may be adopted."""

    def movables(self) -> MigratableProcessClient:
        """Return what one worker has of it."""
        made = MigratableProcessClient(self.folder, lambda message: self._hear(made, message))
        return made

    def _hear(self, worker: MigratableProcessClient, message: Message) -> None:
        # The agent's answer comes by the worker's loop, never from within its question.
        threading.Thread(target=self._obey, args=(worker, message), daemon=True).start()

    def _obey(self, worker: MigratableProcessClient, message: Message) -> None:
        match message:
            case StartProcess(name=name):
                if self.refuses:
                    worker.handle_message(ProcessExited(name=name, code=1, text=self.refuses))
                    return
                self._start(worker, name)
                worker.handle_message(ProcessStarted(name=name))
            case AdoptProcess(name=name):
                if name not in self.arrived:
                    worker.handle_message(ProcessExited(name=name, code=1, text="it never arrived"))
                    return
                self.arrived.discard(name)
                self.here[name] = worker
                worker.handle_message(ProcessStarted(name=name))
                self._signal(name, signal.SIGCONT)
            case SignalProcess(name=name, signal=number) if self.here.get(name) is worker:
                self._signal(name, number)

    def _start(self, worker: MigratableProcessClient, name: str) -> None:
        folder = self.folder / name
        folder.mkdir()
        create_channel_files(folder)
        self.here[name] = worker
        command = [sys.executable, "-m", "computemesh.node_agent.executors.process.migratable_child", str(folder)]
        process = self.processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        threading.Thread(target=self._wait, args=(name, process), daemon=True).start()

    def _wait(self, name: str, process: subprocess.Popen[bytes]) -> None:
        code = process.wait()
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        shutil.rmtree(self.folder / name, ignore_errors=True)
        self.here[name].handle_message(ProcessExited(name=name, code=code))

    def _signal(self, name: str, number: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.processes[name].pid, number)

    def stop(self, name: str) -> None:
        """Freeze one, as for a move."""
        self._signal(name, signal.SIGSTOP)

    def go_on(self, name: str) -> None:
        """Let one go on where it was."""
        self._signal(name, signal.SIGCONT)

    def end(self) -> None:
        """End all of them."""
        for name, process in self.processes.items():
            self._signal(name, signal.SIGKILL)
            process.wait()

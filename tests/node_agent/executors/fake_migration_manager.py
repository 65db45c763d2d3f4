"""A migration manager without CRIU. Tests suspend a process for another worker to adopt."""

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


class FakeMigrationManager:
    """Acts as the agent of several workers, whose task processes share one directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.owners: dict[str, MigratableProcessClient] = {}
        """The worker that currently owns each process."""
        self.start_error = ""
        """If set, starting a process fails with this error."""
        self.arrived: set[str] = set()
        """The processes that can be adopted."""

    def create_client(self) -> MigratableProcessClient:
        """Return a client for one worker."""
        client = MigratableProcessClient(self.directory, lambda message: self._receive(client, message))
        return client

    def _receive(self, worker: MigratableProcessClient, message: Message) -> None:
        # A real agent responds asynchronously.
        threading.Thread(target=self._handle, args=(worker, message), daemon=True).start()

    def _handle(self, worker: MigratableProcessClient, message: Message) -> None:
        match message:
            case StartProcess(name=name):
                if self.start_error:
                    worker.handle_message(ProcessExited(name=name, code=1, text=self.start_error))
                    return
                self._start(worker, name)
                worker.handle_message(ProcessStarted(name=name))
            case AdoptProcess(name=name):
                if name not in self.arrived:
                    worker.handle_message(ProcessExited(name=name, code=1, text="it never arrived"))
                    return
                self.arrived.discard(name)
                self.owners[name] = worker
                worker.handle_message(ProcessStarted(name=name))
                self._signal(name, signal.SIGCONT)
            case SignalProcess(name=name, signal=signum) if self.owners.get(name) is worker:
                self._signal(name, signum)

    def _start(self, worker: MigratableProcessClient, name: str) -> None:
        directory = self.directory / name
        directory.mkdir()
        create_channel_files(directory)
        self.owners[name] = worker
        command = [sys.executable, "-m", "computemesh.node_agent.executors.process.migratable_child", str(directory)]
        process = self.processes[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL)
        threading.Thread(target=self._wait, args=(name, process), daemon=True).start()

    def _wait(self, name: str, process: subprocess.Popen[bytes]) -> None:
        code = process.wait()
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        shutil.rmtree(self.directory / name, ignore_errors=True)
        self.owners[name].handle_message(ProcessExited(name=name, code=code))

    def _signal(self, name: str, signum: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.processes[name].pid, signum)

    def suspend(self, name: str) -> None:
        """Suspend a process, as at the start of a migration."""
        self._signal(name, signal.SIGSTOP)

    def close(self) -> None:
        """Kill all processes."""
        for name, process in self.processes.items():
            self._signal(name, signal.SIGKILL)
            process.wait()

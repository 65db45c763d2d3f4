"""Starts a runner in its own sandbox, and exchanges messages with it."""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import Process
from collections.abc import Awaitable, Callable
from typing import cast

from computemesh.exceptions import ComputeMeshError
from computemesh.models.batch import MAX_RESULT_SIZE
from computemesh.node_agent.allocations.sandboxes import SandboxFactory
from computemesh.node_agent.batch import messages, podman
from computemesh.node_agent.monitor.accounting import sample_tree
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.protocol.channel import AsyncChannel
from computemesh.sandbox.layers import Sandbox

RUNNER_MODULE = "computemesh.node_agent.batch.runner"
MAX_MESSAGE_SIZE = 16 * MAX_RESULT_SIZE
"""JSON can need six bytes for each byte of the result, and the names of the output files add to that."""
MAX_LOAD = 0.2
"""Fraction of the event loop's time that one runner's messages may use."""
MAX_ERROR_SIZE = 500


class RunnerStartError(ComputeMeshError):
    """A sandbox or its runner did not start."""


class RunnerSupervisor:
    """One runner, which occupies `slots` slots while it runs a task. It starts at once. Its messages are untrusted.

    With `containers`, the runner is not confined, so each of its tasks must have a container.
    """

    def __init__(
        self,
        resources: ResourceManager,
        sandboxes: SandboxFactory,
        user: str,
        sandbox: Sandbox,
        slots: int,
        containers: bool = False,
    ) -> None:
        self._resources, self._sandboxes, self._containers = resources, sandboxes, containers
        self.tree = resources.add_tree(user, sandbox)
        self.tree.slots = slots
        self._ready: asyncio.Future[AsyncChannel] = asyncio.get_running_loop().create_future()
        self._exit: asyncio.Future[messages.Exited] | None = None
        self._on_output: Callable[[str], None] = lambda text: None
        self._errors = b""
        self._killed = False
        self.process = asyncio.create_task(self._run())
        """Ends with the runner's exit code, after its processes and files are gone."""
        self.process.add_done_callback(self._clean_up)

    @property
    def usable(self) -> bool:
        """Whether the runner is alive and has finished its last task."""
        return self.tree.running and not self._killed and (self._exit is None or self._exit.done())

    async def wait_until_ready(self) -> None:
        """Wait for the runner to start. Raise `RunnerStartError` or `OSError` if it does not."""
        if not self._ready.done():
            await asyncio.wait((self._ready, self.process), return_when=asyncio.FIRST_COMPLETED)
        if not self._ready.done():
            detail = self._errors.decode(errors="replace").strip().rpartition("\n")[2]
            raise RunnerStartError(f"The sandbox did not start (exit code {self.process.result()}): {detail}")

    def start_task(self, task: messages.RunTask, on_output: Callable[[str], None]) -> asyncio.Future[messages.Exited]:
        """Start a task. The result stays pending if the runner dies, so wait for `process` too."""
        self._exit, self._on_output = asyncio.get_running_loop().create_future(), on_output
        self._ready.result().notify(task)
        return self._exit

    def measure_cpu_time(self) -> float:
        """Return the CPU seconds of all tasks of this runner so far."""
        return 0.0 if self.tree.pid is None else sum(member.usage.cpu for member in sample_tree(self.tree.pid))

    def kill(self) -> None:
        """Kill the runner and its task, even if they are suspended."""
        if not self._killed:
            self._killed = True
            if self.tree.running:
                self.tree.kill()
            elif self.tree.pid is None:  # Otherwise it has exited, and cancellation would interrupt its cleanup.
                self.process.cancel()

    async def _run(self) -> int:
        self._sandboxes.prepare()
        self.tree.prepare()
        command = ["-m", RUNNER_MODULE]
        if self._containers:
            return await self.tree.run(podman.isolate([sys.executable, *command]), self._connect, confined=False)
        return await self.tree.run(command, self._connect)

    def _clean_up(self, process: asyncio.Task[int]) -> None:
        self._resources.remove_tree(self.tree)
        self._sandboxes.remove(self.tree.sandbox)

    def _connect(self, process: Process) -> Awaitable[object]:
        stdout, stdin = cast(asyncio.StreamReader, process.stdout), cast(asyncio.StreamWriter, process.stdin)
        channel = AsyncChannel(stdout, stdin, messages.RunnerToAgent, "runner", MAX_MESSAGE_SIZE)

        def handle_message(message: messages.RunnerToAgent) -> None:
            if isinstance(message, messages.Ready) and not self._ready.done():
                self._ready.set_result(channel)
            elif self._exit is None or self._exit.done():
                return
            elif isinstance(message, messages.Output):
                self._on_output(message.text)
            elif isinstance(message, messages.Exited):
                self._exit.set_result(message)

        stderr = cast(asyncio.StreamReader, process.stderr)
        return asyncio.gather(channel.serve(handle_message, max_load=MAX_LOAD), self._read_errors(stderr))

    async def _read_errors(self, stream: asyncio.StreamReader) -> None:
        while data := await stream.read(65536):
            self._errors = (self._errors + data)[-MAX_ERROR_SIZE:]
            await asyncio.sleep(0.01)  # limits the cost of a flood

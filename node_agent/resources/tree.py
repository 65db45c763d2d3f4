"""Runs a command as a sandboxed process tree, within the limits that `ResourceManager` sets for the node."""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, cast

import msgspec

from computemesh.models.clusters import ClusterCredentials
from computemesh.node_agent.platforms import processes
from computemesh.node_agent.platforms.linux.cgroups import lowers_priority
from computemesh.node_agent.resources import launcher
from computemesh.node_agent.resources.cpu import CpuThrottle
from computemesh.node_agent.resources.shares import CpuBudget
from computemesh.sandbox import scratch
from computemesh.sandbox.layers import Layer, Sandbox

if TYPE_CHECKING:
    from computemesh.node_agent.resources.manager import ResourceManager

EXTERNAL_PERIOD = 1.0
"""Seconds per duty cycle of external processes. Signalling them can take a request to a privileged process."""
OUTPUT_TIMEOUT = 5.0
"""Seconds to wait for the end of the output. An orphaned process can keep the pipes open."""


class ExternalProcesses:
    """Process trees that share a command's limits and lifetime but do not descend from it.

    The migration package has a subclass that provides one allocation's migratable tasks. This base class has no trees.
    """

    async def prepare(self) -> str:
        """Prepare for the next worker. Return its `WorkerConfig.migration_directory`."""
        return ""

    def get_roots(self) -> dict[str, int]:
        """Return the root PID of each tree, by the name of its scratch directory."""
        return {}

    def get_tracked_roots(self) -> list[int]:
        """Return the PIDs under which `ProcessAccounting` measures the trees and the processes that serve them."""
        return []

    def set_credentials(self, credentials: ClusterCredentials) -> None:
        """Give the trees new credentials for their cluster."""

    def set_throttled(self, throttled: bool) -> None:
        """Stop or continue all trees for one phase of a duty cycle. `resume` also continues them."""

    def get_paused(self) -> set[int]:
        """Return the root PIDs of the trees that `set_paused` has paused."""
        return set()

    def set_paused(self, name: str, paused: bool) -> None:
        """Pause or resume one tree at its user's request."""

    def suspend(self) -> None:
        """Suspend all trees."""

    def resume(self) -> None:
        """Resume all trees."""

    def kill(self, pid: int) -> None:
        """Kill a process, which may be external or not, and its descendants."""
        processes.kill_tree(pid)

    async def wait_until_drained(self) -> None:
        """Wait until the trees have migrated to other nodes, or until a timeout."""

    async def kill_all(self) -> None:
        """Kill all trees, because the command has exited."""


class ProcessTree:
    """Runs one command at a time for a mesh user: a worker or a build. `ResourceManager.add_tree` creates instances.

    Call `prepare` and then `run` for each command. Two trees must not share a sandbox's work directory.
    """

    def __init__(self, resources: ResourceManager, user: str, sandbox: Sandbox) -> None:
        self.resources, self.user, self.sandbox = resources, user, sandbox
        self.external = ExternalProcesses()
        self.throttle = CpuThrottle(resources.bandwidth, lambda: self.suspended)
        self.slots = 0
        """The slots that determine the tree's share of CPU, memory and disk."""
        self.idle = False
        """Whether the tree is a worker without slots and without running tasks."""
        self.reclaimed = False
        """Whether the last command was killed while idle, to free memory or disk space."""
        self.budget = CpuBudget()
        self.violations = 0
        """The number of recent samples in which the tree ran although it was stopped."""
        self.suspended = False
        self.starting = False
        """Whether a child process may exist that `pid` does not report yet."""
        self._fully_suspended = False
        self._process: Process | None = None
        self._external_cycle: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int | None:
        """The root of the process tree, from its start until its cleanup is complete."""
        return self._process.pid if self._process is not None else None

    def get_roots(self) -> list[int]:
        """Return the root PIDs of this tree and of its external trees."""
        return [] if self.pid is None else [self.pid, *self.external.get_tracked_roots()]

    def get_main_pids(self) -> frozenset[int]:
        """Return the command's own process and the sandbox processes above it."""
        chain = [] if self.pid is None else [self.pid]
        depth = 3 if self.sandbox.layer is Layer.BUBBLEWRAP else 1  # bubblewrap adds a monitor and an init process
        while 0 < len(chain) < depth and (children := processes.list_children(chain[-1])):
            chain.append(children[0])
        return frozenset(chain)

    def find_task(self, directory: str) -> int | None:
        """Return the host PID of the task that owns ``tasks/SANDBOX_PID`` or, if migratable, ``tasks/NAME``."""
        parent, _, name = directory.partition("/")
        if parent != "tasks" or self.pid is None:
            return None
        if name.isdecimal():
            return scratch.find_host_pid(int(name), processes.walk_tree(self.pid))
        return self.external.get_roots().get(name)

    def prepare(self) -> None:
        """Create the node's cgroup and empty sandbox directories, or raise OSError."""
        self.resources.prepare()
        self.sandbox.prepare()

    async def run(
        self,
        command: Sequence[str],
        communicate: Callable[[Process], Awaitable[object]],
        variables: Mapping[str, str] | None = None,
        mounts: launcher.WorkspaceMounts | None = None,
        confined: bool = True,
        descriptors: Sequence[int] = (),
    ) -> int:
        """Run a command until it exits, then kill its remaining processes and delete its files.

        Cancellation kills the command.

        Parameters
        ----------
        command
            A program and its arguments. It starts after the agent's own Python has restricted the process.
        communicate
            Called with the new process. The awaitable must read its stdout and stderr until they close.
        variables
            Additional environment variables. They take effect only after the process is restricted.
        mounts
            The workspace to mount at the sandbox's `Sandbox.mounts`.
        confined
            False leaves a trusted command the agent's privileges. The node's limits still apply.
        descriptors
            File descriptors that the command inherits.

        Returns
        -------
        int
            The exit code, or the negated number of the signal that killed the command.
        """
        resources, bubblewrap = self.resources, self.sandbox.layer is Layer.BUBBLEWRAP
        process = await self._spawn(command, descriptors)
        communication = None
        try:
            # The launcher waits for its configuration, so no process can start outside the cgroup.
            resources.adopt(self, process.pid, join_cgroup=True)
            self.restart_throttle()
            confinement = self.sandbox.confinement if confined and self.sandbox.layer is not Layer.OFF else None
            parent_pid = 1 if bubblewrap else os.getpid()  # bubblewrap's init process is PID 1 in the sandbox
            config = launcher.LaunchConfig(
                parent_pid, lowers_priority(), resources.dedicated, confinement, dict(variables or {}), mounts
            )
            cast(asyncio.StreamWriter, process.stdin).write(msgspec.json.encode(config) + b"\n")
            communication = asyncio.gather(communicate(process), return_exceptions=True)
            if not resources.enabled.is_set():
                self.suspend()  # the owner returned before there was a process to suspend
            code = await process.wait()
        finally:
            self._stop_throttle()
            self.throttle.reset()
            if process.returncode is None:
                processes.kill_tree(process.pid)
                await process.wait()
            resources.handle_exit(process.pid)
            await self.external.kill_all()
            resources.remove_cgroup(self)
            self.sandbox.clean_up()
            if communication is not None:
                await asyncio.wait([communication], timeout=OUTPUT_TIMEOUT)
                communication.cancel()
            self._process, self.suspended = None, False
        return 128 - code if bubblewrap and code > 128 else code  # bubblewrap reports signal N as 128 + N

    async def _spawn(self, command: Sequence[str], descriptors: Sequence[int]) -> Process:
        self.starting, self.reclaimed, self.violations = True, False, 0
        try:
            self._process = await asyncio.create_subprocess_exec(
                *self.sandbox.command([sys.executable, "-m", launcher.__name__, *command]),
                stdin=PIPE,
                stdout=PIPE,
                stderr=PIPE,
                env={**self.sandbox.environment(os.environ), **self.resources.environment},
                start_new_session=True,
                pass_fds=descriptors,
            )
            self.resources.accounting.track(self._process.pid)
        finally:
            self.starting = False
        return self._process

    @property
    def running(self) -> bool:
        """Whether the command has started and has not exited."""
        return self._process is not None and self._process.returncode is None

    def kill(self) -> None:
        """Kill the process tree, even if it is suspended."""
        self.suspended = False
        if self._process is not None and self.running:
            processes.kill_tree(self._process.pid)

    async def wait(self) -> None:
        """Wait until the command has exited. Its cleanup may still be running."""
        if self._process is not None:
            await self._process.wait()

    def suspend(self, exempt: frozenset[int] = frozenset()) -> None:
        """Suspend all processes at once. Those in `exempt` continue until `finish_suspend`."""
        if self.pid is None or self.suspended:
            return
        self.suspended, self._fully_suspended = True, not exempt
        self._stop_throttle()
        processes.suspend_trees([self.pid], exempt)
        self.external.suspend()
        # The duty cycle may have stopped the exempt processes.
        processes.resume_processes(exempt)
        self.resources.update_boost()

    @property
    def has_exempt_processes(self) -> bool:
        """Whether the tree is suspended except for some processes."""
        return self.suspended and not self._fully_suspended

    def end_exemption(self) -> None:
        """Let the next call of `suspend_remaining` suspend the exempt processes."""
        self._fully_suspended = True

    def finish_suspend(self) -> None:
        """Suspend the exempt processes now."""
        self.end_exemption()
        self.suspend_remaining()
        self.resources.update_boost()

    def suspend_remaining(self) -> None:
        """Repeat the suspension, because a fork that was in progress escapes the first SIGSTOP."""
        if self.suspended and self._fully_suspended and self.pid is not None:
            processes.suspend_trees([self.pid])
            self.external.suspend()

    def resume(self) -> None:
        """Resume all processes."""
        self.suspended, self.violations = False, 0
        if self.pid is not None:
            processes.resume_tree(self.pid)
            self.external.resume()
            self.restart_throttle()

    def set_budget(self, budget: CpuBudget) -> None:
        """Apply the duty cycle that keeps the tree within its share of the CPU."""
        previous, self.budget = self.budget, budget
        if budget.duty_cycle != previous.duty_cycle:
            self.restart_throttle()

    def restart_throttle(self) -> None:
        """Apply the current CPU and bandwidth limits."""
        if self.pid is None or self.suspended or not self.running:
            return
        node_fraction = self.resources.capacity.cpu.thread_speed if self.resources.cpu_duty_cycling else 1.0
        self.throttle.start(self.pid, node_fraction * self.budget.duty_cycle)
        if self.budget.duty_cycle < 1 and (self._external_cycle is None or self._external_cycle.done()):
            self._external_cycle = asyncio.create_task(self._throttle_external())

    def _stop_throttle(self) -> None:
        self.throttle.stop()
        if self._external_cycle is not None:
            self._external_cycle.cancel()
            self._external_cycle = None

    async def _throttle_external(self) -> None:
        # Plain signals could resume a process that has migrated away, so `external` decides which ones to send.
        while (fraction := self.budget.duty_cycle) < 1:
            await asyncio.sleep(EXTERNAL_PERIOD * fraction)
            self.external.set_throttled(True)
            await asyncio.sleep(EXTERNAL_PERIOD * (1 - fraction))
            self.external.set_throttled(False)

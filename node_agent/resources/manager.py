"""Runs a command as a sandboxed process tree with limits on CPU, memory, disk and bandwidth."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import cast

import msgspec

from computemesh.node_agent.monitor.accounting import (
    ProcessAccounting,
    TrackedProcess,
    measure_tree_memory,
    select_oom_victim,
)
from computemesh.node_agent.platforms import processes
from computemesh.node_agent.platforms.linux.cgroups import Cgroup, CgroupLimits, create_cgroup, lowers_priority
from computemesh.node_agent.resources import launcher
from computemesh.node_agent.resources.allocation import Allocation
from computemesh.node_agent.resources.bandwidth import BandwidthLimiter
from computemesh.node_agent.resources.cpu import CpuThrottle
from computemesh.protocol.base import NodeEvent
from computemesh.sandbox import scratch
from computemesh.sandbox.layers import Layer, Sandbox
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

MIN_FREE_DISK = 50_000_000
AFFINITY_PASSES = 2  # the second pass catches processes that were forked during the first
THREADED_LIBRARIES = ("OMP", "OPENBLAS", "MKL", "BLIS", "NUMEXPR")
THREAD_VARIABLES = (*(f"{library}_NUM_THREADS" for library in THREADED_LIBRARIES), "VECLIB_MAXIMUM_THREADS")


def is_disk_full(directory: Path) -> bool:
    """Return whether `directory` is known to have less than `MIN_FREE_DISK` bytes free."""
    with log_and_suppress(OSError):
        return shutil.disk_usage(directory).free < MIN_FREE_DISK
    return False


def make_environment(node: str, allocation: Allocation) -> dict[str, str]:
    """Return the variables that name the node and restrict libraries to the allocated threads and GPUs."""
    variables = dict.fromkeys(THREAD_VARIABLES, str(allocation.cpu.threads))
    if allocation.gpus is not None:
        variables["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, range(allocation.gpus)))
    # Text encoding must not depend on the node: Windows would use a legacy code page for pipes and files.
    variables |= {"PYTHONUTF8": "1", "PYTHONIOENCODING": "utf-8:surrogateescape"}
    return {**variables, "PYTHONUNBUFFERED": "1", "COMPUTEMESH_NODE": node}


class ExternalProcesses:
    """Process trees that share a command's limits and lifetime but do not descend from it.

    The subclass `MigrationIntegration` provides the migratable tasks. This base class has no trees.
    """

    def get_roots(self) -> dict[str, int]:
        """Return the root PID of each tree, by the name of its scratch directory."""
        return {}

    def suspend(self) -> None:
        """Suspend all trees."""

    def resume(self) -> None:
        """Resume all trees."""

    def kill(self, pid: int) -> None:
        """Kill a process, which may be external or not, and its descendants."""
        processes.kill_tree(pid)

    def kill_stale(self) -> None:
        """Kill the trees that a crashed agent left behind."""

    async def kill_all(self) -> None:
        """Kill all trees, because the command has exited."""


class ResourceManager:
    """Runs one command at a time, normally the Dask worker, within an allocation.

    Call `prepare` and then `run` for each command. Call `enforce` periodically, and run `enforce_disk_limit` as a task.

    Parameters
    ----------
    cgroup_name
        Name of the cgroup to create. It must end in the agent's PID, by which stale cgroups are recognized.
    sandbox, allocation
        Isolation and limits. A sandbox's `layer` is its mechanism, such as bubblewrap.
        Two managers must not share a sandbox's work directory.
    dedicated
        Whether the machine has no interactive user, so that the command needs no idle priority.
    report
        Receives an event when a process is killed for exceeding a limit.
    """

    def __init__(
        self,
        node: str,
        cgroup_name: str,
        sandbox: Sandbox,
        allocation: Allocation,
        dedicated: bool,
        accounting: ProcessAccounting,
        report: Callable[[NodeEvent], None],
    ) -> None:
        self._node, self._cgroup_name, self._accounting, self._report = node, cgroup_name, accounting, report
        self.sandbox, self.allocation, self.dedicated = sandbox, allocation, dedicated
        self.external = ExternalProcesses()
        self.bandwidth = BandwidthLimiter()
        self.throttle = CpuThrottle(self.bandwidth, lambda: self.suspended)
        self.suspended = False
        self.starting = False
        """Whether a child process may exist that `pid` does not report yet."""
        self._fully_suspended = False
        self._process: Process | None = None
        self._cgroup: Cgroup | None = None
        self._cores = frozenset(os.sched_getaffinity(0)) if processes.LINUX else frozenset()
        self._owner_present = False
        self._affinity_passes = 0

    @property
    def pid(self) -> int | None:
        """The root of the process tree, from its start until its cleanup is complete."""
        return self._process.pid if self._process is not None else None

    @property
    def environment(self) -> dict[str, str]:
        """The variables that are added to the sandbox's environment."""
        return make_environment(self._node, self.allocation)

    @property
    def cpu_duty_cycling(self) -> bool:
        """Whether the CPU limit is enforced by signals because there is no cgroup quota."""
        return self.allocation.cpu.throttled and not (self._cgroup is not None and self._cgroup.has_quota)

    def get_main_pids(self) -> frozenset[int]:
        """Return the command's own process and the sandbox processes above it."""
        chain = [] if self.pid is None else [self.pid]
        depth = 3 if self.sandbox.layer is Layer.BUBBLEWRAP else 1  # bubblewrap adds a monitor and an init process
        while 0 < len(chain) < depth and (children := processes.list_children(chain[-1])):
            chain.append(children[0])
        return frozenset(chain)

    def get_free_memory(self) -> int:
        """Return the unused part of the allocation's memory in bytes."""
        return self.allocation.memory - measure_tree_memory([self.pid or 0, *self.external.get_roots().values()])

    def prepare(self) -> None:
        """Create the cgroup and empty sandbox directories, or raise OSError."""
        cpu = self.allocation.cpu
        quota = cpu.quota if cpu.throttled else None
        limits = CgroupLimits(
            self.dedicated, quota, self.allocation.memory, self.sandbox.limits.processes, lowers_priority()
        )
        cgroup, _ = create_cgroup(self._cgroup_name, limits)
        self._cgroup = self.bandwidth.attach(cgroup)
        if cpu.throttled:
            method = "duty cycling" if self.cpu_duty_cycling else "a cgroup quota"
            logger.info("Limiting CPU to %.2f cores with %s", cpu.quota, method)
        self.external.kill_stale()
        self.sandbox.prepare()

    async def run(self, command: Sequence[str], communicate: Callable[[Process], Awaitable[object]]) -> int:
        """Run a command until it exits, then kill its remaining processes and delete its files.

        Cancellation kills the command.

        Parameters
        ----------
        command
            A program and its arguments, or ``["-m", module, ...]`` for a module of the agent's Python.
        communicate
            Called with the new process. The awaitable must read its stdout and stderr until they close.

        Returns
        -------
        int
            The exit code, or the negated number of the signal that killed the command.
        """
        process = await self._spawn(command)
        bubblewrap = self.sandbox.layer is Layer.BUBBLEWRAP
        communication = None
        try:
            # The launcher waits for its configuration, so no process can start outside the cgroup.
            if self._cgroup is not None:
                self._cgroup.add(process.pid)
            self._start_throttle(process.pid)
            confinement = None if self.sandbox.layer is Layer.OFF else self.sandbox.confinement
            parent_pid = 1 if bubblewrap else os.getpid()  # bubblewrap's init process is PID 1 in the sandbox
            config = launcher.LaunchConfig(parent_pid, lowers_priority(), self.dedicated, confinement)
            cast(asyncio.StreamWriter, process.stdin).write(msgspec.json.encode(config) + b"\n")
            communication = asyncio.gather(communicate(process), return_exceptions=True)
            code = await process.wait()
        finally:
            self.throttle.reset()
            if process.returncode is None:
                processes.kill_tree(process.pid)
                await process.wait()
            self._accounting.untrack(process.pid)
            # This must precede the next await: a stopping agent waits only for the process to exit.
            if self._cgroup is not None:
                self._cgroup.kill()
            await self.external.kill_all()
            self.sandbox.clean_up()
            if communication is not None:
                await communication
            self._process, self.suspended = None, False
        return 128 - code if bubblewrap and code > 128 else code  # bubblewrap reports signal N as 128 + N

    async def _spawn(self, command: Sequence[str]) -> Process:
        self.starting = True
        try:
            self._process = await asyncio.create_subprocess_exec(
                *self.sandbox.command([sys.executable, "-m", launcher.__name__, *command]),
                stdin=PIPE,
                stdout=PIPE,
                stderr=PIPE,
                env={**self.sandbox.environment(os.environ), **self.environment},
                start_new_session=True,
            )
            self._accounting.track(self._process.pid)
        finally:
            self.starting = False
        self._affinity_passes = AFFINITY_PASSES
        return self._process

    def adopt(self, pid: int, join_cgroup: bool) -> None:
        """Apply the CPU affinity, and optionally the cgroup, to an external process tree."""
        if self._cgroup is not None and join_cgroup:
            self._cgroup.add(pid)
        self._set_affinity(pid)

    def kill(self) -> None:
        """Kill the process tree, even if it is suspended."""
        self.suspended = False
        if self._process is not None and self._process.returncode is None:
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
        self.throttle.stop()
        processes.suspend_trees([self.pid], exempt)
        self.external.suspend()
        # The duty cycle may have stopped the exempt processes, and an idle cgroup gets no CPU on a busy machine.
        processes.resume_processes(exempt)
        if exempt and self._cgroup is not None:
            self._cgroup.boost()

    def end_exemption(self) -> None:
        """Let the next call of `enforce` suspend the exempt processes."""
        self._fully_suspended = True

    def finish_suspend(self) -> None:
        """Suspend the exempt processes now."""
        self.end_exemption()
        self._suspend_remaining()
        if self._cgroup is not None:
            self._cgroup.unboost()

    def _suspend_remaining(self) -> None:
        if self.suspended and self._fully_suspended and self.pid is not None:
            processes.suspend_trees([self.pid])
            self.external.suspend()

    def resume(self) -> None:
        """Resume all processes."""
        self.suspended = False
        if self.pid is None:
            return
        if self._cgroup is not None:
            self._cgroup.unboost()
        processes.resume_tree(self.pid)
        self.external.resume()
        self._start_throttle(self.pid)

    def set_bandwidth_limit(self, rate: float) -> None:
        """Limit the traffic to `rate` bits per second."""
        if self.bandwidth.set_rate(rate) and self.pid is not None and not self.suspended:
            self._start_throttle(self.pid)

    def _start_throttle(self, root: int) -> None:
        self.throttle.start(root, self.allocation.cpu.thread_speed if self.cpu_duty_cycling else 1.0)

    def enforce(self, members: list[TrackedProcess], owner_present: bool) -> None:
        """Enforce the memory limit on the processes `members`, and keep one core free while the owner is present."""
        if (root := self.pid) is None:
            return
        self._suspend_remaining()  # a fork that was in progress escapes the first SIGSTOP
        if excess := select_oom_victim(members, self.allocation.memory):
            largest, used = excess
            is_task = largest.pid == largest.usage.group and largest.pid != root  # each task leads a process group
            self._kill_consumer("memory", used, self.allocation.memory, largest.pid if is_task else root)
        if owner_present != self._owner_present:
            self._owner_present, self._affinity_passes = owner_present, AFFINITY_PASSES
        if self._affinity_passes:
            self._affinity_passes -= 1
            for pid in (root, *self.external.get_roots().values()):
                self._set_affinity(pid)

    def _set_affinity(self, root: int) -> None:
        if self._cores:
            processes.set_tree_affinity(processes.select_task_cores(self._cores, self._owner_present), root)

    async def enforce_disk_limit(self) -> None:
        """Kill the largest consumer whenever the disk limit is exceeded. There is no limit without a sandbox."""
        limit = self.sandbox.limits.disk
        while self.sandbox.layer is not Layer.OFF:
            start = time.monotonic()
            usage = await asyncio.to_thread(scratch.usage, self.sandbox.work)
            largest = scratch.largest_over_limit(usage, limit)
            if largest is not None and (root := self.pid) is not None:
                self._kill_consumer("disk", sum(usage.values()), limit, self._find_task(largest, root) or root)
            # Scanning many files must not take more than 5% of a core.
            await asyncio.sleep(max(1.0, 20 * (time.monotonic() - start)))

    def _find_task(self, directory: str, root: int) -> int | None:
        """Return the host PID of the task that owns ``tasks/SANDBOX_PID`` or, if migratable, ``tasks/NAME``."""
        parent, _, name = directory.partition("/")
        if parent != "tasks":
            return None
        if name.isdigit():
            return scratch.find_host_pid(int(name), processes.walk_tree(root))
        return self.external.get_roots().get(name)

    def _kill_consumer(self, resource: str, used: int, limit: int, pid: int) -> None:
        target = "all tasks" if pid == self.pid else "the largest task"
        text = f"Tasks exceeded the {resource} limit ({used / 1e9:.2f} of {limit / 1e9:.2f} GB). Killed {target}."
        logger.warning("%s", text)
        kind = "memory-exceeded" if resource == "memory" else "disk-exceeded"
        self._report(NodeEvent(kind=kind, text=text, data={"bytes": used}))
        self.external.kill(pid)

"""Enforces the node's limits on CPU, memory, disk and bandwidth for all process trees together."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from computemesh.node_agent.monitor.accounting import ProcessAccounting, TrackedProcess, measure_tree_memory, read_pss
from computemesh.node_agent.platforms import processes
from computemesh.node_agent.platforms.linux.cgroups import Cgroup, CgroupLimits, create_cgroup, lowers_priority
from computemesh.node_agent.resources.bandwidth import BandwidthLimiter
from computemesh.node_agent.resources.capacity import Capacity
from computemesh.node_agent.resources.shares import (
    MAX_SUSPENDED_CORES,
    MAX_VIOLATIONS,
    MIN_DUTY_CYCLE,
    Consumer,
    CpuBudget,
    evades_throttle,
    select_victim,
    update_budget,
)
from computemesh.node_agent.resources.tree import ProcessTree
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


def make_environment(node: str, capacity: Capacity) -> dict[str, str]:
    """Return the variables that name the node and restrict libraries to the shared threads and GPUs."""
    variables = dict.fromkeys(THREAD_VARIABLES, str(capacity.cpu.threads))
    if capacity.gpus is not None:
        variables["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, range(capacity.gpus)))
    # Text encoding must not depend on the node: Windows would use a legacy code page for pipes and files.
    variables |= {"PYTHONUTF8": "1", "PYTHONIOENCODING": "utf-8:surrogateescape"}
    return {**variables, "PYTHONUNBUFFERED": "1", "COMPUTEMESH_NODE": node}


class ResourceManager:
    """Keeps all process trees within the node's capacity, and each tree within its share of it.

    Call `enforce` and `share_cpu` after each sample, and run `enforce_disk_limit` as a task.

    Parameters
    ----------
    cgroup_name
        Name of the cgroup to create. It must end in the agent's PID, by which stale cgroups are recognized.
    sandbox
        The template of the trees' sandboxes. Its limits on disk space and processes apply to all trees together.
    dedicated
        Whether the machine has no interactive user, so that the trees need no idle priority.
    report
        Receives an event when a process is killed for exceeding a limit.
    """

    def __init__(
        self,
        node: str,
        cgroup_name: str,
        sandbox: Sandbox,
        capacity: Capacity,
        dedicated: bool,
        accounting: ProcessAccounting,
        report: Callable[[NodeEvent], None],
    ) -> None:
        self._cgroup_name, self._report = cgroup_name, report
        self.node, self.accounting = node, accounting
        self.sandbox, self.capacity, self.dedicated = sandbox, capacity, dedicated
        self.bandwidth = BandwidthLimiter()
        self.enabled = asyncio.Event()
        """Set while commands may start. A command that starts at another time is suspended at once."""
        self._trees: list[ProcessTree] = []
        self._cgroup: Cgroup | None = None
        self._tree_cgroups: dict[ProcessTree, Cgroup] = {}
        self._cgroup_numbers = itertools.count(1)
        self._cgroup_times: dict[Cgroup, float] = {}
        self._prepared = self._has_quota = False
        self._cores = frozenset(os.sched_getaffinity(0)) if processes.LINUX else frozenset()
        self._owner_present = False
        self._affinity_passes = 0
        self._cpu_times: dict[int, float] = {}

    @property
    def environment(self) -> dict[str, str]:
        """The variables that are added to each sandbox's environment."""
        return make_environment(self.node, self.capacity)

    @property
    def cpu_duty_cycling(self) -> bool:
        """Whether the CPU limit is enforced by signals because there is no cgroup quota."""
        return self.capacity.cpu.throttled and not self._has_quota

    @property
    def starting(self) -> bool:
        """Whether a child process may exist that is not tracked yet."""
        return any(tree.starting for tree in self._trees)

    def add_tree(self, user: str, sandbox: Sandbox) -> ProcessTree:
        """Create a tree for the mesh user `user`."""
        self._trees.append(ProcessTree(self, user, sandbox))
        return self._trees[-1]

    def remove_tree(self, tree: ProcessTree) -> None:
        """Forget a tree whose last command has exited."""
        self._trees.remove(tree)
        self.remove_cgroup(tree)
        self._remove_unused_cgroup()

    def list_idle_trees(self) -> list[ProcessTree]:
        """Return the trees that are the first to be killed when memory is short."""
        return [tree for tree in self._trees if tree.idle]

    def get_free_memory(self) -> int:
        """Return the unused part of the shared memory limit in bytes."""
        return self.capacity.memory - measure_tree_memory(root for tree in self._trees for root in tree.get_roots())

    def prepare(self) -> None:
        """Create the cgroup unless it exists. It is removed when no command is running."""
        if self._prepared:
            return
        cpu = self.capacity.cpu
        quota = cpu.quota if cpu.throttled else None
        limits = CgroupLimits(
            self.dedicated, quota, self.capacity.memory, self.sandbox.limits.processes, lowers_priority()
        )
        cgroup, _ = create_cgroup(self._cgroup_name, limits)
        self._cgroup = self.bandwidth.attach(cgroup)
        self.bandwidth.reset()
        self._prepared, self._has_quota = True, self._cgroup is not None and self._cgroup.has_quota
        if cpu.throttled:
            method = "duty cycling" if self.cpu_duty_cycling else "a cgroup quota"
            logger.info("Limiting CPU to %.2f cores with %s", cpu.quota, method)

    def adopt(self, tree: ProcessTree, pid: int, join_cgroup: bool) -> None:
        """Apply the CPU affinity, and optionally the cgroup of `tree`, to a new process and its descendants."""
        self.prepare()
        if self._cgroup is not None and join_cgroup:
            if tree not in self._tree_cgroups:
                with log_and_suppress(OSError):
                    self._tree_cgroups[tree] = self._cgroup.create_child(f"tree-{next(self._cgroup_numbers)}")
            self._tree_cgroups.get(tree, self._cgroup).add(pid)
        self._set_affinity(pid)
        self._affinity_passes = AFFINITY_PASSES

    def handle_exit(self, pid: int) -> None:
        """Stop tracking a command that has exited."""
        self.accounting.untrack(pid)
        self._remove_unused_cgroup()

    def remove_cgroup(self, tree: ProcessTree) -> None:
        """Remove the cgroup of a tree whose command has exited, and kill its remaining processes."""
        if (cgroup := self._tree_cgroups.pop(tree, None)) is not None:
            cgroup.kill()

    def _remove_unused_cgroup(self) -> None:
        if not any(tree.running for tree in self._trees):
            if self._cgroup is not None:
                self._cgroup.kill()
            self._cgroup, self._prepared, self._tree_cgroups = None, False, {}

    def suspend(self) -> None:
        """Suspend the trees that are not suspended yet, and let no command start."""
        self.enabled.clear()
        for tree in self._trees:
            tree.suspend()

    def resume(self) -> None:
        """Resume the suspended trees, and let commands start."""
        self.enabled.set()
        self.bandwidth.reset()
        for tree in self._trees:
            if tree.suspended:
                tree.resume()
        self.update_boost()

    def update_boost(self) -> None:
        """Lift the idle priority while processes are exempt from a suspension, so that they get CPU time."""
        if self._cgroup is not None:
            exempt = any(tree.has_exempt_processes for tree in self._trees)
            (self._cgroup.boost if exempt else self._cgroup.unboost)()

    def set_bandwidth_limit(self, rate: float) -> None:
        """Limit the traffic to `rate` bits per second."""
        if self.bandwidth.set_rate(rate):
            self.bandwidth.reset()
            for tree in self._trees:
                tree.restart_throttle()

    def share_cpu(self, seconds: float) -> dict[str, float]:
        """Throttle the trees that exceeded their slots in the last `seconds`. Return the cores that each user used.

        A tree that keeps running while it is throttled or suspended is killed.
        """
        previous, self._cpu_times = self._cpu_times, {}
        previous_cgroups = self._cgroup_times
        self._cgroup_times = {cgroup: cgroup.read_cpu_time() for cgroup in self._tree_cgroups.values()}
        cores_by_user: dict[str, float] = {}
        for tree in self._trees:
            times = {root: self.accounting.get_cpu_time(root) for root in tree.get_roots()}
            self._cpu_times |= times
            if not times or seconds <= 0:
                continue
            cores = [max(0.0, total - previous.get(root, 0.0)) / seconds for root, total in times.items()]
            used = sum(cores)
            # Only a cgroup counts children that nobody waits for. Only /proc counts processes outside the cgroup.
            if (cgroup := self._tree_cgroups.get(tree)) is not None:
                used = max(used, (self._cgroup_times[cgroup] - previous_cgroups.get(cgroup, 0.0)) / seconds)
            cores_by_user[tree.user] = cores_by_user.get(tree.user, 0.0) + used
            # External processes may run during a suspension, to migrate.
            self._limit_cpu(tree, cores[0] if tree.suspended and len(cores) > 1 else used, seconds)
        return cores_by_user

    def _limit_cpu(self, tree: ProcessTree, used: float, seconds: float) -> None:
        cpu = self.capacity.cpu
        if tree.suspended:
            tree.violations += not tree.has_exempt_processes and used > MAX_SUSPENDED_CORES
        elif tree.slots >= cpu.threads:
            tree.set_budget(CpuBudget())
        else:
            # A task may always use one core, even if the owner has configured more threads than cores.
            allowed = tree.slots * max(1.0, cpu.quota / cpu.threads)
            tree.violations += evades_throttle(tree.budget, used, allowed, os.cpu_count() or 1)
            tree.set_budget(update_budget(tree.budget, used, allowed, seconds))
        if not tree.suspended and tree.budget.duty_cycle > MIN_DUTY_CYCLE:
            tree.violations = 0
        # Windows cannot throttle, and only Linux isolates users.
        if tree.violations >= MAX_VIOLATIONS and tree.pid is not None and processes.LINUX:
            state = "suspended" if tree.suspended else "throttled"
            text = f"Tasks kept running while they were {state} ({used:.2f} cores). Killed all tasks of {tree.user}."
            logger.warning("%s", text)
            self._report(NodeEvent(kind="cpu-exceeded", text=text, data={"cores": used, "user": tree.user}))
            tree.violations = 0
            tree.external.kill(tree.pid)

    def enforce(self, members: list[TrackedProcess], owner_present: bool) -> None:
        """Enforce the memory limit on the processes `members`, and keep one core free while the owner is present."""
        for tree in self._trees:
            tree.suspend_remaining()
        charged = {tree: cgroup.read_memory() for tree, cgroup in self._tree_cgroups.items()}
        # RSS is already known and is an upper bound of PSS.
        rss = self._sum_by_tree(members, {member.pid: member.usage.memory for member in members})
        if (rss | Counter(charged)).total() > self.capacity.memory:
            self._enforce_memory_limit(members, Counter(charged))
        if owner_present != self._owner_present:
            self._owner_present, self._affinity_passes = owner_present, AFFINITY_PASSES
        if self._affinity_passes:
            self._affinity_passes -= 1
            for tree in self._trees:
                for pid in tree.get_roots():
                    self._set_affinity(pid)

    def _sum_by_tree(self, members: list[TrackedProcess], sizes: dict[int, int]) -> Counter[ProcessTree]:
        trees = {root: tree for tree in self._trees for root in tree.get_roots()}
        total: Counter[ProcessTree] = Counter()
        for member in members:
            if member.root in trees:
                total[trees[member.root]] += sizes[member.pid]
        return total

    def _enforce_memory_limit(self, members: list[TrackedProcess], charged: Counter[ProcessTree]) -> None:
        """Compare the larger of each tree's PSS and its cgroup's memory, which includes unmapped shared memory."""
        sizes = {member.pid: read_pss(member.pid) or member.usage.memory for member in members}
        mapped = self._sum_by_tree(members, sizes)
        used = mapped | charged
        if (tree := self._select_victim(used, self.capacity.memory)) is None:
            return
        roots, task = tree.get_roots(), None
        largest = max((member for member in members if member.root in roots), key=lambda m: sizes[m.pid], default=None)
        # Unmapped memory cannot be attributed to a task.
        if largest is not None and sizes[largest.pid] >= used[tree] - mapped[tree]:
            is_task = largest.pid == largest.usage.group and largest.pid != tree.pid  # a task leads a process group
            task = largest.pid if is_task else None
        self._kill_consumer("memory", used.total(), self.capacity.memory, tree, task)

    def _select_victim(self, used: Counter[ProcessTree], limit: int) -> ProcessTree | None:
        consumers = [Consumer(size, tree.slots, tree.idle) for tree, size in used.items()]
        index = select_victim(consumers, limit, self.capacity.cpu.threads)
        return None if index is None else list(used)[index]

    def _set_affinity(self, root: int) -> None:
        if self._cores:
            processes.set_tree_affinity(processes.select_task_cores(self._cores, self._owner_present), root)

    async def enforce_disk_limit(self) -> None:
        """Kill a consumer whenever the disk limit is exceeded. There is no limit without a sandbox."""
        limit = self.sandbox.limits.disk
        while True:
            start = time.monotonic()
            trees = [tree for tree in self._trees if tree.running and tree.sandbox.layer is not Layer.OFF]
            usage = {tree: await asyncio.to_thread(scratch.usage, tree.sandbox.work) for tree in trees}
            used = Counter({tree: sum(sizes.values()) for tree, sizes in usage.items()})
            if (tree := self._select_victim(used, limit)) is not None:
                largest = max(usage[tree], key=usage[tree].__getitem__)
                self._kill_consumer("disk", used.total(), limit, tree, tree.find_task(largest))
            # Scanning many files must not take more than 5% of a core.
            await asyncio.sleep(max(1.0, 20 * (time.monotonic() - start)))

    def _kill_consumer(self, resource: str, used: int, limit: int, tree: ProcessTree, task: int | None) -> None:
        if tree.pid is None:
            return
        tree.reclaimed = tree.idle
        target = "the idle worker" if tree.idle else "all tasks" if task is None else "the largest task"
        amounts = f"{used / 1e9:.2f} of {limit / 1e9:.2f} GB"
        text = f"Tasks exceeded the {resource} limit ({amounts}). Killed {target} of {tree.user}."
        logger.warning("%s", text)
        kind = "memory-exceeded" if resource == "memory" else "disk-exceeded"
        self._report(NodeEvent(kind=kind, text=text, data={"bytes": used, "user": tree.user}))
        tree.external.kill(tree.pid if task is None or tree.idle else task)

"""Reports the nodes that each job uses, for the driver's audit log."""

from __future__ import annotations

from itertools import islice

from distributed.scheduler import TaskState

from computemesh.scheduler_plugin.diagnostics.job_progress import MAX_JOBS, JobTracker, TrackedJob
from computemesh.scheduler_plugin.hooks import Hook
from computemesh.utils.formatting import format_count

MAX_EVENTS_PER_FLUSH = 3
"""The driver limits the rate of a cluster's events, and failures must still fit within that limit."""
MAX_NODES_PER_EVENT = 100
MAX_TASK_NAMES = 20


class JobAudit:
    """Emits ``job-placed`` events. A job gets another event when it uses a new task name or node."""

    def __init__(self, jobs: JobTracker) -> None:
        self._jobs = jobs
        self.event_reported: Hook[str, str, str, dict[str, object]] = Hook()
        """Called with the kind, text, node and data of each event."""
        self._pending: dict[TrackedJob, tuple[set[str], set[str]]] = {}
        """The task names and nodes of each job's next events."""

    def record_placement(self, ts: TaskState, node: str) -> None:
        """Record that a task was assigned to `node`."""
        job, name = self._jobs.find_job(ts), ts.prefix.name
        if job is None or (node in job.nodes and (name in job.task_names or len(job.task_names) >= MAX_TASK_NAMES)):
            return
        if job in self._pending or len(self._pending) < MAX_JOBS:
            job.nodes.add(node)
            job.task_names.add(name)
            names, nodes = self._pending.setdefault(job, (set(), set()))
            # The job's title is not reported. It is source code, which can contain a password.
            names.add(name[:100])
            nodes.add(node)

    def flush(self) -> None:
        """Report the oldest pending placements."""
        for job, (pending_names, pending_nodes) in list(islice(self._pending.items(), MAX_EVENTS_PER_FLUSH)):
            names, nodes = sorted(pending_names)[:MAX_TASK_NAMES], sorted(pending_nodes)[:MAX_NODES_PER_EVENT]
            pending_nodes.difference_update(nodes)
            if not pending_nodes:
                del self._pending[job]
            where = ", ".join(nodes) if len(nodes) <= 3 else format_count(len(nodes), "node")
            data: dict[str, object] = {"job": job.number, "tasks": names, "nodes": nodes}
            self.event_reported("job-placed", f"Job {job.number} ({', '.join(names)}) has tasks on {where}", "", data)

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
MAX_TASK_NAMES = 5


class JobAudit:
    """Emits ``job-placed`` events. Each node appears once for each job."""

    def __init__(self, jobs: JobTracker) -> None:
        self._jobs = jobs
        self.event_reported: Hook[str, str, str, dict[str, object]] = Hook()
        """Called with the kind, text, node and data of each event."""
        self._pending: dict[TrackedJob, list[str]] = {}

    def record_placement(self, ts: TaskState, node: str) -> None:
        """Record that a task was assigned to `node`."""
        job = self._jobs.find_job(ts)
        if job is not None and node not in job.nodes and (job in self._pending or len(self._pending) < MAX_JOBS):
            job.nodes.add(node)
            self._pending.setdefault(job, []).append(node)

    def flush(self) -> None:
        """Report the oldest pending placements."""
        for job, pending in list(islice(self._pending.items(), MAX_EVENTS_PER_FLUSH)):
            nodes = sorted(pending[:MAX_NODES_PER_EVENT])
            del pending[:MAX_NODES_PER_EVENT]
            if not pending:
                del self._pending[job]
            # The job's title is source code, which can contain a password.
            names = sorted({stage.group.prefix.name[:100] for stage in islice(job.stages.values(), MAX_TASK_NAMES)})
            where = ", ".join(nodes) if len(nodes) <= 3 else format_count(len(nodes), "node")
            data: dict[str, object] = {"job": job.number, "tasks": names, "nodes": nodes}
            self.event_reported("job-placed", f"Job {job.number} ({', '.join(names)}) has tasks on {where}", "", data)

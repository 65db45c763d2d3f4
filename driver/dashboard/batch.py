"""The batch jobs and credits in the dashboard feed. A `user` of None stands for all users.

The cost of these functions does not depend on the number of pending or finished tasks.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from computemesh.driver.dashboard.feed import TaskCounts
from computemesh.driver.dashboard.responses import MAX_ROWS
from computemesh.driver.jobs.credits import list_transfers
from computemesh.driver.jobs.queue import QueueState
from computemesh.driver.jobs.service import JobService
from computemesh.driver.nodes.processes import sum_usage_by_task
from computemesh.models.batch import ExecutorKind
from computemesh.models.credits import RESERVE_SUFFIX, Transfer, TransferKind
from computemesh.models.inference import REQUEST_KIND
from computemesh.protocol.agent import ProcessInfo
from computemesh.protocol.batch import BATCH_CLUSTER_PREFIX
from computemesh.protocol.codec import to_builtins

MAX_JOBS = 50
MAX_EXPLAINED_JOBS = 5
"""Finding the reason why a job waits examines every node."""
MAX_TRANSFERS = 50
OMITTED_KINDS = (REQUEST_KIND, ExecutorKind.MEMBER)
"""The Models view covers these jobs. They are deleted when they end, and would displace the other jobs."""


def add_batch_tasks(counts: TaskCounts, queue: QueueState, user: str | None) -> TaskCounts:
    """Add the running and pending batch tasks to the counts of the clusters, unless those are unknown."""
    if counts.waiting is None:
        return counts
    jobs = {job.id: job for job in queue.jobs.values() if user in (None, job.user)}
    running = Counter(counts.running) + Counter(lease.node for lease in queue.leases.values() if lease.job in jobs)
    return TaskCounts(running, counts.waiting + sum(job.counts.pending for job in jobs.values()))


async def list_batch_jobs(jobs: JobService, user: str | None) -> dict[str, Any]:
    """Return the unfinished and the newest jobs, with their age or duration in seconds."""
    found, now = await jobs.list_jobs(user, MAX_JOBS + 1, MAX_EXPLAINED_JOBS, OMITTED_KINDS), time.time()
    shown = sorted(found, key=lambda job: job.state.finished)[:MAX_JOBS]
    rows = [{**to_builtins(job), "seconds": round((job.finished_at or now) - job.created_at, 1)} for job in shown]
    return {"batch_jobs": rows, "more_batch_jobs": len(found) > len(shown)}


def list_running_tasks(
    jobs: JobService, user: str | None, get_processes: Callable[[str], Sequence[ProcessInfo]]
) -> dict[str, Any]:
    """Return the running tasks of `user`."""
    queue = jobs.dispatcher.queue.state
    own = [lease for lease in queue.leases.values() if user in (None, queue.jobs[lease.job].user)]
    shown = {(lease.job, lease.index) for lease in own[:MAX_ROWS]}
    nodes = sorted({lease.node for lease in own[:MAX_ROWS]})
    rows = [row for node in nodes for row in list_node_tasks(jobs, user, node, get_processes(node))]
    rows = [row for row in rows if (row["job"], row["index"]) in shown]
    return {"batch_tasks": rows, "omitted_batch_tasks": len(own) - len(rows)}


def list_node_tasks(
    jobs: JobService, user: str | None, node: str, processes: Sequence[ProcessInfo]
) -> list[dict[str, Any]]:
    """Return the running tasks of a node with their usage. Those of other users omit the job, image and model."""
    now, usage, rows = time.time(), sum_usage_by_task(processes), []
    for task in jobs.describe_node(node):
        spec = jobs.dispatcher.queue.state.jobs[task.job].spec
        model = spec.command if task.executor in (ExecutorKind.MODEL, ExecutorKind.MEMBER) else ""
        kind = {"model": model, "request": spec.interactive}
        hidden = {} if user in (None, task.user) else {"job": "", "index": None, "image": "", "model": ""}
        used = usage.get((BATCH_CLUSTER_PREFIX + task.user, f"{task.job} {task.index}"), {"cpu": None, "memory": None})
        seconds = round(max(0.0, now - task.started_at), 1)
        rows.append({**to_builtins(task), **used, **kind, "node": node, "seconds": seconds, **hidden})
    return rows


async def describe_credits(jobs: JobService, user: str | None) -> dict[str, Any]:
    """Return the prices, the accounts and the newest transfers."""
    summary = await jobs.get_credits(user)
    transfers = await jobs.read(partial(list_transfers, name=user, count=MAX_TRANSFERS + 1))
    rows = [to_builtins(_hide_payer(transfer, user)) for transfer in transfers[:MAX_TRANSFERS]]
    return {**to_builtins(summary), "user": user, "transfers": rows, "more": len(transfers) > len(rows)}


def _hide_payer(transfer: Transfer, user: str | None) -> Transfer:
    """A node's owner must not learn of other users' jobs from the payouts."""
    if user is None or transfer.kind is not TransferKind.PAYOUT or transfer.source == user + RESERVE_SUFFIX:
        return transfer
    return replace(transfer, source="", job="", task=None)

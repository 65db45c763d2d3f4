"""What screens are told of jobs: how far each is, and the graph of its stages, as Dask groups tasks.

Cheap on purpose: screens have it asked once a second, also in the middle of graphs of 100,000 tasks. So what is counted
is read off Dask's own books of groups, of the rest only the newest executions are gone through, and where there are
thousands of groups the scheduler sees to its tasks in between.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median, quantiles
from typing import Any

from .executions import End, Executions
from .jobs import Job, Jobs, Stage
from .placements import Placements
from .shadows import Shadows

MOST = 200
"""Stages of one answer."""
JOBS = 50
"""Jobs of one answer."""
LOOKED_AT = 2_000
"""Newest executions, and placements, that are gone through for what a stage used and where."""
STAGE_BATCH_SIZE = 500
"""Stages that are counted before the scheduler goes on with its tasks."""
DONE = ("memory", "released", "forgotten")
WAITING = ("waiting", "queued", "no-worker")


def counts(states: Mapping[str, int], failed: int = 0, dropped: int = 0) -> dict[str, int]:
    """Return how many tasks wait, run, are done, have failed and were called off, from Dask's own count by state.

    Of those that are forgotten so many had `failed`, and so many were `dropped` before they were done.
    """
    return {
        "waiting": sum(states.get(name, 0) for name in WAITING),
        "running": states.get("processing", 0),
        "done": sum(states.get(name, 0) for name in DONE) - failed - dropped,
        "failed": states.get("erred", 0) + failed,
        "dropped": dropped,
    }


def in_order(after: Mapping[str, set[str]]) -> list[str]:
    """Return stages such that each comes behind those it reads from; rings, which names can make, come last.

    (Kahn's algorithm: linear, since it runs in the scheduler.)
    """
    sources = {name: (names & after.keys()) - {name} for name, names in after.items()}
    reads = {name: len(names) for name, names in sources.items()}
    readers: dict[str, list[str]] = {name: [] for name in after}
    for name, names in sources.items():
        for source in names:
            readers[source].append(name)
    ordered = [name for name, count in reads.items() if not count]
    for name in ordered:  # which grows meanwhile
        for reader in readers[name]:
            reads[reader] -= 1
            if not reads[reader]:
                ordered.append(reader)
    return ordered + [name for name, count in reads.items() if count]


def liveliness(tasks: Mapping[str, int]) -> tuple[bool, bool, bool]:
    """Return by what stages are chosen when there are too many: those that run first, then that wait."""
    return tasks["running"] > 0, tasks["waiting"] > 0, tasks["failed"] > 0


@dataclass(slots=True)
class Spent:
    """What the newest executions of a stage came to."""

    nodes: set[str] = field(default_factory=set)
    seconds: list[float] = field(default_factory=list)
    cpu: float = 0.0
    """Seconds, of those in processes of their own."""
    measured: float = 0.0
    """For how long these ran."""
    peak: int = 0
    """Bytes, the most that one of them used."""
    again: int = 0
    """Those after which the task had to begin again."""
    beside: int = 0
    """Replicas, and those that were begun since another was late."""


class Stages:
    """The stages of one scheduler's jobs. `times` returns the newest run times of tasks of a name."""

    def __init__(
        self,
        scheduler: Any,
        jobs: Jobs,
        executions: Executions,
        placements: Placements,
        shadows: Shadows,
        times: Callable[[str], Iterable[float]],
    ) -> None:
        self._scheduler, self._jobs, self._executions = scheduler, jobs, executions
        self._placements, self._shadows, self._times = placements, shadows, times

    async def work(self) -> dict[str, Any]:
        """Return the jobs that have tasks, or had lately, the unfinished first, and of each its stages in order."""
        found = []
        for job in self._jobs.all():
            stages = {}
            await self._jobs.count(job)
            for number, (name, stage) in enumerate(list(job.stages.items())):
                if number % STAGE_BATCH_SIZE == 0:
                    await asyncio.sleep(0)
                stages[name] = counts(stage.states, stage.failed, stage.dropped)
            found.append((job, stages, {name: sum(each[name] for each in stages.values()) for name in counts({})}))
            await asyncio.sleep(0)
        # Not by what runs at this moment, else two jobs would change places again and again.
        found.sort(key=lambda each: not each[2]["running"] + each[2]["waiting"])
        every = [(tasks, job, name) for job, stages, _ in found[:JOBS] for name, tasks in stages.items()]
        shown = {(job, name) for _, job, name in heapq.nlargest(MOST, every, key=lambda each: liveliness(each[0]))}
        spent, rows = self._spent(), []
        for job, stages, tasks in found[:JOBS]:
            some = {name: counted for name, counted in stages.items() if (job, name) in shown}
            rows.append(
                {
                    "id": str(job.number),
                    "user": job.user,
                    "since": job.since,
                    "until": job.until,
                    "tasks": tasks,
                    "stages": self._rows(job, some, spent),
                    "more": len(stages) - len(some),
                }
            )
        return {"jobs": rows, "more": len(found) - len(rows)}

    def _rows(self, job: Job, stages: Mapping[str, dict[str, int]], spent: Mapping[str, Spent]) -> list[dict[str, Any]]:
        after = {
            name: {each.name for each in job.stages[name].group.dependencies} & stages.keys() - {name}
            for name in stages
        }
        return [
            self._row(job.stages[name], stages[name], sorted(after[name]), spent[f"{job.number} {name}"])
            for name in in_order(after)
        ]

    def _row(self, stage: Stage, tasks: dict[str, int], after: Sequence[str], spent: Spent) -> dict[str, Any]:
        group = stage.group
        name = group.prefix.name
        times = sorted(spent.seconds or self._times(name))
        typical = median(times) if times else max(0.0, group.prefix.duration_average)
        return {
            "id": group.name,
            "name": name,
            "tasks": tasks,
            "median": round(typical, 4),
            "p95": round(quantiles(times, n=20)[-1] if len(times) > 1 else typical, 4),
            "results": max(0, group.nbytes_total) if stage.whole else 0,
            "memory": spent.peak,
            "cpu": round(spent.cpu / spent.measured, 2) if spent.measured else None,
            "nodes": len(spent.nodes),
            "again": spent.again,
            "beside": spent.beside,
            "after": after,
        }

    def _spent(self) -> defaultdict[str, Spent]:
        """Return by stage what the newest executions came to."""
        found: defaultdict[str, Spent] = defaultdict(Spent)
        tasks, stage_of = self._scheduler.tasks, self._jobs.stage_of
        for run, each in self._executions.newest(LOOKED_AT):
            spent = found[each.stage]
            spent.nodes.add(each.node)
            if each.end is End.WON:
                spent.seconds.append(each.seconds)
            spent.again += each.end is End.LOST
            spent.beside += each.end in (End.BEATEN, End.AGREED, End.ODD)
            if (used := self._executions.used.get(run)) is not None:
                spent.cpu += used.cpu
                spent.measured += used.seconds
                spent.peak = max(spent.peak, used.peak)
        # What was too short for a record of its own is known by where it was placed.
        for key, (node, *_) in self._placements.newest(LOOKED_AT):
            if (ts := tasks.get(key)) is not None:
                found[stage_of(ts)].nodes.add(node)
        for key, runs in itertools.islice(self._shadows.of.items(), LOOKED_AT):
            if (ts := tasks.get(key)) is not None:
                found[stage_of(ts)].beside += len(runs)
        return found

"""Simulated clusters for the dashboard: jobs, running tasks, failures and task details."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Any

from computemesh.driver.clusters.cluster import Allocation
from computemesh.driver.core import Driver
from computemesh.exceptions import RequestRejectedError
from computemesh.models.clusters import AllocationState, AllocationStatus, ClusterInfo, ClusterPhase
from computemesh.models.node import NodeInfo, Sample
from computemesh.protocol.agent import ProcessInfo

STAGES = {
    "read-csv": (), "clean": ("read-csv",), "read-customers": (), "join-customers": ("clean", "read-customers"),
    "groupby-sum": ("join-customers",), "write-parquet": ("groupby-sum", "clean"), "train_model": (),
}  # fmt: skip
"""The dependencies of each stage."""
JOBS = {
    "1": ("sales.ipynb, cell 4", tuple(STAGES)[:-1]),
    "2": ("training.ipynb, cell 12", ("train_model",)),
}
"""Title and stages, by job ID."""
USERS = ("anna", "bela", "chris")
CAUSES = (
    "the owner reclaimed the node", "the node stopped responding", "the worker died",
    "the task raised MemoryError('Unable to allocate 3.20 GiB for an array')",
)  # fmt: skip
MAX_ROWS = 200
"""The scheduler's limit on running tasks and failures per response."""
DAYS, HOURS = 30, 1
"""Days of usage history, and recorded hours per day."""


class SimulatedCluster:
    """A user's cluster with one running task on each of `nodes`. It has the parts of `Cluster` that the feed reads."""

    running = True

    def __init__(self, user: str, nodes: Sequence[NodeInfo], random: Random) -> None:
        self.id, self.user = f"{user}-{random.getrandbits(32):08x}", user
        self.allocations = {info.name: Allocation(int(info.cores)) for info in nodes}
        self._start, self._nodes = time.time(), [info.name for info in nodes]
        self._tasks: list[dict[str, Any]] = [
            {
                "key": f"{stage}-{random.getrandbits(128):032x}", "name": stage, "node": node,
                "isolated": number % 5 != 4, "migratable": number % 4 == 0,
                "start_time": self._start - random.uniform(1, 4000),
                "progress": random.random() if number % 2 else None,
            }
            for number, node in enumerate(self._nodes)
            for stage in [random.choice(list(STAGES))]
        ]  # fmt: skip
        self._failures = [self._make_failure(random) for _ in range(min(MAX_ROWS, 2 * len(self._nodes)))]

    def _make_failure(self, random: Random) -> dict[str, Any]:
        node, target = random.choice(self._nodes), random.choice(["", *self._nodes])
        stage = random.choice(list(STAGES))
        return {
            "key": f"{stage}-{random.getrandbits(128):032x}", "node": node, "prefix": stage,
            "time": self._start - random.uniform(0, 9000), "cause": random.choice(CAUSES),
            "seconds": random.uniform(0.1, 900), "recovery_node": target,
            "recovery_delay": random.uniform(0, 9), "recovery": "restarted",
        }  # fmt: skip

    def get_status(self, node: str) -> AllocationStatus:
        """Return the report that the node's agent would send."""
        return AllocationStatus(self.id, AllocationState.RUNNING, "tls://127.0.0.1:1", self.allocations[node].slots, 1)

    def describe(self) -> ClusterInfo:
        """Return the state of a cluster that could use more slots."""
        slots = sum(allocation.slots for allocation in self.allocations.values())
        return ClusterInfo(
            self.id, self.user, phase=ClusterPhase.RUNNING, slots=slots, demand=40 * len(self._nodes),
            allocations={node: self.get_status(node) for node in self.allocations},
            waiting_reason="The cluster has its fair share of the mesh.",
        )  # fmt: skip

    async def request(self, method: str, argument: str = "", timeout: float = 0, node: str = "") -> dict[str, Any]:
        """Return the scheduler's response."""
        match method:
            case "running":
                return {"running": Counter(task["node"] for task in self._tasks), "waiting": 40 * len(self._nodes)}
            case "stages":
                return {"jobs": [self._job(*job) for job in JOBS.items()], "omitted": 0}
            case "titles":
                return {number: title for number, (title, *_) in JOBS.items()}
            case "running-tasks":
                rows = [self._running(task) for task in self._tasks if node in ("", task["node"])]
                return {"tasks": rows[:MAX_ROWS], "omitted": max(0, len(rows) - MAX_ROWS)}
            case "failures":
                return {"failures": sorted(self._failures, key=lambda failure: float(failure["time"]))}
            case "failure-groups":
                return {"groups": [self._group(start) for start in range(0, len(self._failures), 5)], "omitted": 0}
            case "stage":
                rows = [self._running(task) for task in self._tasks if argument.endswith(f" {task['name']}")]
                return {"tasks": [{**task, "state": "running"} for task in rows[:100]], "omitted": 12_400}
            case "task-details":
                return self._task(argument)
        raise RequestRejectedError(f"The request {method!r} is not simulated.", 404)

    def _group(self, start: int) -> dict[str, Any]:
        attempts = self._failures[start : start + 5]
        return {
            "job": "1", "location": "Cell 3, line 2, in clean", "source": "return frame.dropna()", "count": 120,
            "nodes": [attempt["node"] for attempt in attempts], "node_count": 41, "seconds": 900.0,
            "attempts": attempts,
        }  # fmt: skip

    def _running(self, task: dict[str, Any]) -> dict[str, Any]:
        return {**task, "seconds": round(time.time() - task["start_time"], 1)}

    def _job(self, number: str, job: tuple[str, tuple[str, ...]]) -> dict[str, Any]:
        stages = [self._stage(name) for name in job[1]]
        tasks = Counter[str]()
        for stage in stages:
            tasks.update(stage["tasks"])
        return {
            "id": number, "start_time": self._start - 900, "expires": None, "tasks": dict(tasks),
            "stages": stages, "omitted": 0, "seconds": round(time.time() - self._start + 900),
        }  # fmt: skip

    def _stage(self, name: str) -> dict[str, Any]:
        running = sum(task["name"] == name for task in self._tasks)
        done = int(9 * (time.time() - self._start)) + 4000
        return {
            "id": name, "name": name, "median": 4.2, "p95": 11.0,
            "result_bytes": 3_400_000_000, "memory": 1_200_000_000, "cpu": 0.93, "nodes": 41,
            "tasks": {
                "waiting": 9000, "running": running, "done": done, "failed": 3 * (name == "clean"), "cancelled": 0,
            },
            "retries": 2 * (name == "train_model"), "duplicates": 3 * (name == "clean"), "dependencies": STAGES[name],
        }  # fmt: skip

    def _task(self, key: str) -> dict[str, Any]:
        failure = next((entry for entry in self._failures if entry["key"] == key), self._failures[0])
        node = next((task["node"] for task in self._tasks if task["key"] == key), self._nodes[0])
        row = {
            "cpu": 31.0,
            "peak_memory": 2_100_000_000,
            "reason": "",
            "time_lost": 0.0,
            "recovery_node": "",
            "recovery": "",
        }
        return {
            "key": key, "name": key.rpartition("-")[0], "state": "processing", "traceback": "",
            "running": next((self._running(task) for task in self._tasks if task["key"] == key), None),
            "message": f"{key} runs on {node}, the best of {len(self._nodes)} nodes",
            "attempts": [
                {**row, "node": failure["node"], "start_time": failure["time"] - 40, "seconds": 40.0, "outcome": "lost",
                 "reason": failure["cause"], "time_lost": 40.0, "recovery_node": node, "recovery": "restarted"},
                {**row, "node": node, "start_time": failure["time"], "seconds": None, "outcome": "running"},
            ],
            "eligible": [
                {"node": name, "weighted_score": 1 / (1 + rank)} for rank, name in enumerate(self._nodes[:100])
            ],
            "excluded": [{"node": name, "reasons": ["has no GPU", "is cordoned"]} for name in self._nodes[-100:]],
            "log": "".join(f"epoch {number}: loss {1 / number:.4f}\n" for number in range(1, 200)),
        }  # fmt: skip

    def processes(self, node: str) -> list[ProcessInfo]:
        """Return the cluster's processes that the node's agent would report."""
        if node not in self.allocations:
            return []
        keys = [task["key"] for task in self._tasks if task["node"] == node and task["isolated"]]
        return [
            ProcessInfo(411, 0, "python3", "worker", 2.1, 91_000_000, 8000, cluster=self.id),
            ProcessInfo(412, 411, "python3", "fork-server", 0.0, 48_000_000, 8000, cluster=self.id),
            *(ProcessInfo(500, 412, "python3", "task", 97.4, 1_200_000_000, 610, key, cluster=self.id) for key in keys),
        ]


def record_usage(driver: Driver, nodes: Sequence[NodeInfo], random: Random) -> None:
    """Fill the driver's usage store for the last `DAYS` days."""
    now, number = time.time(), 0
    for day in range(DAYS, 0, -1):
        for hour in range(HOURS):
            timestamp, number = now - 86400 * day + 3600 * hour, number + 1
            for info in nodes:
                sample = Sample(
                    time=timestamp, cpu=60, cpu_mesh=random.uniform(0, 60), ram_free=1, seconds=3600, available=True,
                    sequence=number, gpus=(),
                )  # fmt: skip
                driver.usage.add_samples(info, 1, 0, (sample,), timestamp)
    driver.usage.flush()

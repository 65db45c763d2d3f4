"""What the scheduler of a made-up mesh would say of its work: stages, running tasks, losses, and one task whole."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Any

from computemesh.driver.core import Driver
from computemesh.models.node import NodeFacts, Sample
from computemesh.protocol.control import Process, ProcessesSeen

STAGES = {
    "read-csv": (), "clean": ("read-csv",), "read-customers": (), "join-customers": ("clean", "read-customers"),
    "groupby-sum": ("join-customers",), "write-parquet": ("groupby-sum", "clean"), "train_model": (),
}  # fmt: skip
"""With those that each reads from."""
JOBS = {
    "1": ("sales = dd.read_csv('sales/*.csv')", "anna", tuple(STAGES)[:-1]),
    "2": ("%%mesh for rate in rates", "bela", ("train_model",)),
}
"""Title, user and stages of each."""
USERS = ("anna", "bela", "chris")
CAUSES = (
    "its owner took the machine back", "its machine fell silent", "its worker died",
    "it raised MemoryError('Unable to allocate 3.20 GiB for an array')",
)  # fmt: skip
SHOWN = 200
"""As many running tasks, and losses, as a scheduler tells of."""
DAYS, HOURS = 30, 1
"""Of the ledger, and how many of each day."""


class Work:
    """The work of a mesh of which every third node runs a task."""

    def __init__(self, names: Sequence[NodeFacts], random: Random) -> None:
        self._begun, self._nodes = time.time(), [facts.name for facts in names]
        self._tasks: list[dict[str, Any]] = [
            {
                "key": f"{stage}-{random.getrandbits(128):032x}", "name": stage, "node": node,
                "user": random.choice(USERS), "isolated": number % 5 != 4, "migratable": number % 4 == 0,
                "start_time": self._begun - random.uniform(1, 4000), "progress": random.random() if number % 2 else None,
            }
            for number, node in enumerate(self._nodes[::3])
            for stage in [random.choice(list(STAGES))]
        ]  # fmt: skip
        self._lost = [self._loss(random) for _ in range(min(SHOWN, 2 * len(self._nodes)))]

    def _loss(self, random: Random) -> dict[str, Any]:
        node, to = random.choice(self._nodes), random.choice(["", *self._nodes])
        stage = random.choice(list(STAGES))
        return {
            "key": f"{stage}-{random.getrandbits(128):032x}", "node": node, "prefix": stage,
            "time": self._begun - random.uniform(0, 9000), "cause": random.choice(CAUSES),
            "seconds": random.uniform(0.1, 900), "recovery_node": to, "recovery_delay": random.uniform(0, 9), "recovery": "ran again",
        }  # fmt: skip

    def answer(self, what: str, argument: str, node: str) -> dict[str, Any] | None:
        """Return what the scheduler would say to a question of its driver; None: nothing is made up for it."""
        match what:
            case "running":
                return {"running": Counter(task["node"] for task in self._tasks), "waiting": 40 * len(self._nodes)}
            case "stages":
                return {"jobs": [self._job(*about) for about in JOBS.items()], "omitted": 0}
            case "titles":
                return {number: title for number, (title, *_) in JOBS.items()}
            case "working":
                found = [self._running(task) for task in self._tasks if node in ("", task["node"])]
                return {"tasks": found[:SHOWN], "omitted": max(0, len(found) - SHOWN)}
            case "failures":
                return {"failures": sorted(self._lost, key=lambda loss: float(loss["time"]))}
            case "stage":
                found = [self._running(task) for task in self._tasks if argument.endswith(f" {task['name']}")]
                return {"tasks": [{**task, "state": "running"} for task in found[:100]], "omitted": 12_400}
            case "whole-task":
                return self._task(argument)
        return None

    def _running(self, task: dict[str, Any]) -> dict[str, Any]:
        return {**task, "seconds": round(time.time() - task["start_time"], 1)}

    def _job(self, number: str, about: tuple[str, str, tuple[str, ...]]) -> dict[str, Any]:
        stages = [self._stage(name) for name in about[2]]
        tasks = Counter[str]()
        for stage in stages:
            tasks.update(stage["tasks"])
        return {
            "id": number, "user": about[1], "start_time": self._begun - 900, "expires": None, "tasks": tasks, "stages": stages,
            "omitted": 0,
        }  # fmt: skip

    def _stage(self, name: str) -> dict[str, Any]:
        running = sum(task["name"] == name for task in self._tasks)
        done = int(9 * (time.time() - self._begun)) + 4000
        return {
            "id": name, "name": name, "median": 4.2, "p95": 11.0,
            "result_bytes": 3_400_000_000, "memory": 1_200_000_000, "cpu": 0.93, "nodes": 41,
            "tasks": {
                "waiting": 9000, "running": running, "done": done, "failed": 3 * (name == "clean"), "cancelled": 0,
            },
            "retries": 2 * (name == "train_model"), "duplicates": 3 * (name == "clean"), "dependencies": STAGES[name],
        }  # fmt: skip

    def _task(self, key: str) -> dict[str, Any]:
        loss = next((each for each in self._lost if each["key"] == key), self._lost[0])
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
            "key": key, "name": key.rpartition("-")[0], "state": "processing", "is_owner": True, "traceback": "",
            "running": next((self._running(task) for task in self._tasks if task["key"] == key), None),
            "message": f"{key} runs on {node}, the best of {len(self._nodes)} nodes",
            "attempts": [
                {**row, "node": loss["node"], "start_time": loss["time"] - 40, "seconds": 40.0, "outcome": "lost",
                 "reason": loss["cause"], "time_lost": 40.0, "recovery_node": node, "recovery": "ran again"},
                {**row, "node": node, "start_time": loss["time"], "seconds": None, "outcome": "running"},
            ],
            "eligible": [{"node": name, "weighted_score": 1 / (1 + place)} for place, name in enumerate(self._nodes[:100])],
            "excluded": [{"node": name, "reasons": ["has no GPU", "is cordoned"]} for name in self._nodes[-100:]],
            "log": "".join(f"epoch {number}: loss {1 / number:.4f}\n" for number in range(1, 200)),
        }  # fmt: skip

    def processes(self, node: str) -> ProcessesSeen:
        """Return what the node's agent says of its processes."""
        own = [task["key"] for task in self._tasks if task["node"] == node and task["isolated"]]
        return ProcessesSeen(
            processes=(
                Process(411, command="python3", role="worker", cpu=2.1, memory=91_000_000, seconds=8000),
                Process(412, 411, "python3", "starter", memory=48_000_000, seconds=8000),
                *(
                    Process(500 + number, 412, "python3", "task", 97.4, 1_200_000_000, 610.0, key)
                    for number, key in enumerate(own)
                ),
            )
        )


def note_savings(driver: Driver, names: Sequence[NodeFacts], random: Random) -> None:
    """Have the driver's ledger hold some hours of each of the last days."""
    now, number = time.time(), 0
    for day in range(DAYS, 0, -1):
        for hour in range(HOURS):
            moment, number = now - 86400 * day + 3600 * hour, number + 1
            for facts in names:
                sample = Sample(
                    time=moment, cpu=60, cpu_ours=random.uniform(0, 60), ram_free=1, seconds=3600, lent=True,
                    number=number, gpus=(),
                )  # fmt: skip
                driver.ledger.add_samples(facts, 1, 0, (sample,), moment)
    driver.ledger.flush()

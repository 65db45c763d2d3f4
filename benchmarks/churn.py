"""How much of the time that machines lend comes to something, while their owners come and go.

Six machines, each a host of its own, follow one seeded trace: a loan lasts a few tasks, then its owner takes the
machine back at once (`mesh pause`; stock Dask's worker is killed), and lends it again after a while. A task is forty
steps, each a timed wait that is written down: so two cores can be six machines, and what the start of a worker costs,
which is the same few seconds for loans of hours, does not count. What is harvested is all the time that executions
took; useful is the length of the tasks. Results are taken as they come: stock Dask loses those that lie on a worker.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from math import log
from random import Random
from typing import Any

import dask

import computemesh as mesh_api
from benchmarks._lan import Cluster, Mesh, Stock, cluster, new_log, note, notes
from benchmarks.result import Direction, Result, median, spread_of

STEPS, STEP = 40, 0.125
TASK = STEPS * STEP
LOAN, AWAY = 4 * TASK, 1 * TASK
"""Medians of how long a machine is lent, and is not, in seconds."""
TASKS, ROUNDS = 100, 3
BEGUN = "begun"


@dataclass(frozen=True, slots=True)
class Turn:
    """A machine is lent, or taken back, `at` so many seconds after the begin."""

    at: float
    node: str
    lent: bool


def trace(random: Random, nodes: Iterable[str], seconds: float) -> list[Turn]:
    """Return how owners come and go; all are away at the begin."""
    turns = []
    for node in nodes:
        at, lent = 0.0, True
        while True:
            at += random.expovariate(log(2) / (LOAN if lent else AWAY))
            lent = not lent
            if at >= seconds:
                break
            turns.append(Turn(at, node, lent))
    return sorted(turns, key=lambda turn: turn.at)


def useful_part(lines: Iterable[Sequence[str]]) -> float:
    """Return useful ÷ harvested time of a job that is done, from its notes (when, process, task, step).

    A step's length is the median as it was measured, so that a busy machine, whose timers are late, is no waste. An
    execution that was cut off has run for a part of a step more than it could write down; it counts as a whole one.
    """
    newest: dict[tuple[str, str], float] = {}
    cut: set[tuple[str, str]] = set()
    took, cuts = [], 0
    for when, process, task, step in lines:
        execution = process, task
        if step == BEGUN:
            # A process may run the same task again after it was cut off.
            cuts += execution in cut
            cut.add(execution)
        else:
            took.append(float(when) - newest[execution])
        newest[execution] = float(when)
        if step == str(STEPS - 1):
            cut.remove(execution)
    length, tasks = median(took), len({task for _, task in newest})
    return tasks * STEPS * length / (sum(took) + (cuts + len(cut)) * length)


def steps(log: str, task: int) -> int:
    """Take a while in steps."""
    note(log, task, BEGUN)
    for step in range(STEPS):
        time.sleep(STEP)
        note(log, task, step)
    return task


def saved_steps(log: str, task: int) -> int:
    """Take the same while, and go on where it was when the machine is taken back."""
    note(log, task, BEGUN)
    for step in mesh_api.resume(range(STEPS)):
        time.sleep(STEP)
        note(log, task, step)
    return task


def live(pool: Cluster, turns: Sequence[Turn], over: threading.Event) -> None:
    """Let the owners come and go until the job is over, then lend all again."""
    begun, lent = time.monotonic(), dict.fromkeys(pool.nodes, True)
    for turn in turns:
        if over.wait(max(0.0, begun + turn.at - time.monotonic())):
            break
        (pool.lend if turn.lent else pool.take_back)(turn.node)
        lent[turn.node] = turn.lent
    over.wait()
    for node in (node for node, there in lent.items() if not there):
        pool.lend(node)


def job(pool: Cluster, work: Callable[[str, int], int], tasks: int, turns: Sequence[Turn]) -> float:
    """Run a job while owners come and go; return useful ÷ harvested time."""
    notebook = new_log(pool.shared, f"{work.__name__}.notes")

    def there(client: Any) -> None:
        from distributed import as_completed

        over = threading.Event()
        owners = threading.Thread(target=live, args=(pool, turns, over))
        owners.start()
        try:
            with dask.annotate(**({"mesh": {"checkpoint": True}} if work is saved_steps else {})):
                ended = as_completed(client.map(partial(work, str(notebook)), range(tasks), pure=False))
            done = sorted(future.result() for future in ended)
            if done != list(range(tasks)):
                raise RuntimeError(f"of tasks 0 to {tasks - 1} there are the results {done}")
        finally:
            over.set()
            owners.join()

    pool.with_client(there)
    return useful_part(notes(notebook))


def run(quick: bool) -> list[Result]:
    """Measure."""
    nodes = [f"node-{number}" for number in range(2 if quick else 6)]
    tasks, rounds = (2, 1) if quick else (TASKS, ROUNDS)
    kinds: dict[type[Cluster], tuple[Callable[[str, int], int], ...]] = {Stock: (steps,), Mesh: (steps, saved_steps)}
    found: dict[tuple[type[Cluster], Any], list[float]] = defaultdict(list)
    for number in range(rounds):
        # Longer than any job takes.
        turns = trace(Random(number), nodes, 20 * tasks * TASK / len(nodes))
        if quick:
            turns = [Turn(TASK / 2, nodes[0], False), Turn(TASK / 2 + 1, nodes[0], True)]
        for kind, works in kinds.items():
            with cluster(kind, nodes, threads=1) as pool:
                for work in works:
                    found[kind, work].append(job(pool, work, tasks, turns))
    stock = found[Stock, steps]
    beside = f"{median(stock):.3f} ({min(stock):.3f} to {max(stock):.3f})"
    return [
        Result(
            name=f"useful part of harvested time, {name} checkpoints",
            figure=median(found[Mesh, work]),
            unit="",
            spread=spread_of(found[Mesh, work]),
            goal=goal,
            direction=Direction.AT_LEAST,
            compared_with=f"stock Dask, same trace in the same run: {beside}",
            detail={"tasks": f"{tasks} of {TASK:g} s on {len(nodes)} machines, median loan {LOAN:g} s"},
        )
        for name, work, goal in (("without", steps, 0.85), ("with", saved_steps, 0.95))
    ]

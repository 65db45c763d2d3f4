"""What images of a running task cost it, and what they save when its machine is gone: beside beginning anew, and beside
what the task keeps itself.

Two hosts with real cables, a driver, agents and workers as people have them. A task with 435 MB of memory, a part of it
being written, is saved every few seconds. Then a task's machine loses its cable, and another goes on with it.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, cast

import dask

import computemesh as mesh
from benchmarks._lan import Cluster, Mesh, cluster, new_log, note, notes
from benchmarks.result import Direction, Result, median, spread_of
from computemesh.scheduler_plugin.migration.snapshots import SHORTEST, interval
from computemesh.testing import wait_for

NODES = ("one", "two")
MB = 1 << 20
MEMORY, QUICK_MEMORY = 350, 20
"""Megabytes that the task has beside its libraries; with them a Python process with NumPy takes some 85 more."""
EVERY, QUICK_EVERY = "8 s", "2 s"
SPACED, QUICK_SPACED = 16, 4
"""Seconds between two images whose cost is measured."""
BEFORE, AFTER = 3 / 16, 5 / 16
"""Parts of them in which an image can cost the task something, before and after the moment at which it stands still.

In the other half nothing is done for images: as fast as the task is then, just before and after, it could always be.
"""
IMAGES, QUICK_IMAGES = 6, 2
"""How often it is saved; all but the first time only what has changed is new."""
NOTED = 0.03
"""Seconds without the task that it notes."""
WORK, QUICK_WORK = 12.0, 3.0
"""Seconds that a task has worked when its machine is lost."""
ROUNDS = 2
LONG = 1_000_000
IMAGED, KEPT, ANEW = "image", "kept", "anew"
"""From what a lost task goes on: an image of its process, what it keeps itself by `mesh.resume`, nothing."""


class Roomy(Mesh):
    """Nodes with room for large tasks, which may lose their power."""

    memory = "4GB"

    def lose(self, name: str, silently: bool) -> None:
        """Take a machine its power, and before that its cable if nobody is to hear of it."""
        if silently:
            self.hosts[name].unplug()
        self.kill(name)

    def restart(self, name: str) -> None:
        """Give it both again."""
        self.hosts[name].plug_in()
        self.join(name)


# ---------------------------------------------------------------- what an image costs


def writes(log: str, gate: str, megabytes: int) -> bool:
    """Write into a part of its memory until somebody opens the gate; return whether all of it is as it should be.

    Every tenth of a second it notes how far it is, and each moment in which it was not there.
    """
    import numpy as np

    def fresh() -> Any:
        return np.random.default_rng(1).integers(1 << 60, size=megabytes * MB // 8)

    numbers, steps = fresh(), 0
    part = len(numbers) // 50
    last = said = time.time()
    while not Path(gate).exists():
        numbers[:part] += 1
        steps += 1
        now = time.time()
        if now - last > NOTED:
            note(log, "still", now - last)
        if now - said > 0.1:
            said = now
            note(log, "at", steps)
        last = now
    numbers[:part] -= steps
    return bool((numbers == fresh()).all())


def images_of(key: str, dask_scheduler: Any = None) -> dict[str, tuple[int, float]]:
    """Return the images of a task that both nodes have, newest first: bytes that were new in each, and what it cost."""
    book = dask_scheduler.plugins["computemesh"].lifecycle.migration.snapshots.by_key.get(key)
    saved = book.saved if book is not None else ()
    return {image.name: (image.size, image.cost) for image in saved if len(image.holders) == len(NODES)}


def lost_to(stills: list[float], at: list[tuple[float, int]], spaced: float) -> list[float]:
    """Return how many seconds of a task's work each image cost, from when it stood still and `at` when it was how far.

    All that makes it slower counts: that it stands still, and what is done beside it before and after.
    """
    import numpy as np

    spells = [(still - BEFORE * spaced, still + AFTER * spaced) for still in stills]
    edges = np.array([at[0][0], *(edge for spell in spells for edge in spell), at[-1][0]])
    steps = np.diff(np.interp(edges, [when for when, _ in at], [step for _, step in at]))
    seconds = np.diff(edges)
    alone = (steps[:-1:2] + steps[2::2]) / (seconds[:-1:2] + seconds[2::2])
    return [float(each) for each in seconds[1::2] - steps[1::2] / alone]


def costs(pool: Cluster, client: Any, quick: bool) -> tuple[list[float], list[float], list[float], list[float]]:
    """Save a task some times; return of each image for how long the task stood still, the megabytes that were new,
    how many seconds of work it cost, and after how many the next would follow at the soonest if the mesh chose."""
    log, gate, count = new_log(pool.shared, "cost"), pool.shared / "cost.gate", QUICK_IMAGES if quick else IMAGES
    spaced = QUICK_SPACED if quick else SPACED
    with dask.annotate(mesh={"checkpoint": f"{spaced} s"}):
        task = client.submit(writes, str(log), str(gate), QUICK_MEMORY if quick else MEMORY, pure=False)
    images: dict[str, tuple[int, float]] = {}
    while len(images) < count:
        images |= client.run_on_scheduler(images_of, task.key)
        time.sleep(0.1)
    time.sleep(spaced / 2)
    ended = time.time()
    gate.touch()
    if not task.result(timeout=60):
        raise SystemExit("A task that was saved while it ran came to a wrong result")
    said = [(float(when), what, float(value)) for when, _, what, value in notes(log)]
    still = sorted((value, when) for when, what, value in said if what == "still" and when < ended)[-count:]
    at = [(when, int(value)) for when, what, value in said if what == "at" and when < ended]
    lost = lost_to(sorted(when for _, when in still), at, spaced)
    new = [size / MB for size, _ in images.values()]
    return [value for value, _ in still], new, lost, [interval(0.0, cost, 0.0) for _, cost in images.values()]


# ---------------------------------------------------------------- what it saves


def counts(log: str, gate: str, resumes: bool) -> None:
    """Write down one number after another, each a hundredth of a second's work, until somebody opens the gate."""

    def goes_on(number: int) -> bool:
        time.sleep(0.01)
        note(log, number)
        return not Path(gate).exists()

    if resumes:
        for number in mesh.resume(range(LONG)):
            if not goes_on(number):
                return
    else:
        for number in range(LONG):
            if not goes_on(number):
                return


def runner_of(key: str, dask_scheduler: Any = None) -> str:
    """Return the node that runs a task."""
    return str(dask_scheduler.tasks[key].processing_on.name)


def one_loss(pool: Roomy, client: Any, way: str, number: int, quick: bool) -> tuple[float, float]:
    """Take a task its machine; return how many seconds of its work are lost, and after how many it goes on."""
    log, gate = new_log(pool.shared, f"loss-{number}"), pool.shared / f"loss-{number}.gate"
    asked = {IMAGED: QUICK_EVERY if quick else EVERY, KEPT: True, ANEW: False}[way]
    with dask.annotate(mesh={"checkpoint": asked, "executor": "process", "speculation": False}):
        task = client.submit(counts, str(log), str(gate), way == KEPT, pure=False)
    wait_for(lambda: notes(log))
    time.sleep(QUICK_WORK if quick else WORK)
    if way == IMAGED:
        wait_for(lambda: client.run_on_scheduler(images_of, task.key))
    node = client.run_on_scheduler(runner_of, task.key)
    pool.lose(node, silently=not quick)
    lost = time.time()
    before = {int(item): float(when) for when, _, item in notes(log)}
    when, item = wait_for(
        lambda: [(float(when), int(item)) for when, _, item in notes(log)[len(before) :]], timeout=120
    )[0]
    gate.touch()
    client.gather(task)
    if not quick:
        pool.restart(node)
    return lost - before.get(item, lost), when - lost


def carrying(dask_scheduler: Any = None) -> int:
    """Return how many nodes take running tasks."""
    return sum(node.accepts_migrations for node in dask_scheduler.plugins["computemesh"].registry.nodes.values())


def run(quick: bool) -> list[Result]:
    """Measure."""
    ways = (IMAGED,) if quick else (IMAGED, KEPT, ANEW) * ROUNDS

    def measured(pool: Roomy, client: Any) -> tuple[Any, dict[str, list[tuple[float, float]]]]:
        wait_for(lambda: client.run_on_scheduler(carrying) == len(NODES))
        cost, losses = costs(pool, client, quick), dict[str, list[tuple[float, float]]]()
        for number, way in enumerate(ways):
            wait_for(lambda: client.run_on_scheduler(carrying) == len(NODES))
            losses.setdefault(way, []).append(one_loss(pool, client, way, number, quick))
        return cost, losses

    with cluster(Roomy, NODES, threads=1) as pool:
        roomy = cast(Roomy, pool)
        (still, new, lost, spaced), losses = pool.with_client(lambda client: measured(roomy, client))
    size, every = f"{new[0]:.0f} MB", QUICK_EVERY if quick else EVERY
    part = [100 * each / seconds for each, seconds in zip(lost, spaced, strict=True)]
    beside = {
        {KEPT: "from what it keeps itself", ANEW: "anew"}[way]: ", ".join(
            f"{work:.1f} s lost, {after:.1f} s" for work, after in found
        )
        for way, found in losses.items()
        if way != IMAGED
    }
    works, afters = zip(*losses[IMAGED], strict=True)
    return [
        Result(f"a task of {size} stands still while it is saved", median(still), "s", spread_of(still), 0.3,
               Direction.AT_MOST, "the same task between two images"),
        Result("later images of it, a fiftieth being written", median(new[1:]), "MB", spread_of(new[1:]),
               round(0.1 * new[0], 1), Direction.AT_MOST, f"the first one: {size}"),
        Result("its work that is lost to images, as often as the mesh itself ever takes them", median(part), "%",
               spread_of(part), 2.0, Direction.AT_MOST, "the same task between two images",
               {"seconds for each image": round(median(lost), 2), "one every": f"{median(spaced):.0f} s",
                f"% if its user wants one every {SHORTEST:.0f} s": round(100 * median(lost) / SHORTEST, 1)}),
        Result("a machine falls silent: work that is lost", median(works), "s", spread_of(works),
               float(every.split()[0]) + 2, Direction.AT_MOST, f"an image every {every}", beside),
        Result("a machine falls silent, until its task goes on from its image", median(afters), "s", spread_of(afters),
               15.0, Direction.AT_MOST, "10 s of them pass until it is given up"),
    ]  # fmt: skip

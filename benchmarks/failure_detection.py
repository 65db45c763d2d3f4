"""What the silent end of a whole machine costs: nobody says goodbye, no connection is reset.

A driver, a laptop and a desk, each a host of its own with a real cable. The laptop runs two tasks when all of its
processes are stopped, or its cable is pulled, or both, as when its lid is closed. One of them may run twice: the desk
gets it as soon as the laptop is suspected. The other must not, and begins anew once the laptop counts as dead. Then all
is undone, and the laptop has to serve again by itself. After a sleep too short for death its tasks go on instead; after
a longer one the result of what it was in the middle of still counts, if it comes before that of the desk.
"""

from __future__ import annotations

import secrets
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import dask

from benchmarks._lan import Cluster, Mesh, Stock, cluster, new_log, note, notes
from benchmarks.result import Direction, Result, median, spread_of
from computemesh.testing import wait_for

TWICE, ONCE = "twice", "once"
LAPTOP, NODES = "laptop", ("laptop", "desk")
SHORT = 7.0
"""Seconds of a sleep that is over before anybody counts as dead."""
BEAT = 2.0
GIVEN_UP = 20.0
"""Seconds after which the interrupted run of a machine that woke is taken for lost."""


@dataclass(frozen=True, slots=True)
class Way:
    """What befalls the laptop."""

    name: str
    stopped: bool = False
    unplugged: bool = False


STOPPED, UNPLUGGED = Way("stopped", stopped=True), Way("unplugged", unplugged=True)
ASLEEP = Way("asleep", stopped=True, unplugged=True)


@dataclass(frozen=True, slots=True)
class Silence:
    """Seconds: from the silence until each task runs elsewhere, and from its end until the laptop serves again."""

    twice: float
    once: float
    back: float


def waits(log: str, name: str, gate: str) -> str:
    """Write down that it starts, and run until somebody opens the gate."""
    note(log, name)
    deadline = time.monotonic() + 600
    while not Path(gate).exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    return name


def goes_on(log: str, gate: str) -> str:
    """Write down that it starts, and run until somebody opens the gate of this run, or of all."""
    run = secrets.token_hex(4)
    note(log, run)
    deadline = time.monotonic() + 600
    while not (Path(f"{gate}.{run}").exists() or Path(gate).exists()) and time.monotonic() < deadline:
        time.sleep(0.02)
    return run


def befall(pool: Cluster, way: Way) -> None:
    """Silence the laptop."""
    if way.unplugged:
        pool.hosts[LAPTOP].unplug()
    if way.stopped:
        pool.signal_tree(LAPTOP, signal.SIGSTOP)


def undo(pool: Cluster, way: Way) -> None:
    """Let it speak again."""
    if way.stopped:
        pool.signal_tree(LAPTOP, signal.SIGCONT)
    if way.unplugged:
        pool.hosts[LAPTOP].plug_in()


class Round:
    """One silence: tasks on the laptop, a log of their starts, and a gate that ends them."""

    def __init__(self, pool: Cluster, client: Any, name: str, tasks: tuple[str, ...] = (TWICE, ONCE)) -> None:
        self._pool, self._client = pool, client
        self._log, self._gate = new_log(pool.shared, f"{name}.notes"), pool.shared / f"{name}.gate"
        # A machine that has been there for a while has a spare capsule; what is still starting would slow the rest.
        with dask.annotate(mesh={"pool": LAPTOP, "executor": "process"}):
            client.submit(abs, 1, pure=False).result(timeout=60)
        self._tasks = [self._submit(task) for task in tasks]
        wait_for(lambda: all(self.starts(task) for task in tasks))

    def _submit(self, task: str) -> Any:
        with dask.annotate(**({"mesh": {"speculation": False}} if task == ONCE else {})):
            return self._client.submit(
                waits, str(self._log), task, str(self._gate), pure=False, workers=[LAPTOP], allow_other_workers=True
            )

    def starts(self, name: str) -> list[float]:
        """Return when a task has begun, each time."""
        return [float(when) for when, _, task in notes(self._log) if task == name]

    def seconds_until_again(self, name: str, since: float, bound: float) -> float:
        """Return how long after `since` a task has begun a second time; `bound` when it has not by then."""
        while len(self.starts(name)) < 2:
            if time.time() - since > bound:
                return bound
            time.sleep(0.01)
        return self.starts(name)[1] - since

    def serves_again(self) -> float:
        """Return after how many seconds the laptop has begun a task that only it may run."""
        since = time.time()
        with dask.annotate(mesh={"pool": LAPTOP}):
            self._client.submit(note, str(self._log), "back", pure=False).result(timeout=120)
        return self.starts("back")[0] - since

    def end(self) -> None:
        """Let the tasks end, and wait for their results."""
        self._gate.touch()
        self._client.gather(self._tasks)


def one_silence(pool: Cluster, client: Any, way: Way, name: str) -> Silence:
    """Silence the laptop until its tasks run elsewhere, and wake it."""
    silence = Round(pool, client, name)
    since = time.time()
    befall(pool, way)
    twice = silence.seconds_until_again(TWICE, since, 60)
    once = silence.seconds_until_again(ONCE, since, 60)
    undo(pool, way)
    back = silence.serves_again()
    silence.end()
    return Silence(twice, once, back)


def one_nap(pool: Cluster, client: Any, name: str) -> tuple[float, int]:
    """Let the laptop sleep shortly; return when it serves again, and how often its interrupted task ran once more."""
    # One thread is free, so that it can serve at once.
    nap = Round(pool, client, name, (ONCE,))
    befall(pool, ASLEEP)
    time.sleep(SHORT)
    undo(pool, ASLEEP)
    back = nap.serves_again()
    nap.end()
    return back, len(nap.starts(ONCE)) - 1


def one_sleep(pool: Cluster, client: Any, name: str) -> float:
    """Let the laptop sleep until its task has long begun at the desk; return when the first run's result is there."""
    log, gate = new_log(pool.shared, f"{name}.notes"), pool.shared / f"{name}.gate"
    there = {"workers": [LAPTOP], "allow_other_workers": True}
    task = client.submit(goes_on, str(log), str(gate), pure=False, **there)
    wait_for(lambda: notes(log))
    first = notes(log)[0][2]
    befall(pool, ASLEEP)
    wait_for(lambda: len(notes(log)) > 1 and len(client.scheduler_info(-1)["workers"]) == 1)
    undo(pool, ASLEEP)
    since = time.time()
    Path(f"{gate}.{first}").touch()
    try:
        counts = task.result(timeout=GIVEN_UP) == first
    except TimeoutError:
        counts = False
    took = time.time() - since if counts else GIVEN_UP
    gate.touch()
    client.gather(task)
    client.wait_for_workers(len(NODES), timeout=60)
    return took


def stock_silence(ways: tuple[Way, ...], bound: float) -> dict[str, float]:
    """Return until when stock Dask has not begun the laptop's tasks elsewhere, `bound` at most, by way."""

    def measured(pool: Cluster, client: Any) -> dict[str, float]:
        found = {}
        for way in ways:
            silence = Round(pool, client, way.name)
            since = time.time()
            befall(pool, way)
            found[way.name] = silence.seconds_until_again(ONCE, since, bound)
            undo(pool, way)
            silence.end()
        return found

    with cluster(Stock, NODES, threads=2) as pool:
        return pool.with_client(lambda client: measured(pool, client))


def run(quick: bool) -> list[Result]:
    """Measure."""
    ways = (ASLEEP,) if quick else (STOPPED, UNPLUGGED, ASLEEP) * 4
    bound = 2.0 if quick else 60.0
    random = Random(0)

    def measured(pool: Cluster, client: Any) -> tuple[list[Silence], list[tuple[float, int]], list[float]]:
        silences, naps, sleeps = [], [], []
        for number, way in enumerate(ways):
            # The silence begins at any moment between two beats.
            time.sleep(random.uniform(0, BEAT))
            silences.append(one_silence(pool, client, way, f"{way.name}-{number}"))
        for number in range(0 if quick else 4):
            time.sleep(random.uniform(0, BEAT))
            naps.append(one_nap(pool, client, f"nap-{number}"))
        for number in range(1 if quick else 4):
            time.sleep(random.uniform(0, BEAT))
            sleeps.append(one_sleep(pool, client, f"sleep-{number}"))
        return silences, naps, sleeps

    with cluster(Mesh, NODES, threads=2) as pool:
        silences, naps, sleeps = pool.with_client(lambda client: measured(pool, client))
    stock = stock_silence((STOPPED,) if quick else (STOPPED, UNPLUGGED), bound)
    beside = ", ".join(f"{way} {'> ' if took >= bound else ''}{took:.1f} s" for way, took in stock.items())
    compared = f"stock Dask, same tasks and machines in the same run: {beside}"

    def result(name: str, found: list[float], goal: float, compared_with: str) -> Result:
        by_way = {
            f"{way.name}": ", ".join(f"{took:.1f}" for each, took in zip(ways, found, strict=False) if each is way)
            for way in dict.fromkeys(ways)
        }
        return Result(name, median(found), "s", spread_of(found), goal, Direction.AT_MOST, compared_with, by_way)

    found = [
        result(
            "silent machine, until its task runs on a spare one too", [each.twice for each in silences], 6.5, compared
        ),
        result(
            "silent machine, until a task that must not run twice does",
            [each.once for each in silences],
            10.5,
            compared,
        ),
        result("woken after its death, until it serves again", [each.back for each in silences], 5.0, "nothing"),
        Result(
            "woken after its death, until the result of its interrupted task counts",
            median(sleeps),
            "s",
            spread_of(sleeps),
            5.0,
            Direction.AT_MOST,
            "nothing",
        ),
    ]
    if naps:
        again = [float(count) for _, count in naps]
        back = [took for took, _ in naps]
        found += [
            Result(
                "woken after a nap, until it serves again",
                median(back),
                "s",
                spread_of(back),
                5.0,
                Direction.AT_MOST,
                "nothing",
            ),
            Result(
                "tasks interrupted by a nap that run again",
                max(again),
                "",
                spread_of(again),
                0,
                Direction.AT_MOST,
                "nothing",
            ),
        ]
    return found

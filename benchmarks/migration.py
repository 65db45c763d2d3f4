"""What a running task loses when it goes to another machine: by its memory, by the way it goes, and without moving.

Two hosts with real cables, a driver, agents and workers as people have them. From one of the nodes a task's memory
follows while it runs on, from the other the task takes it along; so one that goes to and fro shows both ways. It looks
at the clock all the time, writes into a tenth of its memory, and notes each moment at which it was not there.
"""

from __future__ import annotations

import socket
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import dask
import numpy as np
import psutil

from benchmarks._lan import Cluster, Mesh, cluster, new_log, note, notes
from benchmarks.churn import STEP, TASK, saved_steps, steps
from benchmarks.result import Direction, Result, median, spread_of
from computemesh.exceptions import RequestRejectedError
from computemesh.net.api_client import DriverClient
from computemesh.node_agent.migration.postcopy import session as pipes
from computemesh.testing import wait_for
from computemesh.testing.migration_service import private_migration_service

FOLLOWED, ALONG, LATER = "follows it", "goes along", "later"
NODES = ("follows", "along")
"""By what happens to the memory of those who leave."""
MB = 1 << 20
ROUNDS = {10: 5, 100: 4, 1000: 3, 4000: 3}
"""Moves there and back, by the megabytes that the task has beside its libraries."""
LIBRARIES = 50
"""Megabytes that Python and its libraries have in such a task."""
WRITTEN = 5000
"""Numbers of its memory that the task changes every two milliseconds: 20 MB a second."""
SHORTEST = 0.1
"""Seconds that a task stands still at least to move: for less it waits for a busy machine."""
IDLE = 0.3
"""Seconds in which nothing is done for tasks, once all is."""
READ, READS = 1000, 2_000_000
"""Megabytes of a task that needs all of its memory, and how often it looks at some place in it before it tells."""
NOTED = 0.03
"""Seconds without the task that it notes."""
STILL, GROWS = 0.5, 3.0
"""The goals where the memory follows: seconds at any size, and how many times longer with the most memory."""
FIXED, TIMES = 0.3, 1.5
"""The goal where it goes along: so many seconds, and so many times what it takes to send and to touch it."""
IN_A_ROW, LONG, LONG_MOVES, LONG_ROUNDS = 100, 60.0, 5, 4
PARTS = LONG_MOVES + 2
"""Of a long task's work; after each but the last two it may move."""
OWNERS = 1000
"""Megabytes of a task whose machine's owner comes back."""


class Roomy(Mesh):
    """Nodes with room for large tasks."""

    memory = "7GB"

    def start_node(self, name: str, /, *options: str, **environment: str) -> subprocess.Popen[bytes]:
        """Let the memory follow from one of them alone."""
        follows = {"DASK_COMPUTEMESH__AGENT__POST_COPY": str(name == NODES[0])}
        return super().start_node(name, *options, **follows, **environment)


# ---------------------------------------------------------------- tasks


def watches(log: str, gate: str, megabytes: int) -> bool:
    """Note when this task stood still, until somebody opens the gate; return whether its memory is as it should be."""
    size = megabytes * MB // 8
    kept, written = np.random.default_rng(1).random(size - size // 10), np.zeros(size // 10, np.int64)
    total, step, last = float(kept.sum()), 0, time.time()
    note(log, "begins", 0)
    while not Path(gate).exists():
        start = step * WRITTEN % (len(written) - WRITTEN)
        written[start : start + WRITTEN] += 1
        step += 1
        time.sleep(0.002)
        now = time.time()
        if now - last > NOTED:
            note(log, "still", now - last)
        last = now
    return float(kept.sum()) == total and int(written.sum()) == step * WRITTEN


def reads(log: str, gate: str, megabytes: int) -> bool:
    """Look here and there in its memory until somebody opens the gate, and note how long that took each time."""
    numbers = np.ones(megabytes * MB // 8)
    places, right = np.random.default_rng(1).integers(len(numbers), size=READS), True
    note(log, "begins", 0)
    while not Path(gate).exists():
        began = time.time()
        right &= float(numbers[places].sum()) == READS
        note(log, "read", time.time() - began)
    return right


def computes(log: str, steps: int) -> float:
    """Compute so much, and note each of `PARTS`; return the seconds that it took."""
    began = time.time()
    for part in range(PARTS):
        note(log, "begins", part)
        for _ in range(steps // PARTS):
            sum(range(100_000))
    return time.time() - began


# ---------------------------------------------------------------- the mesh


def moves(driver: DriverClient, key: str) -> tuple[float, str]:
    """Move a task to the other node; return when it was told to, and what its memory did, once all of it is there."""

    def moved() -> float:
        asked = time.time()
        try:
            return asked if driver.post("/v1/migrate", {"key": key, "node": ""}, timeout=600)["migrated"] else 0.0
        except RequestRejectedError as error:
            if "No other node" not in str(error):
                raise
            return 0.0  # what it has just left there is heard to have ended within a second

    asked = float(wait_for(moved))
    last = [event for event in driver.get("/v1/events?count=100") if event["kind"] == "migration-completed"][-1]
    return asked, FOLLOWED if last["data"]["post_copy"] else ALONG


def running(client: Any, log: Path, work: Callable[..., Any], *arguments: Any) -> Any:
    """Start a task that can move; return its future once it runs."""
    with dask.annotate(executor="process", mesh={"migrate": True, "speculation": False}):
        task = client.submit(work, str(log), *arguments, pure=False)
    wait_for(lambda: notes(log))
    return task


def node_of(driver: DriverClient, key: str) -> str:
    """Return where a task runs."""
    return str(driver.post("/v1/task", {"key": key})["attempts"][-1]["node"])


def lends(pool: Cluster, name: str) -> None:
    """Lend a node again, and wait until it takes running tasks."""
    pool.lend(name)
    wait_for(
        lambda: all(
            node["accepts_migrations"] and not node["unschedulable_reasons"] for node in pool.api.get("/v1/nodes")
        )
    )


def settled(pool: Cluster) -> bool:
    """Return whether no task still gets a part of its memory, or the large pages that it had."""

    def work() -> tuple[bool, float]:
        below = [each for name in NODES for each in pool.tree(name)]
        programs = [(each, each.name(), " ".join(each.cmdline())) for each in below]
        gives = any(name.startswith(("criu", "ld-linux")) or "fault_handler" in words for _, name, words in programs)
        return gives, sum(sum(each.cpu_times()) for each, _, words in programs if "helper.daemon" in words)

    try:
        gives, before = work()
        time.sleep(IDLE)
        still_gives, after = work()
    except psutil.Error:
        return False
    return not gives and not still_gives and after - before < IDLE / 5


def tells(log: Path, since: float) -> bool:
    """Return whether a task has noted something after `since`."""
    return float(notes(log)[-1][0]) > since


def gaps(log: Path, since: float, least: float) -> list[tuple[float, float]]:
    """Return from when on a task has noted that it was not there, after `since`, and for how long."""
    noted = [(float(when) - float(gap), float(gap)) for when, _, _, gap in notes(log) if float(when) > since]
    return [(began, gap) for began, gap in noted if gap >= least]


# ---------------------------------------------------------------- what is measured


def seconds_per_byte(pool: Cluster) -> float:
    """Return what a byte costs on its way: from one host to the other, and touched for the first time there."""
    size = 512 * MB

    def receive(server: socket.socket) -> None:
        taken, piece = server.accept()[0], bytearray(MB)
        while taken.recv_into(piece):
            pass

    one, two = (pool.hosts[name] for name in NODES)
    server = two.call(lambda: socket.create_server((two.address, 0)))
    thread = threading.Thread(target=receive, args=(server,))
    thread.start()
    address = server.getsockname()
    began, piece = time.monotonic(), bytes(MB)
    with one.call(lambda: socket.create_connection(address)) as sender:
        for _ in range(size // MB):
            sender.sendall(piece)
    thread.join()
    server.close()
    np.ones(size, np.uint8)
    return (time.monotonic() - began) / size


def stands_still(pool: Cluster, megabytes: int, count: int, client: Any) -> dict[str, list[float]]:
    """Move a task so often; return for how long it stood still, by what its memory did, and `LATER` for how long it
    waited for memory at most when it ran again.
    """
    log, gate = new_log(pool.shared, f"still-{megabytes}-{count}"), pool.shared / f"gate-{megabytes}-{count}"
    driver, found = pool.api, defaultdict(list)
    task = running(client, log, watches, str(gate), megabytes)
    for _ in range(count):
        wait_for(partial(settled, pool))
        asked, way = moves(driver, task.key)
        stopped, *others = wait_for(partial(gaps, log, asked, SHORTEST))
        found[way].append(stopped[1])
        if way == FOLLOWED:
            found[LATER].append(max((gap for _, gap in others), default=0.0))
    gate.touch()
    if not task.result(timeout=60):
        raise SystemExit(f"A task with {megabytes} MB came to a wrong result after {count} moves")
    return found


def loses(pool: Cluster, client: Any, megabytes: int, count: int) -> dict[str, list[float]]:
    """Move a task so often that needs all of its memory; return the seconds of work that it lost each time until all of
    that was there, by what its memory did.
    """
    log, gate, driver = new_log(pool.shared, "reads"), pool.shared / "gate-reads", pool.api
    found, task = defaultdict(list), running(client, log, reads, str(gate), megabytes)
    for _ in range(count):
        wait_for(partial(settled, pool))
        asked, way = moves(driver, task.key)
        wait_for(partial(settled, pool), timeout=300)
        wait_for(partial(tells, log, time.time()))
        noted = [(float(when), float(seconds)) for when, _, what, seconds in notes(log) if what == "read"]
        usual = median([seconds for when, seconds in noted if when < asked])
        after = [when for when, _ in noted if when > asked]
        found[way].append(after[-1] - asked - len(after) * usual)
    gate.touch()
    if not task.result(timeout=60):
        raise SystemExit("A task that looked at all of its memory while it moved came to a wrong result")
    return found


def lost_without(pool: Cluster, work: Callable[[str, int], int], client: Any) -> float:
    """Take the machine of a task that cannot move; return the seconds until it is as far as it was."""
    log, driver = new_log(pool.shared, work.__name__), pool.api
    with dask.annotate(executor="process", mesh={"checkpoint": work is saved_steps}):
        task = client.submit(work, str(log), 0, pure=False)
    half = str(int(TASK / STEP) // 2)

    def passed() -> list[float]:
        return [float(when) for when, _, _, step in notes(log) if step == half]

    first = float(wait_for(passed)[0])
    node = node_of(driver, task.key)
    pool.take_back(node)
    after = str(int(half) + 1)
    task.result(timeout=120)
    times = [float(when) for when, _, _, step in notes(log) if step == after]
    lends(pool, node)
    return times[-1] - first - STEP


def owner_returns(pool: Cluster, client: Any) -> tuple[float, float]:
    """Give a machine back under a large task; return the seconds until its CPU is free, and until its memory is."""
    log, gate, driver = new_log(pool.shared, "owner"), pool.shared / "gate-owner", pool.api
    task = running(client, log, watches, str(gate), OWNERS)
    node = node_of(driver, task.key)

    def used() -> int:
        found = 0
        for process in pool.tree(node):
            try:
                found += process.memory_info().rss
            except psutil.NoSuchProcess:
                continue
        return found

    before, asked = used(), time.time()
    pool.take_back(node)
    wait_for(lambda: before - used() > 0.9 * OWNERS * MB)
    freed = time.time() - asked
    (stopped, _), *_ = wait_for(partial(gaps, log, asked, SHORTEST))
    gate.touch()
    if not task.result(timeout=60):
        raise SystemExit("A task whose owner came back came to a wrong result")
    lends(pool, node)
    return max(0.0, stopped - asked), freed


def reached(log: Path, part: int) -> bool:
    """Return whether a long task is as far as that."""
    return int(notes(log)[-1][-1]) >= part


def takes(pool: Cluster, client: Any, steps: int, moved: int, number: int) -> float:
    """Return how many seconds a task takes that moves so often on its way."""
    driver, log = pool.api, new_log(pool.shared, f"long-{number}")
    task = running(client, log, computes, steps)
    for part in range(moved):
        wait_for(partial(reached, log, part + 1))
        moves(driver, task.key)
    return float(task.result())


def takes_longer(pool: Cluster, client: Any) -> list[float]:
    """Return how many times as long tasks take that move on their way as those that do not, one after the other."""
    began, tried = time.time(), 0
    while time.time() - began < 1:
        sum(range(100_000))
        tried += 1
    found = defaultdict(list)
    # This machine is not equally fast at all times.
    for number, moved in enumerate((0, LONG_MOVES, LONG_MOVES, 0) * (LONG_ROUNDS // 2)):
        found[moved].append(takes(pool, client, int(tried * LONG), moved, number))
    undisturbed = median(found[0])
    return [seconds / undisturbed for seconds in found[LONG_MOVES]]


# ---------------------------------------------------------------- the table


def run(quick: bool) -> list[Result]:
    """Return a row for each way and size, and for what a task loses that cannot move."""
    with pipes.wide(), private_migration_service(), cluster(Roomy, NODES, 1) as pool:
        pool.with_client(lambda _client: None)
        wait_for(lambda: all(node["accepts_migrations"] for node in pool.api.nodes()))
        cost = seconds_per_byte(pool)
        return pool.with_client(partial(rows, pool, cost, quick))


def rows(pool: Cluster, cost: float, quick: bool, client: Any) -> list[Result]:
    """Measure all on a cluster on which a byte costs `cost` seconds."""
    results, found = [], {}
    for megabytes, rounds in ({100: 1} if quick else ROUNDS).items():
        found[megabytes] = still = stands_still(pool, megabytes, 2 * rounds, client)
        name = f"a task with {megabytes} MB stands still while it moves, its memory"
        alone = cost * (megabytes + LIBRARIES) * MB
        results += [
            at_most(f"{name} {FOLLOWED}", still[FOLLOWED], STILL),
            at_most("and when it runs again, the longest that it waits for a part of it", still[LATER], STILL),
            at_most(
                f"{name} {ALONG}", still[ALONG], FIXED + TIMES * alone, f"the bytes sent and touched: {alone:.2f} s"
            ),
        ]
    if quick:
        return results
    least, most = (median(found[megabytes][FOLLOWED]) for megabytes in (min(found), max(found)))
    results.append(at_most("the most memory ÷ the least, where it follows", [most / least], GROWS, unit=""))
    lost = loses(pool, client, READ, 2 * ROUNDS[READ])
    name = f"a task that needs all of its {READ} MB loses, its memory {FOLLOWED}"
    results.append(
        at_most(name, lost[FOLLOWED], median(lost[ALONG]), f"its memory {ALONG}: {median(lost[ALONG]):.1f} s")
    )
    stopped, freed = owner_returns(pool, client)
    name, goal = (
        f"the owner is back on the machine of a task with {OWNERS} MB",
        FIXED + TIMES * cost * (OWNERS + LIBRARIES) * MB + 1,
    )
    results.append(at_most(f"{name}, until the CPU is free", [stopped], 0.25))
    results.append(at_most(f"{name}, until the memory is free", [freed], goal))
    moved = stands_still(pool, min(found), IN_A_ROW, client)
    in_a_row = moved[FOLLOWED] + moved[ALONG]
    results.append(
        at_most(f"{IN_A_ROW} moves in a row, after which the task is right: it stands still", in_a_row, STILL)
    )
    name = f"a task of {LONG:g} s that moves {LONG_MOVES} times ÷ undisturbed"
    results.append(at_most(name, takes_longer(pool, client), 1.08, unit=""))
    for how, work in (("begins anew", steps), ("goes on by `mesh.resume`", saved_steps)):
        name = f"a task loses its machine after {TASK / 2:g} s and {how}: the time lost"
        results.append(at_most(name, [lost_without(pool, work, client)], TASK))
    return results


def at_most(name: str, found: list[float], goal: float, beside: str = "-", unit: str = "s") -> Result:
    """Return a row."""
    return Result(
        name, median(found), unit, spread_of(found), round(goal, 2), Direction.AT_MOST, beside, {"times": len(found)}
    )

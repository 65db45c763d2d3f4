"""What people's tasks do, each in small: begun before a move, and compared with what is right after it.

Each is a generator that does a little at every turn, as long as it is sent True, and returns whether all was as if
nothing had happened. `MOVING` and `STAYING` name them as users would; `docs/what-moves.md` is made of what becomes of
them.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Generator, Iterable
from pathlib import Path
from typing import Any

ENOUGH = "enough"
"""A file that a task waits for."""
MB = 1 << 20
Turns = Generator[None, bool, bool]

MOVING: dict[str, Callable[[], Turns]] = {}
STAYING: dict[str, Callable[[], Turns]] = {}


def named(words: str, by: dict[str, Callable[[], Turns]]) -> Callable[[Callable[[], Turns]], Callable[[], Turns]]:
    """Name a workload."""

    def name(function: Callable[[], Turns]) -> Callable[[], Turns]:
        by[words] = function
        return function

    return name


def take_turns(wanted: Iterable[str]) -> dict[str, bool]:
    """Do all of these things in one task until there is `ENOUGH`; return of which all was right."""
    working = {words: (MOVING | STAYING)[words]() for words in wanted}
    for each in working.values():
        next(each)
    while not Path(ENOUGH).exists():
        for each in working.values():
            each.send(True)
        Path("steps").write_text("begun")
        time.sleep(0.005)
    return {words: _result(each) for words, each in working.items()}


def _result(each: Turns) -> bool:
    try:
        each.send(False)
    except StopIteration as end:
        return bool(end.value)
    return False


# Those with processes of their own come first: what is forked should not find threads of libraries.


@named("A pool of processes (`multiprocessing`, `concurrent.futures`)", MOVING)
def pool() -> Turns:
    import multiprocessing

    with multiprocessing.get_context("fork").Pool(2) as workers:
        right = True
        while (yield):
            right &= workers.map(abs, range(-9, 0)) == list(range(9, 0, -1))
        return right and workers.map(abs, (-1, -2)) == [1, 2]


@named("Child processes and pipes", MOVING)
def children() -> Turns:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as cat:
        assert cat.stdin is not None
        assert cat.stdout is not None
        said = heard = b""
        while (yield):
            cat.stdin.write(b"once more\n")
            cat.stdin.flush()
            said, heard = said + b"once more\n", heard + cat.stdout.readline()
        cat.stdin.close()
        return said == heard and cat.wait() == 0


@named("joblib's processes", MOVING)
def joblib_processes() -> Turns:
    import joblib

    with joblib.Parallel(n_jobs=2) as parallel:
        right = True
        while (yield):
            right &= parallel(joblib.delayed(abs)(-each) for each in range(4)) == [0, 1, 2, 3]
        return right


@named("asyncio, with a subprocess", MOVING)
def asynchronous() -> Turns:
    import asyncio

    loop, heard = asyncio.new_event_loop(), []

    async def beats() -> None:
        while True:
            heard.append(time.monotonic())
            await asyncio.sleep(0.001)

    async def cat() -> Any:
        pipe = asyncio.subprocess.PIPE
        return await asyncio.create_subprocess_exec("cat", stdin=pipe, stdout=pipe)

    task, process = loop.create_task(beats()), loop.run_until_complete(cat())
    while (yield):
        loop.run_until_complete(asyncio.sleep(0.002))
    known = len(heard)
    out, _ = loop.run_until_complete(process.communicate(b"after"))
    loop.run_until_complete(asyncio.sleep(0.05))
    task.cancel()
    return out == b"after" and len(heard) > known


@named("Threads, locks and queues", MOVING)
def threads() -> Turns:
    import queue
    import threading

    asked: queue.Queue[int | None] = queue.Queue()
    answered: queue.Queue[int] = queue.Queue()

    def squares() -> None:
        while (number := asked.get()) is not None:
            answered.put(number * number)

    thread, number, right = threading.Thread(target=squares), 0, True
    thread.start()
    while (yield):
        number += 1
        asked.put(number)
        right &= answered.get() == number * number
    asked.put(None)
    thread.join()
    return right


@named("Plain Python", MOVING)
def plain_python() -> Turns:
    from random import Random

    random, numbers = Random(1), []
    while (yield):
        numbers.append(random.random())
    again = Random(1)
    return numbers == [again.random() for _ in numbers]


@named("NumPy, with BLAS in several threads", MOVING)
def numpy_with_threads() -> Turns:
    import numpy as np
    from threadpoolctl import threadpool_limits

    matrix = np.random.default_rng(1).random((300, 300)) / 150

    def further(power: Any) -> Any:
        with threadpool_limits(2):
            power = power @ matrix
        return power / power.max()

    power, steps = matrix, 0
    while (yield):
        power, steps = further(power), steps + 1
    again = matrix
    for _ in range(steps):
        again = further(again)
    return bool(np.allclose(power, again))


@named("pandas", MOVING)
def pandas_table() -> Turns:
    import pandas as pd

    table = pd.DataFrame({"group": [number % 7 for number in range(10_000)], "value": range(10_000)})
    first, right = table.groupby("group")["value"].sum(), True
    while (yield):
        right &= table.groupby("group")["value"].sum().equals(first)
    return right


@named("scikit-learn, with several threads", MOVING)
def scikit_learn() -> Turns:
    import numpy as np
    from sklearn.ensemble import RandomForestClassifier

    points = np.random.default_rng(1).random((100, 4))
    forest, sides = RandomForestClassifier(4, random_state=1, n_jobs=2), points[:, 0] > points[:, 1]
    first, right = forest.fit(points, sides).predict_proba(points), True
    while (yield):
        right &= bool((forest.fit(points, sides).predict_proba(points) == first).all())
    return right


@named("PyTorch on the CPU", MOVING)
def pytorch() -> Turns:
    import torch

    def begun() -> Any:
        torch.manual_seed(1)
        layers = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.ReLU(), torch.nn.Linear(32, 1))
        return layers, torch.optim.Adam(layers.parameters()), torch.rand(64, 8)

    def train(layers: Any, optimizer: Any, points: Any) -> None:
        optimizer.zero_grad()
        ((layers(points)[:, 0] - points.sum(1)) ** 2).mean().backward()
        optimizer.step()

    known, steps = begun(), 0
    while (yield):
        train(*known)
        steps += 1
    again = begun()
    for _ in range(steps):
        train(*again)
    return all(torch.equal(one, other) for one, other in zip(known[0].parameters(), again[0].parameters(), strict=True))


@named("Files in its working directory, open and half written", MOVING)
def own_files() -> Turns:
    with Path("log").open("w+") as log:
        steps = 0
        while (yield):
            steps += 1
            log.write("once more\n")  # a part of it is in Python's buffer when it moves
        log.seek(0)
        return log.read() == "once more\n" * steps


@named("A file of the system's or Python's, open; the other machine has the same", MOVING)
def files_of_the_system() -> Turns:
    with Path(os.__file__).open() as source:
        begin = source.read(100)
        while (yield):
            begin += source.read(1)
        return begin + source.read() == Path(os.__file__).read_text("utf-8")


@named("Temporary files that are deleted and still open", MOVING)
def deleted_files() -> Turns:
    import tempfile

    with tempfile.TemporaryFile() as file:
        steps = file.write(b"x" * 4 * MB)
        while (yield):
            steps += file.write(b"x")
        file.seek(0)
        return file.read() == b"x" * steps


@named("Files in its memory (`mmap`, `numpy.memmap`)", MOVING)
def mapped_files() -> Turns:
    import numpy as np

    array, steps = np.memmap("array", np.int64, "w+", shape=(1000,)), 0
    while (yield):
        array += 1
        steps += 1
    array.flush()
    return bool((np.fromfile("array", np.int64) == steps).all())


@named("Shared memory and semaphores (`/dev/shm`)", MOVING)
def shared_memory() -> Turns:
    import multiprocessing
    from multiprocessing.shared_memory import SharedMemory

    memory, lock, steps = SharedMemory(create=True, size=MB), multiprocessing.get_context("spawn").Lock(), 0
    try:
        while (yield):
            with lock:
                steps += 1
                memory.buf[0] = steps % 251
        again = SharedMemory(memory.name)
        same = again.buf[0] == steps % 251
        again.close()
        return same
    finally:
        memory.close()
        memory.unlink()


@named("Timers, signals and clocks that only go forward", MOVING)
def timers() -> Turns:
    import signal

    rung, times = [], [time.monotonic()]
    signal.signal(signal.SIGALRM, lambda *_: rung.append(1))
    signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
    while (yield):
        times.append(time.monotonic())
    before = len(rung)
    time.sleep(0.1)
    signal.setitimer(signal.ITIMER_REAL, 0)
    return len(rung) > before and times == sorted(times)


@named("Logging to a file", MOVING)
def logging_to_a_file() -> Turns:
    import logging.handlers

    logger, steps = logging.getLogger("workload"), 0
    logger.propagate = False
    handler = logging.handlers.RotatingFileHandler("task.log", maxBytes=2000, backupCount=1000)
    logger.addHandler(handler)
    while (yield):
        steps += 1
        logger.warning("step %s", steps)
    handler.close()
    lines = [line for file in Path().glob("task.log*") for line in file.read_text("utf-8").splitlines()]
    return sorted(lines) == sorted(f"step {number + 1}" for number in range(steps))


@named("SQLite with a write-ahead log, in the middle of a transaction", MOVING)
def sqlite_wal() -> Turns:
    import sqlite3

    with sqlite3.connect("wal.db") as base:
        base.execute("pragma journal_mode=wal")
        base.execute("create table steps (number)")
        steps = 0
        while (yield):
            base.execute("insert into steps values (1)")
            steps += 1
        base.commit()
    with sqlite3.connect("wal.db") as again:
        return bool(again.execute("select count(*) from steps").fetchone() == (steps,))


@named("A network connection that it has closed", MOVING)
def closed_connection() -> Turns:
    import socket

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()
    while (yield):
        pass
    return True


@named("Modules that are imported after the move", MOVING)
def later_imports() -> Turns:
    while (yield):
        pass
    import colorsys

    return colorsys.rgb_to_hsv(1, 0, 0) == (0, 1, 1)


@named("SQLite without a write-ahead log, while the database is open", STAYING)
def sqlite_rollback() -> Turns:
    import sqlite3

    with sqlite3.connect("data.db") as base:
        base.execute("create table steps (number)")
        steps = 0
        while (yield):
            base.execute("insert into steps values (1)")
            base.commit()
            steps += 1
        return bool(base.execute("select count(*) from steps").fetchone() == (steps,))


@named("An open network connection", STAYING)
def open_connection() -> Turns:
    import socket

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        while (yield):
            pass
    return True


@named("A UDP socket that is connected", STAYING)
def connected_udp() -> Turns:
    import socket

    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.connect(("127.0.0.1", 9))
        while (yield):
            pass
    return True

"""Capture, formatting and access control of task output."""

from __future__ import annotations

import asyncio
import contextlib
import io
import logging
import sys
from typing import Any

import dask
import pytest

from computemesh.node_agent.executors.process.output import LogTail
from computemesh.node_agent.worker.task_logs import TaskLogPlugin, select_evictions
from computemesh.runtime.output import MAX_LOG_CHARACTERS, make_log_event, parse_log_event
from computemesh.scheduler_plugin.diagnostics.task_logs import (
    MAX_OLD_LOG_CHARACTERS,
    AttemptLog,
    LogStatus,
    format_logs,
    strip_terminal_codes,
)
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node


@pytest.mark.parametrize(
    ("logs", "expected"),
    [
        ([], ""),
        ([AttemptLog("desk", "one\n")], "one\n"),
        ([AttemptLog("desk", "", LogStatus.LOST)], "[The output was lost with the worker of desk]\n"),
        ([AttemptLog("desk", "one", LogStatus.LOST)], "one\n[Any further output was lost with the worker of desk]\n"),
        ([AttemptLog("desk", "", LogStatus.EVICTED)], "[The output is no longer stored on desk]\n"),
        (
            [AttemptLog("desk", "", LogStatus.UNREACHABLE)],
            "[The output is unavailable: desk is not responding]\n",
        ),
        ([AttemptLog("desk", "one"), AttemptLog("rack", "two")], "[desk, 1 of 2]\none\n[rack, 2 of 2]\ntwo"),
        (
            [AttemptLog("desk", "x" * MAX_LOG_CHARACTERS), AttemptLog("desk", "")],
            f"[desk, 1 of 2]\n{'x' * MAX_OLD_LOG_CHARACTERS}\n[desk, 2 of 2]\n",
        ),
    ],
)
def test_format_logs(logs, expected):
    assert format_logs(logs) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("\x1b[1mhalf\x1b[0m way\n", "half way\n"),
        ("begin\n\r 1 %\r50 %\r99 %\nend\r\n", "begin\n99 %\nend\r\n"),
    ],
)
def test_strip_terminal_codes(text, expected):
    assert strip_terminal_codes(text) == expected


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (make_log_event(("x", 1), 7), (("x", 1), 7)),
        (make_log_event("x", 7), ("x", 7)),
        ({"key": ["x"], "run": 7}, None),
        ({"key": ("x", ["y"]), "run": 7}, None),
        ({"key": "x", "run": "7"}, None),
        ("x", None),
    ],
)
def test_parse_log_event(message, expected):
    assert parse_log_event(message) == expected


@pytest.mark.parametrize(
    ("sizes", "running", "evicted"),
    [
        ((1, 1), (), []),
        ((1, 1, 1, 1), (), [0]),
        ((1, 1, 1, 1, 1), (0,), [1]),
        ((50, 60, 1), (), [0]),
        ((500, 1, 1), (0,), []),
        ((500, 500, 500), (), [0, 1, 2]),
    ],
)
def test_oldest_finished_logs_are_evicted(sizes, running, evicted):
    by_key = {("x", number): size for number, size in enumerate(sizes)}
    assert select_evictions(by_key, {("x", number) for number in running}, 3, 100) == [
        ("x", number) for number in evicted
    ]


def test_tail_is_bounded():
    tail = LogTail()
    for number in range(20_000):
        tail.add(f"line {number}\n")
        assert tail.size <= 2 * MAX_LOG_CHARACTERS
    assert tail.text().endswith("line 19999\n")
    assert len(tail.text()) == MAX_LOG_CHARACTERS


def write_output(name: str) -> bool:
    """Write output in several ways. Return whether stdout still behaves like a text stream."""
    print("printed", name, flush=True)
    with contextlib.redirect_stdout(io.StringIO()) as redirected:
        print("elsewhere")
    assert redirected.getvalue() == "elsewhere\n"
    handler = logging.StreamHandler(sys.stderr)
    handler.handle(logging.LogRecord("x", logging.INFO, "", 0, f"logged {name}", None, None))
    held(name="latch")
    sys.stdout.writelines([f"ended {name}\n"])
    return isinstance(sys.stdout, io.TextIOBase) and bool(sys.stdout.encoding) and not sys.stdout.isatty()


async def print_async(name: str) -> None:
    print("async", name)
    await asyncio.gather(asyncio.to_thread(print, "thread of", name), asyncio.sleep(0))


def fails() -> None:
    print("before it failed")
    raise ValueError("no")


async def test_output_is_kept_per_task(capfd):
    release = latch("latch")
    async with mesh(nodes=(node("desk"),)) as cluster:
        desk = await cluster.join("desk", 4, plugins=[TaskLogPlugin()])

        async def log(key: Any) -> str:
            return (await cluster.plugin.diagnostics.details.describe_task(key))["log"]

        one, two = (cluster.client.submit(write_output, name, key=("talk", name)) for name in ("one", "two"))

        async def both_logged() -> bool:
            return "logged" in await log(one.key) and "logged" in await log(two.key)

        await async_wait_for(both_logged, "the output of both tasks")
        for future, name in ((one, "one"), (two, "two")):
            assert await log(future.key) == f"printed {name}\nlogged {name}\n"
        release.set()
        assert await cluster.client.gather([one, two]) == [True, True]
        assert (await log(one.key)).endswith("ended one\n")

        coroutine = cluster.client.submit(print_async, "c", key="inside-1")
        await coroutine
        assert await log("inside-1") == "async c\nthread of c\n"

        lazy = dask.delayed(print)("short", dask_key_name="print-1")
        await cluster.client.compute(lazy)
        await async_wait_for(lambda: "print-1" not in cluster.scheduler.tasks)
        page = await cluster.plugin.diagnostics.details.describe_task("print-1")
        assert page["log"] == "short\n", "the log outlives the result"

        await cluster.client.submit(print, "again", key="print-1")
        assert await log("print-1") == "[desk, 1 of 2]\nshort\n[desk, 2 of 2]\nagain\n"

        failed = cluster.client.submit(fails, key="fails-1")
        with pytest.raises(ValueError, match="no"):
            await failed
        assert await log("fails-1") == "before it failed\n", "Dask's own log is excluded"
        with pytest.raises(ValueError, match="no"):
            await cluster.client.submit(fails, key="fails-2")
        await async_wait_for(lambda: "before it failed\n" in list(cluster.plugin.diagnostics.logs._cache.values())[-1:])

        await desk.close()
        await async_wait_for(lambda: not cluster.scheduler.workers)
        assert "short\n[Any further output was lost with the worker of desk]\n" in await log("print-1")
        assert (await log("fails-2")).startswith("before it failed\n"), "the log was prefetched"
    out, err = capfd.readouterr()
    assert {"printed one", "ended two", "short", "async c"} <= set(out.splitlines())
    assert "logged one" in err.splitlines()

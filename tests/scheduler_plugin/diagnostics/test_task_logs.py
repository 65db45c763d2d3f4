"""What ordinary tasks print is on their page, for their user, and goes where it went before."""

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
from computemesh.security.certificates import Peer, Role
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node


@pytest.mark.parametrize(
    ("parts", "shown"),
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
def test_a_page_shows_each_execution_and_says_what_is_missing(parts, shown):
    assert format_logs(parts) == shown


@pytest.mark.parametrize(
    ("printed", "shown"),
    [
        ("\x1b[1mhalf\x1b[0m way\n", "half way\n"),
        ("begin\n\r 1 %\r50 %\r99 %\nend\r\n", "begin\n99 %\nend\r\n"),
    ],
)
def test_text_is_shown_as_a_terminal_would_have_it_in_the_end(printed, shown):
    assert strip_terminal_codes(printed) == shown


@pytest.mark.parametrize(
    ("message", "found"),
    [
        (make_log_event(("x", 1), 7), (("x", 1), 7)),
        (make_log_event("x", 7), ("x", 7)),
        ({"key": ["x"], "run": 7}, None),
        ({"key": ("x", ["y"]), "run": 7}, None),
        ({"key": "x", "run": "7"}, None),
        ("x", None),
    ],
)
def test_whatever_is_logged_under_the_topic_is_read(message, found):
    assert parse_log_event(message) == found


@pytest.mark.parametrize(
    ("sizes", "running", "gone"),
    [
        ((1, 1), (), []),
        ((1, 1, 1, 1), (), [0]),
        ((1, 1, 1, 1, 1), (0,), [1]),
        ((50, 60, 1), (), [0]),
        ((500, 1, 1), (0,), []),
        ((500, 500, 500), (), [0, 1, 2]),
    ],
)
def test_the_oldest_text_of_ended_tasks_makes_room(sizes, running, gone):
    named = {("x", number): size for number, size in enumerate(sizes)}
    assert select_evictions(named, {("x", number) for number in running}, 3, 100) == [("x", number) for number in gone]


def test_of_any_amount_of_text_the_end_is_kept():
    tail = LogTail()
    for number in range(20_000):
        tail.add(f"line {number}\n")
        assert tail.size <= 2 * MAX_LOG_CHARACTERS
    assert tail.text().endswith("line 19999\n")
    assert len(tail.text()) == MAX_LOG_CHARACTERS


def talk(name: str) -> bool:
    """Print in all the usual ways, wait, and go on; return whether the stream is what it was."""
    print("printed", name, flush=True)
    with contextlib.redirect_stdout(io.StringIO()) as elsewhere:
        print("elsewhere")
    assert elsewhere.getvalue() == "elsewhere\n"
    handler = logging.StreamHandler(sys.stderr)
    handler.handle(logging.LogRecord("x", logging.INFO, "", 0, f"logged {name}", None, None))
    held(name="latch")
    sys.stdout.writelines([f"ended {name}\n"])
    return isinstance(sys.stdout, io.TextIOBase) and bool(sys.stdout.encoding) and not sys.stdout.isatty()


async def inside(name: str) -> None:
    print("async", name)
    await asyncio.gather(asyncio.to_thread(print, "thread of", name), asyncio.sleep(0))


def fails() -> None:
    print("before it failed")
    raise ValueError("no")


async def test_what_tasks_print_is_on_their_page_while_they_run_and_after_for_their_user_alone(capfd):
    gate = latch("latch")
    async with mesh(nodes=(node("desk"),)) as m:
        desk = await m.join("desk", 4, plugins=[TaskLogPlugin()])
        m.plugin.users.register(m.client.id, Peer(Role.USER, "ada", 1), m.scheduler)

        async def log(key: Any, who: str = "ada") -> str:
            return (await m.plugin.diagnostics.details.describe_task(key, who))["log"]

        one, two = (m.client.submit(talk, name, key=("talk", name)) for name in ("one", "two"))

        async def both_logged() -> bool:
            return "logged" in await log(one.key) and "logged" in await log(two.key)

        await async_wait_for(both_logged, "the output of both tasks")
        for future, name in ((one, "one"), (two, "two")):
            assert await log(future.key) == f"printed {name}\nlogged {name}\n"
        gate.set()
        assert await m.client.gather([one, two]) == [True, True]
        assert (await log(one.key)).endswith("ended one\n")
        assert (await log(one.key, "eve"), await log(one.key, "")) == ("", await log(one.key))

        coroutine = m.client.submit(inside, "c", key="inside-1")
        await coroutine
        assert await log("inside-1") == "async c\nthread of c\n"

        lazy = dask.delayed(print)("short", dask_key_name="print-1")
        await m.client.compute(lazy)
        await async_wait_for(lambda: "print-1" not in m.scheduler.tasks)
        page = await m.plugin.diagnostics.details.describe_task("print-1", "ada")
        assert (page["log"], page["is_owner"]) == ("short\n", True), "its result is gone, what it printed is there"

        # The same key means another person's task now.
        eve = m.client.submit(print, "eve's", key="print-1")
        m.plugin.users._behind[m.client.id] = Peer(Role.USER, "eve", 2)
        await eve
        assert (await log("print-1", "ada"), await log("print-1", "eve")) == ("short\n", "eve's\n")
        assert await log("print-1", "") == "[desk, 1 of 2]\nshort\n[desk, 2 of 2]\neve's\n"

        failed = m.client.submit(fails, key="fails-1")
        with pytest.raises(ValueError, match="no"):
            await failed
        assert await log("fails-1", "eve") == "before it failed\n", "and nothing of what Dask says about it"
        with pytest.raises(ValueError, match="no"):
            await m.client.submit(fails, key="fails-2")
        await async_wait_for(lambda: "before it failed\n" in list(m.plugin.diagnostics.logs._cache.values())[-1:])

        await desk.close()
        await async_wait_for(lambda: not m.scheduler.workers)
        assert await log("print-1", "ada") == "short\n[Any further output was lost with the worker of desk]\n"
        assert (await log("fails-2", "eve")).startswith("before it failed\n"), "though nobody had looked"
    out, err = capfd.readouterr()
    assert {"printed one", "ended two", "short", "async c"} <= set(out.splitlines())
    assert "logged one" in err.splitlines()

"""Holds our processes to a share of the machine's CPU.

By a control group's quota where one can be made (`cgroups`). Else by turns: within each tenth of a second all of them
run for their part and are stopped for the rest. That is coarser, and a stopped worker answers late, but it needs no
rights.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator
from typing import TYPE_CHECKING, Any

from computemesh.node_agent.platforms.processes import children_of, tree_of

if TYPE_CHECKING:
    from computemesh.node_agent.resources.bandwidth import Traffic

logger = logging.getLogger("computemesh.node_agent")

TURN_SECONDS = 0.1
LOOK_SECONDS = 0.05
"""Between two looks whether the network's rate has evened out."""
LOOK_TURNS = 5
"""Every how many turns the tree is looked at for new processes."""


async def take_turns(
    root: int,
    part: float,
    too_much: Callable[[], bool] = lambda: False,
    frozen: Callable[[], bool] = lambda: False,
    tree: Callable[[int], Iterable[int]] = tree_of,
    send: Callable[[int, int], None] = os.kill,
) -> None:
    """Let the tree under `root` run for `part` of the time until cancelled; it runs when this returns, unless `frozen`.

    With all its threads busy the tree then gets the lent share; with fewer it gets less. It rests for longer while it
    is `too_much`: above its network rate.
    """
    if sys.platform == "win32":
        logger.warning(
            "processes are not held back on this platform: fewer threads are --cpu's only effect, network-rate has none"
        )
        return
    members: list[int] = []
    turn = 0
    try:
        while True:
            if turn % LOOK_TURNS == 0:
                members = list(tree(root))
            turn += 1
            await asyncio.sleep(TURN_SECONDS * part)
            if part == 1 and not too_much():
                continue
            _signal(members, signal.SIGSTOP, send)
            await asyncio.sleep(TURN_SECONDS * (1 - part))
            while too_much():
                # Whoever sends too much may have started others that do.
                members = list(tree(root))
                _signal(members, signal.SIGSTOP, send)
                await asyncio.sleep(LOOK_SECONDS)
            _signal(members, signal.SIGCONT, send)
    finally:
        if not frozen():
            _signal([*members, *tree(root)], signal.SIGCONT, send)


def _signal(members: Iterable[int], number: int, send: Callable[[int, int], None]) -> None:
    for member in members:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            send(member, number)


async def stand_still(
    root: int,
    frozen: Callable[[], bool] = lambda: False,
    tree: Callable[[int], Iterable[int]] = tree_of,
    send: Callable[[int, int], None] = os.kill,
) -> None:
    """Keep the tree under `root` stopped until cancelled; it runs when this returns, unless `frozen`."""
    if sys.platform == "win32":
        return
    try:
        while True:
            # Again and again: one that was just being started, and what a thaw of all has let go on.
            _signal(tree(root), signal.SIGSTOP, send)
            await asyncio.sleep(TURN_SECONDS)
    finally:
        if not frozen():
            _signal(tree(root), signal.SIGCONT, send)


class Pacer:
    """The turns of one worker's processes, and of tasks below it that somebody has slowed or paused.

    `traffic` says when all of them are above their network rate; `held` that all are frozen for the machine's owner,
    whom nothing here overrules.
    """

    def __init__(self, traffic: Traffic, held: Callable[[], bool]) -> None:
        self._traffic, self._held = traffic, held
        self._worker, self._part = 0, 1.0
        self._turns: dict[int, asyncio.Task[None]] = {}
        """By the first process of the tree."""
        self.slowed: dict[int, float] = {}
        """For which part of the time a task may run, by its first process; 0: it is paused."""

    def begin(self, worker: int, part: float) -> None:
        """Let the worker's tree run for `part` of the time from now on."""
        self.stop()
        self._worker, self._part = worker, part
        if part < 1 or self._traffic.by_turns:
            self._traffic.begin()
            self._take(worker, take_turns(worker, part, self._traffic.too_much, self._held, self._unslowed))
        for process in self.slowed:
            self._slow(process)

    def slow(self, process: int, part: float) -> None:
        """Let a task's tree run for `part` of the time that the worker has; 0 pauses it, 1 ends that."""
        self.slowed.pop(process, None)
        if process in self._turns:
            self._turns.pop(process).cancel()
        if part < 1:
            self.slowed[process] = part
            if not self._held():  # else it counts as soon as all goes on
                self._slow(process)

    def stop(self) -> None:
        """Signal nobody any more."""
        for turns in self._turns.values():
            turns.cancel()
        self._turns = {}

    def end(self) -> None:
        """The worker has ended, and all tasks with it."""
        self.stop()
        self.slowed.clear()

    def _slow(self, process: int) -> None:
        if part := self.slowed[process]:
            part *= self._part
            self._take(process, take_turns(process, part, self._traffic.too_much, self._held, self._below_worker))
        else:
            self._take(process, stand_still(process, self._held, self._below_worker))

    def _take(self, process: int, turns: Coroutine[Any, Any, None]) -> None:
        self._turns[process] = asyncio.create_task(turns)

    def _unslowed(self, root: int) -> Iterator[int]:
        """Yield the tree but for slowed tasks, which have turns of their own."""
        waiting = [root]
        while waiting:
            process = waiting.pop()
            if process not in self.slowed:
                yield process
                waiting.extend(children_of(process))

    def _below_worker(self, root: int) -> Iterable[int]:
        """Return the tree of a task, or nothing when it has ended: its number may be a stranger's by now."""
        return tree_of(root) if root in tree_of(self._worker) else ()

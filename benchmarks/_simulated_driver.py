"""A real driver that believes in many nodes: agents and work are made up, and every half second a tenth has news.

``python -m benchmarks._simulated_driver HOME PORT SCHEDULER_PORT NODES`` serves until it is ended.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from pathlib import Path
from random import Random
from typing import Any

from benchmarks._simulated_jobs import Work, note_savings
from computemesh.driver.app import ListenConfig, serve
from computemesh.driver.core import Driver
from computemesh.driver.nodes.processes import ProcessService
from computemesh.driver.scheduler.supervisor import SchedulerChild
from computemesh.driver.state.model import EnrolledNode
from computemesh.models.node import GpuFacts, GpuSample, Harvest, Health, NodeFacts, Sample
from computemesh.protocol.control import Beat, Message, WatchProcesses

GB = 10**9
LOOK_SECONDS = 0.5
"""Between two messages to a screen."""
SHARE = 10
"""One in so many nodes has news each time."""
OFFICES = ("berlin", "lisbon", "london", "oslo", "warsaw")
FLOORS = 8
STATES = (
    (Harvest.LENDING, "Lent: nobody has used it for 24 minutes"),
    (Harvest.LENDING, "Lent: it is dedicated to the mesh"),
    (Harvest.LENDING, "Lent: its owner lends it at night, until 07:00"),
    (Harvest.OWNER, "Not lent: its owner typed 4 s ago"),
    (Harvest.IDLE, "Not lent yet: nobody has used it for 3 of 10 minutes"),
)
PAST = 120
"""Samples of the last hour that each node begins with."""


def facts_of(number: int) -> NodeFacts:
    """Return what a made-up node is."""
    gpus = (GpuFacts("RTX A4000", 16 * GB),) if number % 10 == 0 else ()
    office, floor = OFFICES[number % len(OFFICES)], number // len(OFFICES) % FLOORS + 1
    return NodeFacts(
        f"{office}-{number}", cores=(4, 8, 16)[number % 3], ram=(8, 16, 64)[number % 3] * GB, gpus=gpus,
        site=f"{office}/floor{floor}", pools=("cpu", "night"), cpus=16, hostname=f"pc-{number}.{office}.example",
        os="Linux 6.1", cpu_model="AMD Ryzen 7 PRO 5850U", architecture="x86_64", python="3.11", owner="anna",
    )  # fmt: skip


def sample_of(facts: NodeFacts, moment: float, number: int, random: Random) -> Sample:
    """Return how a made-up node is, or was."""
    cpu = random.uniform(0, 100)
    return Sample(
        time=moment, cpu=cpu, cpu_ours=cpu * 0.8, ram_free=random.randrange(GB, 8 * GB), number=number,
        gpus=tuple(GpuSample(GB, random.uniform(0, 100)) for _ in facts.gpus),
    )  # fmt: skip


def join(driver: Driver, names: list[NodeFacts], random: Random) -> None:
    """Have these nodes in the driver's books, alive."""
    for facts in names:
        driver.books.nodes[facts.name] = EnrolledNode(facts.name, time.time(), facts=facts)
        driver.registry.mark_connected(facts.name, 1, time.monotonic())
        live = driver.registry.runtime(facts.name)
        live.health = Health.ALIVE
        live.history.extend(sample_of(facts, time.time() - 30 * (PAST - past), 0, random) for past in range(PAST))
        tell(driver, facts, 1, random)


def tell(driver: Driver, facts: NodeFacts, sequence: int, random: Random) -> None:
    """Have one node's agent say that much is other than before."""
    state, reason = random.choice(STATES)
    sample = sample_of(facts, time.time(), sequence, random)
    beat = Beat(sequence=sequence, samples=(sample,), harvest=state, reason=reason, worker="tls://127.0.0.1:1")
    driver.agent_beat(facts.name, beat)


def hear_of(work: Work) -> None:
    """Have drivers of this process hear of made-up work; what nothing is made up for, their scheduler answers."""
    stock = SchedulerChild.ask

    async def ask(
        self: SchedulerChild, what: str, argument: str = "", timeout: float = 10.0, seconds: float = 0, **about: str
    ) -> dict[str, Any]:
        said = work.answer(what, argument, about.get("node", ""))
        return await stock(self, what, argument, timeout, seconds, **about) if said is None else said

    SchedulerChild.ask = ask  # type: ignore[method-assign]


def processes_of(driver: Driver, work: Work) -> ProcessService:
    """Return what agents tell of their processes, as the made-up work has it."""

    def tell(node: str, message: Message) -> bool:
        if isinstance(message, WatchProcesses):
            asyncio.get_running_loop().call_soon(driver.processes.handle_message, node, work.processes(node))
        return True

    return ProcessService(tell)


async def live(driver: Driver, names: list[NodeFacts], random: Random) -> None:
    """Let the nodes live."""
    turn = 0
    while True:
        await asyncio.sleep(LOOK_SECONDS)
        turn += 1
        for number, facts in enumerate(names):
            if number % SHARE == turn % SHARE:
                tell(driver, facts, turn + 1, random)
            driver.registry.runtime(facts.name).last_heartbeat = time.monotonic()


async def main(home: Path, port: int, scheduler_port: int, count: int) -> None:
    """Serve until SIGTERM."""
    stop, random, names = asyncio.Event(), Random(1), [facts_of(number) for number in range(count)]
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    lives: list[asyncio.Task[None]] = []
    work = Work(names, random)
    hear_of(work)

    def ready(driver: Driver) -> None:
        join(driver, names, random)
        note_savings(driver, names, random)
        driver.processes = processes_of(driver, work)
        lives.append(asyncio.create_task(live(driver, names, random)))
        print("ready", flush=True)

    await serve(ListenConfig(home, "127.0.0.1", port, scheduler_port), ready, stop)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), *map(int, sys.argv[2:])))

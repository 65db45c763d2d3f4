"""The faults. Each is a context: it begins when the context opens, and is undone when it closes, whatever happens.

What the context gives says in words what was done, with the figures that the seed has chosen.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

import psutil

from computemesh.chaos.cluster import MEMORY, ChaosMesh
from computemesh.chaos.schedule import Fault, Strike
from computemesh.testing import DRIVER, command_line, run_cli, wait_for
from computemesh.testing.relay import Weather

HOG = 1.5
"""Times the memory that is lent."""
HOGS = "mesh_chaos_hog"
"""Tells their processes from others."""
ENDED = 10.0
"""Seconds after the fault within which they are gone."""
ORPHANED = 20.0
"""Seconds after which nothing of a dead agent may be there any more."""


@contextmanager
def kill(mesh: ChaosMesh, node: str, way: str, client: Any) -> Iterator[str]:
    """Kill its worker, its agent, or everything on it at once; an agent is started again at the end."""
    running = mesh.tree(node)
    worker = [each for each in running if "computemesh.node_agent.worker" in command_line(each)]
    agent = [each for each in running if each.pid == mesh.processes[node].pid]
    chosen = {"worker": worker, "agent": agent, "machine": running}[way]
    for process in chosen:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    what = {"worker": "its worker", "agent": "its agent", "machine": f"all its {len(running)} processes"}[way]
    try:
        yield f"kill -9 of {what}"
    finally:
        if way != "worker":
            mesh.processes[node].wait()
            wait_for(lambda: not mesh.tree(node), f"the end of all that {node}'s agent had started", ORPHANED)
            mesh.start_node(node)


@contextmanager
def sleep(mesh: ChaosMesh, node: str, way: str, client: Any) -> Iterator[str]:
    """Stop all its processes, as when a machine sleeps; its network still acknowledges what comes."""
    stopped = mesh.tree(node)
    for process in stopped:
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGSTOP)
    try:
        yield f"SIGSTOP of all its {len(stopped)} processes"
    finally:
        for process in stopped:
            if process.is_running():
                with suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGCONT)


@contextmanager
def cable(mesh: ChaosMesh, node: str, way: str, client: Any) -> Iterator[str]:
    """Pull its cable."""
    host = mesh.hosts[node]
    host.unplug()
    try:
        yield "its cable is pulled"
    finally:
        host.plug_in()


@contextmanager
def weather(mesh: ChaosMesh, node: str, way: str, client: Any) -> Iterator[str]:
    """Lead its cable through a relay."""
    about, sort = _weather(mesh, node, way)
    with mesh.hosts[node].through(sort):
        yield about


def _weather(mesh: ChaosMesh, node: str, way: str) -> tuple[str, Weather]:
    figure, _, unit = way.partition(" ")
    match unit:
        case "ms":
            return f"each packet is {way} late, both ways", Weather(delay=float(figure) / 1000)
        case "%":
            return f"{way} of the packets are lost", Weather(loss=float(figure) / 100)
        case "s":
            return f"nothing passes for {way}, then all at once, again and again", Weather(stall=float(figure))
    if way == "peer":
        peer = mesh.nodes[(mesh.nodes.index(node) + 1) % len(mesh.nodes)]
        return f"it and {peer} cannot reach one another", Weather(without_host=mesh.hosts[peer].address)
    port = mesh.port if way == "driver" else mesh.scheduler_port
    return f"its way to the {way} is cut, all others are open", Weather(without_port=port)


@contextmanager
def disk(mesh: ChaosMesh, node: str, way: str, client: Any) -> Iterator[str]:
    """Fill its disk to the last byte."""
    filler = mesh.home_of(node) / "filler"
    size = 0
    with filler.open("wb", buffering=0) as file, suppress(OSError):
        while True:
            size += file.write(bytes(1 << 16))
    try:
        yield f"its disk is full, the last {size / 1e6:.0f} MB by us"
    finally:
        filler.unlink()


@contextmanager
def memory(mesh: ChaosMesh, node: str, way: str, client: Any) -> Iterator[str]:
    """Have a process among those of its tasks take more memory than the node lends; it is to be ended in time."""
    (worker,) = mesh.wait_for_nodes(node)
    client.run(hog, HOG * MEMORY, workers=[worker])
    try:
        yield f"a process of its tasks takes {HOG * MEMORY / 1e9:.1f} GB, {MEMORY / 1e9:g} GB are lent"
        wait_for(
            lambda: not _too_large(mesh, node), f"the end of a process of {node} that took more than is lent", ENDED
        )
    finally:
        for process in _hogs(mesh, node):
            with suppress(psutil.NoSuchProcess):
                process.kill()


def hog(size: float) -> None:
    """Start a process that takes memory, and holds it; runs in a worker."""
    code = f"import time; {HOGS} = [b'x' * 10**7 for _ in range({int(size / 10**7)})]; time.sleep(100)"
    subprocess.Popen([sys.executable, "-c", code], start_new_session=True)


def _too_large(mesh: ChaosMesh, node: str) -> bool:
    """Return whether one has more than is lent already: on a busy machine that takes it a while."""
    with suppress(psutil.NoSuchProcess):
        return any(process.memory_info().rss > MEMORY for process in _hogs(mesh, node))
    return False


def _hogs(mesh: ChaosMesh, node: str) -> list[psutil.Process]:
    return [process for process in mesh.tree(node) if HOGS in command_line(process)]


@contextmanager
def clock(mesh: ChaosMesh, node: str, way: str, client: Any) -> Iterator[str]:
    """Set its wall clock, and set it right at the end."""
    figure, _, unit = way.partition(" ")
    mesh.clocks[node].set(float(figure) * {"h": 3600, "days": 86400}[unit])
    try:
        yield f"its wall clock jumps by {way}"
    finally:
        mesh.clocks[node].set(0.0)


@contextmanager
def owner(mesh: ChaosMesh, node: str, way: str, client: Any) -> Iterator[str]:
    """Have its owner take it back."""
    run_cli("pause", "--home", str(mesh.home_of(node))).check_returncode()
    try:
        yield "its owner takes it back (mesh pause)"
    finally:
        run_cli("resume", "--home", str(mesh.home_of(node))).check_returncode()


@contextmanager
def driver(mesh: ChaosMesh, node: str, way: str, client: Any) -> Iterator[str]:
    """Kill the driver. Another one takes its scheduler over, with all that runs."""
    with mesh.driver_lock:
        mesh.stop(DRIVER, signal.SIGKILL)
        try:
            yield "kill -9 of the driver"
        finally:
            mesh.start_driver()


FAULTS: dict[Fault, Callable[[ChaosMesh, str, str, Any], AbstractContextManager[str]]] = {
    Fault.KILL: kill,
    Fault.SLEEP: sleep,
    Fault.CABLE: cable,
    Fault.PARTITION: weather,
    Fault.DELAY: weather,
    Fault.LOSS: weather,
    Fault.STALL: weather,
    Fault.DISK: disk,
    Fault.MEMORY: memory,
    Fault.CLOCK: clock,
    Fault.OWNER: owner,
    Fault.DRIVER: driver,
}
NETWORKED = frozenset({Fault.CABLE, Fault.PARTITION, Fault.DELAY, Fault.LOSS, Fault.STALL, Fault.DISK})
"""Need a machine with a cable and a disk of its own, which only root can make."""


def begin(mesh: ChaosMesh, strike: Strike, client: Any) -> AbstractContextManager[str]:
    """Return the context of one strike."""
    return FAULTS[strike.fault](mesh, mesh.nodes[strike.node], strike.way, client)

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

from computemesh.chaos.cluster import NODE_MEMORY, ChaosMesh
from computemesh.chaos.schedule import Fault, Injection
from computemesh.testing import DRIVER, command_line, run_cli, wait_for
from computemesh.testing.relay import LinkConditions

HOG_MEMORY_FACTOR = 1.5
"""Times the memory that is lent."""
HOG_MARKER = "mesh_chaos_hog"
"""Tells their processes from others."""
HOG_KILL_TIMEOUT = 10.0
"""Seconds after the fault within which they are gone."""
ORPHAN_TIMEOUT = 20.0
"""Seconds after which nothing of a dead agent may be there any more."""


@contextmanager
def kill(mesh: ChaosMesh, node: str, variant: str, client: Any) -> Iterator[str]:
    """Kill its worker, its agent, or everything on it at once; an agent is started again at the end."""
    running = mesh.tree(node)
    worker = [process for process in running if "computemesh.node_agent.worker" in command_line(process)]
    agent = [process for process in running if process.pid == mesh.processes[node].pid]
    targets = {"worker": worker, "agent": agent, "machine": running}[variant]
    for process in targets:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    description = {"worker": "its worker", "agent": "its agent", "machine": f"all its {len(running)} processes"}[
        variant
    ]
    try:
        yield f"kill -9 of {description}"
    finally:
        if variant != "worker":
            mesh.processes[node].wait()
            wait_for(lambda: not mesh.tree(node), f"the end of all that {node}'s agent had started", ORPHAN_TIMEOUT)
            mesh.start_node(node)


@contextmanager
def suspend(mesh: ChaosMesh, node: str, variant: str, client: Any) -> Iterator[str]:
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
def disconnect(mesh: ChaosMesh, node: str, variant: str, client: Any) -> Iterator[str]:
    """Pull its cable."""
    host = mesh.hosts[node]
    host.unplug()
    try:
        yield "its cable is pulled"
    finally:
        host.plug_in()


@contextmanager
def degrade_link(mesh: ChaosMesh, node: str, variant: str, client: Any) -> Iterator[str]:
    """Lead its cable through a relay."""
    description, conditions = _link_conditions(mesh, node, variant)
    with mesh.hosts[node].degraded_link(conditions):
        yield description


def _link_conditions(mesh: ChaosMesh, node: str, variant: str) -> tuple[str, LinkConditions]:
    amount, _, unit = variant.partition(" ")
    match unit:
        case "ms":
            return f"each packet is {variant} late, both ways", LinkConditions(delay=float(amount) / 1000)
        case "%":
            return f"{variant} of the packets are lost", LinkConditions(loss=float(amount) / 100)
        case "s":
            return f"nothing passes for {variant}, then all at once, again and again", LinkConditions(
                stall=float(amount)
            )
    if variant == "peer":
        peer = mesh.nodes[(mesh.nodes.index(node) + 1) % len(mesh.nodes)]
        return f"it and {peer} cannot reach one another", LinkConditions(blocked_host=mesh.hosts[peer].address)
    port = mesh.port if variant == "driver" else mesh.scheduler_port
    return f"its way to the {variant} is cut, all others are open", LinkConditions(blocked_port=port)


@contextmanager
def fill_disk(mesh: ChaosMesh, node: str, variant: str, client: Any) -> Iterator[str]:
    """Fill its disk to the last byte."""
    filler = mesh.get_home(node) / "filler"
    size = 0
    with filler.open("wb", buffering=0) as file, suppress(OSError):
        while True:
            size += file.write(bytes(1 << 16))
    try:
        yield f"its disk is full, the last {size / 1e6:.0f} MB by us"
    finally:
        filler.unlink()


@contextmanager
def exhaust_memory(mesh: ChaosMesh, node: str, variant: str, client: Any) -> Iterator[str]:
    """Have a process among those of its tasks take more memory than the node lends; it is to be ended in time."""
    (worker,) = mesh.wait_for_nodes(node)
    client.run(start_hog, HOG_MEMORY_FACTOR * NODE_MEMORY, workers=[worker])
    try:
        yield f"a process of its tasks takes {HOG_MEMORY_FACTOR * NODE_MEMORY / 1e9:.1f} GB, {NODE_MEMORY / 1e9:g} GB are lent"
        wait_for(
            lambda: not _exceeds_limit(mesh, node),
            f"the end of a process of {node} that took more than is lent",
            HOG_KILL_TIMEOUT,
        )
    finally:
        for process in _hogs(mesh, node):
            with suppress(psutil.NoSuchProcess):
                process.kill()


def start_hog(size: float) -> None:
    """Start a process that takes memory, and holds it; runs in a worker."""
    code = f"import time; {HOG_MARKER} = [b'x' * 10**7 for _ in range({int(size / 10**7)})]; time.sleep(100)"
    subprocess.Popen([sys.executable, "-c", code], start_new_session=True)


def _exceeds_limit(mesh: ChaosMesh, node: str) -> bool:
    """Return whether one has more than is lent already: on a busy machine that takes it a while."""
    with suppress(psutil.NoSuchProcess):
        return any(process.memory_info().rss > NODE_MEMORY for process in _hogs(mesh, node))
    return False


def _hogs(mesh: ChaosMesh, node: str) -> list[psutil.Process]:
    return [process for process in mesh.tree(node) if HOG_MARKER in command_line(process)]


@contextmanager
def shift_clock(mesh: ChaosMesh, node: str, variant: str, client: Any) -> Iterator[str]:
    """Set its wall clock, and set it right at the end."""
    amount, _, unit = variant.partition(" ")
    mesh.clocks[node].set(float(amount) * {"h": 3600, "days": 86400}[unit])
    try:
        yield f"its wall clock jumps by {variant}"
    finally:
        mesh.clocks[node].set(0.0)


@contextmanager
def pause_node(mesh: ChaosMesh, node: str, variant: str, client: Any) -> Iterator[str]:
    """Have its owner take it back."""
    run_cli("pause", "--home", str(mesh.get_home(node))).check_returncode()
    try:
        yield "its owner takes it back (mesh pause)"
    finally:
        run_cli("resume", "--home", str(mesh.get_home(node))).check_returncode()


@contextmanager
def kill_driver(mesh: ChaosMesh, node: str, variant: str, client: Any) -> Iterator[str]:
    """Kill the driver. Another one takes its scheduler over, with all that runs."""
    with mesh.driver_lock:
        mesh.stop(DRIVER, signal.SIGKILL)
        try:
            yield "kill -9 of the driver"
        finally:
            mesh.start_driver()


FAULTS: dict[Fault, Callable[[ChaosMesh, str, str, Any], AbstractContextManager[str]]] = {
    Fault.KILL: kill,
    Fault.SLEEP: suspend,
    Fault.DISCONNECT: disconnect,
    Fault.PARTITION: degrade_link,
    Fault.DELAY: degrade_link,
    Fault.LOSS: degrade_link,
    Fault.STALL: degrade_link,
    Fault.DISK: fill_disk,
    Fault.MEMORY: exhaust_memory,
    Fault.CLOCK: shift_clock,
    Fault.OWNER: pause_node,
    Fault.DRIVER: kill_driver,
}
PRIVILEGED_FAULTS = frozenset({Fault.DISCONNECT, Fault.PARTITION, Fault.DELAY, Fault.LOSS, Fault.STALL, Fault.DISK})
"""Need a machine with a cable and a disk of its own, which only root can make."""


def inject(mesh: ChaosMesh, injection: Injection, client: Any) -> AbstractContextManager[str]:
    """Return the context of one strike."""
    return FAULTS[injection.fault](mesh, mesh.nodes[injection.node], injection.variant, client)

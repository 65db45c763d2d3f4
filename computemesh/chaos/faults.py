"""Fault implementations.

Each fault is a context manager that injects the fault, yields a description of it, and reverts it on exit. `variant` is
one of the strings in `computemesh.chaos.schedule.FAULT_SPECS`, such as ``"worker"`` or ``"20 ms"``.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress

import psutil
from distributed import Client

from computemesh.chaos.cluster import NODE_MEMORY, ChaosMesh
from computemesh.chaos.schedule import Fault, Injection
from computemesh.testing import DRIVER, command_line, run_cli, wait_for
from computemesh.testing.relay import LinkConditions

HOG_MEMORY = 1.5 * NODE_MEMORY
"""Bytes allocated by the memory hog, a process that exceeds the node's memory limit."""
HOG_MARKER = "mesh_chaos_hog"
"""Identifies memory hogs by their command line."""
HOG_KILL_TIMEOUT = 10.0
"""Seconds after the end of the fault within which the node must kill the memory hog."""
ORPHAN_TIMEOUT = 20.0
"""Seconds within which the descendants of a killed agent must exit."""


@contextmanager
def kill(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Kill the node's worker, its agent, or all its processes. A killed agent is restarted on exit."""
    running = mesh.tree(node)
    worker = [process for process in running if "computemesh.node_agent.worker" in command_line(process)]
    agent = [process for process in running if process.pid == mesh.processes[node].pid]
    targets = {"worker": worker, "agent": agent, "machine": running}[variant]
    for process in targets:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    description = f"all {len(running)} processes" if variant == "machine" else f"the {variant}"
    try:
        yield f"sent SIGKILL to {description}"
    finally:
        if variant != "worker":
            mesh.processes[node].wait()
            wait_for(lambda: not mesh.tree(node), f"the orphaned processes of {node} to exit", ORPHAN_TIMEOUT)
            mesh.start_node(node)


@contextmanager
def suspend(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Simulate system sleep with SIGSTOP. The kernel still acknowledges TCP packets."""
    stopped = mesh.tree(node)
    for process in stopped:
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGSTOP)
    try:
        yield f"sent SIGSTOP to all {len(stopped)} processes"
    finally:
        for process in stopped:
            if process.is_running():
                with suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGCONT)


@contextmanager
def disconnect(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Take the node's network link down."""
    host = mesh.hosts[node]
    host.unplug()
    try:
        yield "network link down"
    finally:
        host.plug_in()


@contextmanager
def degrade_link(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Delay, drop or block the node's packets."""
    description, conditions = _link_conditions(mesh, node, variant)
    with mesh.hosts[node].degraded_link(conditions):
        yield description


def _link_conditions(mesh: ChaosMesh, node: str, variant: str) -> tuple[str, LinkConditions]:
    amount, _, unit = variant.partition(" ")
    match unit:
        case "ms":
            return f"{variant} latency in each direction", LinkConditions(delay=float(amount) / 1000)
        case "%":
            return f"{variant} packet loss", LinkConditions(loss=float(amount) / 100)
        case "s":
            return f"repeated link stalls of {variant}", LinkConditions(stall=float(amount))
    if variant == "peer":
        peer = mesh.nodes[(mesh.nodes.index(node) + 1) % len(mesh.nodes)]
        return f"partitioned from {peer}", LinkConditions(blocked_host=mesh.hosts[peer].address)
    port = mesh.port if variant == "driver" else mesh.scheduler_port
    return f"partitioned from the {variant}", LinkConditions(blocked_port=port)


@contextmanager
def fill_disk(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Use up all free space on the node's disk."""
    filler = mesh.get_home(node) / "filler"
    size = 0
    with filler.open("wb", buffering=0) as file, suppress(OSError):
        while True:
            size += file.write(bytes(1 << 16))
    try:
        yield f"filled the disk with {size / 1e6:.0f} MB"
    finally:
        filler.unlink()


@contextmanager
def exhaust_memory(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Start a process in the sandbox that exceeds the memory limit, and check that the node kills it."""
    (worker,) = mesh.wait_for_workers(node)
    client.run(start_hog, HOG_MEMORY, workers=[worker])
    try:
        yield f"allocating {HOG_MEMORY / 1e9:.1f} GB with a limit of {NODE_MEMORY / 1e9:g} GB"
        wait_for(lambda: not _exceeds_limit(mesh, node), f"{node} to enforce its memory limit", HOG_KILL_TIMEOUT)
    finally:
        for process in _hogs(mesh, node):
            with suppress(psutil.NoSuchProcess):
                process.kill()


def start_hog(size: float) -> None:
    """Start a process that holds `size` bytes of memory. Runs on a worker."""
    code = f"import time; {HOG_MARKER} = [b'x' * 10**7 for _ in range({int(size / 10**7)})]; time.sleep(100)"
    subprocess.Popen([sys.executable, "-c", code], start_new_session=True)


def _exceeds_limit(mesh: ChaosMesh, node: str) -> bool:
    """Return whether a hog is over the limit. On a busy machine, it may still be allocating."""
    with suppress(psutil.NoSuchProcess):
        return any(process.memory_info().rss > NODE_MEMORY for process in _hogs(mesh, node))
    return False


def _hogs(mesh: ChaosMesh, node: str) -> list[psutil.Process]:
    return [process for process in mesh.tree(node) if HOG_MARKER in command_line(process)]


@contextmanager
def shift_clock(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Shift the node's wall clock."""
    amount, _, unit = variant.partition(" ")
    mesh.clocks[node].set(float(amount) * {"h": 3600, "days": 86400}[unit])
    try:
        yield f"wall clock shifted by {variant}"
    finally:
        mesh.clocks[node].set(0.0)


@contextmanager
def pause_node(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Simulate the owner reclaiming the node."""
    run_cli("pause", "--home", str(mesh.get_home(node))).check_returncode()
    try:
        yield "paused by the owner"
    finally:
        run_cli("resume", "--home", str(mesh.get_home(node))).check_returncode()


@contextmanager
def kill_driver(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Kill the driver. On exit, a new driver reconnects to the running scheduler."""
    with mesh.driver_lock:
        mesh.stop(DRIVER, signal.SIGKILL)
        try:
            yield "sent SIGKILL to the driver"
        finally:
            mesh.start_driver()


FAULTS: dict[Fault, Callable[[ChaosMesh, str, str, Client], AbstractContextManager[str]]] = {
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
"""Faults that need a network namespace or a tmpfs per node, and therefore root."""


def inject(mesh: ChaosMesh, injection: Injection, client: Client) -> AbstractContextManager[str]:
    """Return the context manager that applies `injection`."""
    return FAULTS[injection.fault](mesh, mesh.nodes[injection.node], injection.variant, client)

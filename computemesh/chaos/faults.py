"""Fault implementations.

Each fault is a context manager that injects the fault, yields a description of it, and reverts it on exit. `variant` is
one of the strings in `computemesh.chaos.schedule.FAULT_SPECS`, such as ``"worker"`` or ``"20 ms"``.
"""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial

import psutil
from distributed import Client

from computemesh.chaos.cluster import DATABASE, ETCD, NODE_MEMORY, ChaosMesh
from computemesh.chaos.schedule import Fault, Injection
from computemesh.testing import command_line, run_cli, wait_for
from computemesh.testing.relay import LinkConditions

HOG_MEMORY = 1.5 * NODE_MEMORY
"""Bytes allocated by the memory hog, a process that exceeds the node's memory limit."""
HOG_MARKER = "mesh_chaos_hog"
"""Identifies memory hogs by their command line."""
HOG_KILL_TIMEOUT = 10.0
"""Seconds after the end of the fault within which the node must kill the memory hog."""
ORPHAN_TIMEOUT = 20.0
"""Seconds within which the descendants of a killed agent must exit."""
MOVE_TIMEOUT = 60.0
"""Seconds within which a scheduler must leave an offline driver, or a leader must agree to step down."""


@contextmanager
def kill(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Kill the node's worker, its agent, or all its processes. A killed agent is restarted on exit."""
    running = mesh.tree(node)
    worker = [process for process in running if "computemesh.node_agent.worker" in command_line(process)]
    agent = [process for process in running if process.pid == mesh.processes[node].pid]
    targets = {"worker": worker, "agent": agent, "machine": running}[variant]
    _send_signal(targets, signal.SIGKILL)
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
    with _stopped(stopped):
        yield f"sent SIGSTOP to all {len(stopped)} processes"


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
    # Another fault may restart the scheduler during the call. A second hog does not change the outcome.
    wait_for(lambda: client.run(start_hog, HOG_MEMORY, workers=mesh.wait_for_workers(node)), "the hog to start")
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
def fail_leader(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Apply a fault to the leader, or to the only driver."""
    with _fail_driver(mesh, mesh.locate_leader(), variant) as description:
        yield description


@contextmanager
def fail_host(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Apply a fault to the driver that runs a user's scheduler."""
    driver, user = _select_scheduler(mesh, node)
    with _fail_driver(mesh, driver, variant) as description:
        yield f"{description}, which runs the scheduler of {user}"


@contextmanager
def force_failover(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Like `fail_host`, but keep the fault until the scheduler is assigned to another driver."""
    driver, user = _select_scheduler(mesh, node)

    def has_moved() -> bool:
        return all(cluster.driver != mesh.get_address(driver) for cluster in mesh.api.clusters())

    with _fail_driver(mesh, driver, variant) as description:
        yield f"{description}, which runs the scheduler of {user}"
        wait_for(has_moved, f"the scheduler of {user} to leave {driver}", MOVE_TIMEOUT)


def _select_scheduler(mesh: ChaosMesh, node: str) -> tuple[str, str]:
    """Return a driver and the user of a scheduler on it. The seed determines `node`, and therefore the user."""
    users = list(mesh.users)
    return mesh.locate_scheduler(users[mesh.nodes.index(node) % len(users)])


@contextmanager
def _fail_driver(mesh: ChaosMesh, driver: str, variant: str) -> Iterator[str]:
    """Kill, stop or isolate a driver. Any other variant lists the hosts from which the driver is partitioned."""
    with mesh.locks[driver], ExitStack() as revert:
        match variant:
            case "process":
                mesh.stop(driver, signal.SIGKILL)
                revert.callback(mesh.launch_driver, driver)
                yield f"sent SIGKILL to the main process of {driver}"
            case "machine":
                revert.callback(mesh.launch_driver, driver)
                if driver in mesh.hosts:  # A machine without power does not close its connections.
                    mesh.hosts[driver].unplug()
                    revert.callback(mesh.hosts[driver].plug_in)
                # A process can start a child before it is killed.
                while mesh.tree(driver):
                    mesh.kill(driver)
                yield f"sent SIGKILL to all processes of {driver}"
            case "stop":
                revert.enter_context(_stopped(mesh.tree(driver)))
                yield f"sent SIGSTOP to all processes of {driver}"
            case _:
                groups = {"isolate": list(mesh.hosts), "drivers": list(mesh.drivers), "nodes": mesh.nodes}
                names = [name for word in variant.split() for name in groups.get(word, [word])]
                names = [name for name in names if name != driver and name in mesh.hosts]
                revert.enter_context(mesh.hosts[driver].partitioned(mesh.hosts[name] for name in names))
                yield f"partitioned {'all hosts' if variant == 'isolate' else ', '.join(names)} from {driver}"


@contextmanager
def fail_scheduler(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Kill or stop a user's scheduler."""
    _, user = _select_scheduler(mesh, node)

    def find() -> list[psutil.Process]:
        with suppress(psutil.NoSuchProcess):
            outermost = mesh.scheduler_process(user)
            return [outermost, *outermost.children(recursive=True)]
        return []

    processes: list[psutil.Process] = wait_for(find, f"the scheduler of {user}")
    if variant == "kill":
        _send_signal(processes, signal.SIGKILL)
        yield f"sent SIGKILL to the scheduler of {user}"
    else:
        with _stopped(processes):
            yield f"sent SIGSTOP to the scheduler of {user}"


@contextmanager
def fail_server(name: str, mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Kill, stop or isolate PostgreSQL or etcd."""
    server = mesh.servers[name]
    with mesh.locks[name], ExitStack() as revert:
        if variant == "kill":
            server.kill()
            revert.callback(server.start)
            yield "sent SIGKILL to the server"
        elif variant == "stop":
            server.suspend()
            revert.callback(server.resume)
            yield "sent SIGSTOP to the server"
        else:
            revert.enter_context(mesh.hosts[name].partitioned(mesh.hosts[driver] for driver in mesh.drivers))
            yield "partitioned the server from all drivers"


@contextmanager
def step_down(mesh: ChaosMesh, node: str, variant: str, client: Client) -> Iterator[str]:
    """Make the leader step down. A new leader refuses this until it knows of a follower."""
    response: dict[str, str] = wait_for(lambda: mesh.api.post("/v1/step-down"), "a step-down", MOVE_TIMEOUT)
    yield f"the leader {response['previous']} stepped down"


@contextmanager
def _stopped(processes: Sequence[psutil.Process]) -> Iterator[None]:
    _send_signal(processes, signal.SIGSTOP)
    try:
        yield
    finally:
        _send_signal(processes, signal.SIGCONT)


def _send_signal(processes: Sequence[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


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
    Fault.DRIVER: fail_leader,
    Fault.SCHEDULER: fail_scheduler,
    Fault.LEADER: fail_leader,
    Fault.SPLIT: fail_leader,
    Fault.HOST: fail_host,
    Fault.FAILOVER: force_failover,
    Fault.DATABASE: partial(fail_server, DATABASE),
    Fault.ETCD: partial(fail_server, ETCD),
    Fault.STEP_DOWN: step_down,
}
PRIVILEGED_FAULTS = frozenset({Fault.DISCONNECT, Fault.PARTITION, Fault.DELAY, Fault.LOSS, Fault.STALL, Fault.DISK})
"""Faults that need a network namespace or a tmpfs per node, and therefore root."""


def inject(mesh: ChaosMesh, injection: Injection, client: Client) -> AbstractContextManager[str]:
    """Return the context manager that applies `injection`."""
    return FAULTS[injection.fault](mesh, mesh.nodes[injection.node], injection.variant, client)

"""Clusters of several users: connection time, fair share, the memory of an idle cluster, and the allocator's speed.

The mesh consists of real processes on this machine. Tasks sleep, so that the slots do not compete for cores.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Sequence

import psutil
from distributed import Client, Future, LocalCluster

import computemesh
from benchmarks._mesh import time_call
from benchmarks._simulated_allocator import time_rounds
from benchmarks.result import Direction, Result, median, min_max
from computemesh.security.credentials import Identity
from computemesh.testing import wait_for
from computemesh.testing.harness import MeshHarness

NODES = ("desk", "rack")
SLOTS_PER_NODE = 2
SLOTS = len(NODES) * SLOTS_PER_NODE
TASK_SECONDS = 1.0
SETTLING_SECONDS = 3 * TASK_SECONDS
WEIGHTS = {"ann": 3, "bob": 1}

Interval = tuple[float, float]


def _create_task() -> Callable[[object], Interval]:
    # A nested function is serialized by value, so workers do not need this package.
    def sleep(_: object, seconds: float = TASK_SECONDS) -> Interval:
        start = time.time()
        time.sleep(seconds)
        return start, time.time()

    return sleep


def _summarize(
    name: str, values: Sequence[float], unit: str, goal: float, baseline: str, direction: Direction = Direction.AT_MOST
) -> Result:
    return Result(name, median(values), unit, min_max(values), goal, direction, baseline)


def _time_local_cluster() -> float:
    start = time.perf_counter()
    cluster = LocalCluster(n_workers=len(NODES), threads_per_worker=SLOTS_PER_NODE, dashboard_address=None)
    with cluster, Client(cluster) as client:
        client.submit(pow, 2, 10).result()
        return time.perf_counter() - start


def _time_connection(identity: Identity) -> float:
    start = time.perf_counter()
    with computemesh.MeshCluster(identity=identity) as cluster:
        cluster.get_client().submit(pow, 2, 10, pure=False).result()
        return time.perf_counter() - start


def _stop_clusters(mesh: MeshHarness) -> None:
    for cluster in mesh.api.clusters():
        mesh.api.stop_cluster(cluster.id)
    wait_for(lambda: not any(node["allocations"] for node in mesh.api.nodes()), "all workers to stop")


def _measure_connections(mesh: MeshHarness, identity: Identity, rounds: int) -> list[Result]:
    _time_connection(identity)  # fills the caches of the environment
    local, new, running = [], [], []
    for _ in range(rounds):
        _stop_clusters(mesh)
        local.append(_time_local_cluster())
        new.append(_time_connection(identity))
        mesh.wait_for_workers(*NODES, user=identity.name)
        running.append(_time_connection(identity))
    ratios = [seconds / baseline for seconds, baseline in zip(new, local, strict=True)]
    baseline = f"a LocalCluster of the same size: {median(local):.2f} s, against {median(new):.2f} s"
    return [
        _summarize("new cluster to first result", ratios, "x", 1.5, baseline),
        _summarize("reconnection to first result", running, "s", 0.5, f"a new cluster: {median(new):.2f} s"),
    ]


def _measure_idle_memory(mesh: MeshHarness, user: str) -> Result:
    scheduler = mesh.scheduler_process(user)
    processes: list[psutil.Process] = [scheduler, *scheduler.children(recursive=True)]
    resident = sum(process.memory_info().rss for process in processes) / 1e6
    private = sum(process.memory_full_info().uss for process in processes) / 1e6
    baseline = f"the part that no other process shares: {private:.0f} MB"
    return _summarize("resident memory of an idle cluster on the driver", [resident], "MB", 100, baseline)


@contextlib.contextmanager
def _long_queue(client: Client, seconds: float) -> Iterator[list[Future[Interval]]]:
    """Submit more tasks than the whole mesh can run in `seconds`, and cancel the rest at the end."""
    count = round(SLOTS * (seconds + 2 * SETTLING_SECONDS) / TASK_SECONDS)
    futures = client.map(_create_task(), range(count), pure=False)
    try:
        yield futures
    finally:
        client.cancel(futures)


def _measure_slots(clients: Sequence[Client], seconds: float, rounds: int) -> list[list[float]]:
    """Give each client a long queue. Return each client's mean number of running tasks in consecutive periods."""
    with contextlib.ExitStack() as stack:
        queues = [stack.enter_context(_long_queue(client, seconds * rounds)) for client in clients]
        start = time.time() + SETTLING_SECONDS
        time.sleep(SETTLING_SECONDS + seconds * rounds + 2 * TASK_SECONDS)
        intervals = [[future.result() for future in queue if future.done()] for queue in queues]
    time.sleep(SETTLING_SECONDS)
    return [
        [sum(max(0.0, min(end, low + seconds) - max(begin, low)) for begin, end in own) / seconds for own in intervals]
        for low in (start + number * seconds for number in range(rounds))
    ]


def _measure_first_result(first: Client, second: Client, rounds: int) -> Result:
    def run_task() -> float:
        return time_call(lambda: second.submit(pow, 2, 10, pure=False).result())

    idle, waits = run_task(), []
    with _long_queue(first, 60 + rounds * SETTLING_SECONDS):
        for number in range(rounds):
            # Each round arrives at another phase of the first user's tasks.
            time.sleep(SETTLING_SECONDS + TASK_SECONDS * (number + 0.5) / rounds)
            waits.append(run_task())
    time.sleep(SETTLING_SECONDS)
    return _summarize("second user's first result behind a long queue", waits, "s", 3, f"an idle mesh: {idle:.2f} s")


def _measure_sharing(mesh: MeshHarness, clients: dict[str, Client], seconds: float, rounds: int) -> list[Result]:
    first, second = clients.values()
    alone = [100 * slots / SLOTS for (slots,) in _measure_slots([first], seconds, rounds)]
    first_result = _measure_first_result(first, second, rounds)
    for user, weight in WEIGHTS.items():
        mesh.api.post(f"/v1/quotas/{user}", {"weight": weight})
    periods = _measure_slots([first, second], seconds, rounds)
    expected = [weight / sum(WEIGHTS.values()) for weight in WEIGHTS.values()]
    errors = [
        100 * max(abs(own / sum(slots) / share - 1) for own, share in zip(slots, expected, strict=True))
        for slots in periods
    ]
    measured = ":".join(f"{median(slots):.2f}" for slots in zip(*periods, strict=True))
    weights = ":".join(map(str, WEIGHTS.values()))
    return [
        _summarize("slots used by one user alone", alone, "%", 95, f"all {SLOTS} slots", Direction.AT_LEAST),
        first_result,
        _summarize("largest error of a share", errors, "%", 10, f"weights {weights}, running tasks {measured}"),
    ]


def _measure_allocator(quick: bool) -> Result:
    nodes, users = (1000, 20) if quick else (10_000, 200)
    rounds = [time_rounds(nodes, users, seed) for seed in range(1 if quick else 3)]
    slowest = [max(seconds.values()) for seconds in rounds]
    detail: dict[str, object] = {name: f"{median([seconds[name] for seconds in rounds]):.2f} s" for name in rounds[0]}
    name = f"slowest allocator round for {nodes} nodes and {users} users (simulated)"
    return Result(name, median(slowest), "s", min_max(slowest), 1, Direction.AT_MOST, "the rounds below", detail)


def run(quick: bool) -> list[Result]:
    """Measure the allocator alone, then two ordinary users on one mesh."""
    rounds, seconds = (1, 3.0) if quick else (5, 10.0)
    allocator = _measure_allocator(quick)
    # A node shares at most as many slots as it has cores.
    if (os.cpu_count() or 1) < SLOTS_PER_NODE:
        raise RuntimeError(f"This benchmark needs {SLOTS_PER_NODE} cores.")
    with MeshHarness() as mesh:
        mesh.node_options = ("--dedicated", "--threads", str(SLOTS_PER_NODE), "--memory", "2GB")
        mesh.start_driver()
        mesh.start_nodes(*NODES)
        identities = {user: mesh.login(user) for user in WEIGHTS}
        results = _measure_connections(mesh, identities["ann"], rounds)
        results.append(_measure_idle_memory(mesh, "ann"))
        with contextlib.ExitStack() as stack:
            clients = {
                user: stack.enter_context(mesh.dask_client(identity, set_as_default=False))
                for user, identity in identities.items()
            }
            results += _measure_sharing(mesh, clients, seconds, rounds)
    return [*results, allocator]

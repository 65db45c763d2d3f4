"""The time to replace a leader and a scheduler on a real mesh, and the cost of failover when nothing fails.

The method is in docs/benchmarks.md.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import random
import signal
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest import mock

import dask
import msgspec
import psutil
from distributed import Client, Future
from distributed.utils import silence_logging_cmgr

from benchmarks._mesh import time_call
from benchmarks._workloads import has_no_tasks, reduce_array, run_no_ops
from benchmarks.result import Direction, Result, median, min_max
from computemesh.driver.clusters.supervisor import STABLE_UPTIME
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, TaskSpec
from computemesh.net.api_client import DriverClient
from computemesh.net.failover import ClientFailover
from computemesh.net.job_client import JobClient
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.processes import ProcessGroup
from computemesh.testing.services import EtcdServer, PostgresServer

NODES = ("desk", "rack")
LEADER_GOAL, SCHEDULER_GOAL = 5.0, 6.0  # seconds
COST_GOAL = 5.0  # percent
CHAINS, TASK_TIME = 200, 0.015  # seconds
IDLE_TIME = 4.0  # seconds
TIMEOUT = 180.0  # seconds


class Mesh:
    """A running mesh and its ordinary user."""

    def __init__(self, harness: MeshHarness) -> None:
        self.harness, self.user = harness, harness.login("alice")
        self.jobs = JobClient(DriverClient(self.user))

    def connect(self, recording: bool = True) -> Client:
        """Return a client. Without `recording`, it sends its graphs as stock Dask does, and cannot fail over."""
        with contextlib.nullcontext() if recording else mock.patch.object(ClientFailover, "start"):
            client = self.harness.dask_client(self.user, set_as_default=False)
        if isinstance(client.scheduler_comm, ClientFailover) != recording:
            raise AssertionError("The benchmark does not control the client's recording.")
        return client

    def submit_job(self, tasks: int) -> str:
        """Submit shell commands that do nothing, and return the job's ID."""
        specs = [TaskSpec(msgspec.Raw(b"{}"))] * tasks
        return self.jobs.submit(JobRequest(JobSpec(ExecutorKind.SHELL, "true"), specs)).id

    def run_job(self, tasks: int) -> None:
        job = self.submit_job(tasks)
        wait_for(lambda: self.jobs.get(job, wait=5).counts.succeeded == tasks, "the job to succeed", TIMEOUT)

    def find_scheduler_host(self) -> str:
        (cluster,) = self.harness.api.clusters()
        return next(name for name in self.harness.drivers if self.harness.get_address(name) == cluster.driver)

    def keep_scheduler_on_follower(self) -> None:
        if (host := self.find_scheduler_host()) == self.harness.find_leader():
            self.harness.api.post("/v1/step-down")
            wait_for(lambda: self.harness.find_leader() != host, "another leader")
            self.harness.wait_for_workers(*NODES)

    def restart_driver(self, name: str) -> None:
        """Start a killed driver, and wait until the mesh is complete again."""
        offset = len(self.harness.log(name))
        self.harness.launch_driver(name)
        # The leader still lists the killed process as a follower.
        wait_for(lambda: "This driver is a follower" in self.harness.log(name)[offset:], f"driver {name} to follow")
        self.harness.wait_for_drivers(*self.harness.drivers)
        self.harness.wait_for_nodes(*NODES)


@contextlib.contextmanager
def start_mesh(election: str = "") -> Iterator[Mesh]:
    """Start one driver on SQLite, or three on PostgreSQL if `election` is ``"PostgreSQL"`` or ``"etcd"``."""
    with contextlib.ExitStack() as stack:
        options = []
        if election:
            options += ["--state", stack.enter_context(PostgresServer(settings=["fsync = on"])).url]
        if election == "etcd":
            options += ["--election", stack.enter_context(EtcdServer()).url]
        harness = stack.enter_context(MeshHarness())
        harness.node_options = ("--dedicated", "--threads", "1", "--memory", "2GB")
        harness.start_driver(*options, *(("--storage", str(harness.directory / "storage")) if election else ()))
        if election:
            harness.add_drivers("second", "third")
        harness.start_nodes(*NODES)
        yield Mesh(harness)


def describe_times(seconds: Sequence[float]) -> str:
    return f"median {median(seconds):.1f} s, worst {max(seconds):.1f} s, {len(seconds)} rounds"


# The leader


def measure_leader(mesh: Mesh, election: str, rounds: int) -> Result:
    harness, seconds, acknowledged = mesh.harness, [], {mesh.submit_job(1)}
    for number in range(rounds):
        leader = harness.find_leader()
        harness.tree(leader)
        time.sleep(random.random())  # The leader renews its lease several times per second.
        start = time.perf_counter()
        harness.processes[leader].kill()
        harness.kill(leader)
        acknowledged.add(mesh.submit_job(1))
        seconds.append(time.perf_counter() - start)
        if number < rounds - 1:
            mesh.restart_driver(leader)
    if not acknowledged <= {job.id for job in mesh.jobs.list_jobs()}:
        raise AssertionError("An acknowledged job was lost.")
    name, detail = f"leader killed to first committed write, election in {election}, worst", describe_times(seconds)
    return Result(name, max(seconds), "s", min_max(seconds), LEADER_GOAL, Direction.AT_MOST, "nothing", {"all": detail})


# The scheduler


@dataclass(frozen=True, slots=True)
class Recovery:
    """The outcome of one failure in the middle of a graph."""

    seconds: float
    """From the failure until the client saw a task as finished that had ended after the failure."""
    finished: int
    """The tasks that had finished before the failure."""
    repeated: int
    """The executions that finished a task for a second time."""


class Graph:
    """Chains of two tasks, and the sum of their results. Each task appends a line to a file when it has run."""

    def __init__(self, directory: Path) -> None:
        self._log = log = directory / f"executions-{time.time_ns()}"
        log.touch()
        log.chmod(0o666)  # Tasks may run under another user ID.
        self._seen: list[tuple[float, str]] = []
        duration = TASK_TIME

        def increment(name: str, value: int) -> int:  # A nested function is serialized by value.
            time.sleep(duration)
            with log.open("a") as file:
                file.write(f"{name} {time.time()}\n")
            return value + 1

        task = dask.delayed(increment)
        self._outputs = {f"second-{i}": task(f"second-{i}", task(f"first-{i}", i)) for i in range(CHAINS)}

    def submit(self, client: Client) -> None:
        outputs = list(self._outputs.values())
        *self._futures, self._total = client.compute([*outputs, dask.delayed(sum)(outputs)])
        for name, future in zip(self._outputs, self._futures, strict=True):
            future.add_done_callback(partial(self._record, name))

    def _record(self, name: str, future: Future[int]) -> None:
        if future.status == "finished":
            self._seen.append((time.time(), name))

    def wait_for_middle(self) -> None:
        count = random.uniform(0.3, 0.6) * CHAINS
        wait_for(lambda: len(self._seen) >= count, "the middle of the graph", TIMEOUT)

    def finish(self, failed_at: float, signaled_at: float) -> Recovery:
        """Wait for the graph and check its result. The arguments are the times before and after the signals."""
        if self._total.result(TIMEOUT) != sum(range(2, CHAINS + 2)):
            raise AssertionError("The graph has a wrong result.")
        del self._futures, self._total
        executions = [(name, float(end)) for name, end in map(str.split, self._log.read_text().splitlines())]
        last_end = dict(executions)
        # A message that was already on its way to the client does not show a recovery.
        seen = min(at for at, name in self._seen if at >= last_end[name] > signaled_at)
        finished = sum(end <= signaled_at for _, end in executions)
        return Recovery(seen - failed_at, finished, len(executions) - len(last_end))


def interrupt_graph(client: Client, directory: Path, processes: Sequence[psutil.Process], number: int) -> Recovery:
    """Send a signal to a scheduler's processes in the middle of a graph, and wait for the graph."""
    graph = Graph(directory)
    graph.submit(client)
    graph.wait_for_middle()
    failed_at = time.time()
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)
    return graph.finish(failed_at, time.time())


def kill_scheduler(mesh: Mesh, client: Client) -> Recovery:
    scheduler = mesh.harness.scheduler_process()
    # The driver delays the restart of a scheduler that crashes repeatedly.
    time.sleep(max(0.0, scheduler.create_time() + STABLE_UPTIME - time.time()))
    return interrupt_graph(client, mesh.harness.shared, [*scheduler.children(True), scheduler], signal.SIGKILL)


def kill_stock_scheduler() -> Recovery:
    """Restart the scheduler and the workers at once after the failure, and submit the graph again."""
    # Dask logs a traceback when a client is closed while it reconnects.
    with ProcessGroup() as group, silence_logging_cmgr(logging.CRITICAL):
        port, graph = str(group.reserve_port()), Graph(group.directory)
        address = f"tcp://127.0.0.1:{port}"

        def start() -> None:
            options = ("--host", "127.0.0.1", "--no-dashboard")
            group.start("scheduler", "distributed.cli.dask_scheduler", *options, "--port", port)
            for name in NODES:
                group.start(name, "distributed.cli.dask_worker", address, *options, "--nthreads", "1", "--no-nanny")

        def kill() -> None:
            for process in group.processes.values():
                process.kill()
                process.wait()

        def connect() -> Client:
            wait_for(lambda: is_listening(int(port)), "the scheduler")  # Dask's client would back off for seconds.
            return Client(address, set_as_default=False)

        start()
        with connect() as client:
            client.wait_for_workers(len(NODES))
            graph.submit(client)
            graph.wait_for_middle()
            failed_at = time.time()
            kill()
            signaled_at = time.time()
            start()
        with connect() as client:
            graph.submit(client)
            recovery = graph.finish(failed_at, signaled_at)
        kill()  # Workers would wait for their scheduler before they exit.
    return recovery


def is_listening(port: int) -> bool:
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


def lose_machine(mesh: Mesh, client: Client) -> str:
    """Stop all processes of the scheduler's driver. Like a lost machine, they do not close their connections."""
    harness, host = mesh.harness, mesh.find_scheduler_host()
    role = "leader" if host == harness.find_leader() else "follower"
    processes = list({*harness.tree(host), harness.scheduler_process()})
    try:
        recovery = interrupt_graph(client, harness.shared, processes, signal.SIGSTOP)
    finally:
        harness.kill(host)
    mesh.restart_driver(host)
    return f"{recovery.seconds:.1f} s and {recovery.repeated} repeated tasks on a {role}"


def summarize_scheduler(mesh: Sequence[Recovery], stock: Sequence[Recovery], machines: Sequence[str]) -> list[Result]:
    def describe_repeats(rounds: Sequence[Recovery]) -> str:
        return ", ".join(f"{recovery.repeated} of {recovery.finished}" for recovery in rounds)

    seconds, repeated = [recovery.seconds for recovery in mesh], [recovery.repeated for recovery in mesh]
    baseline = "stock Dask, restarted and resubmitted by a script"
    return [
        Result(
            name="scheduler killed to next finished task, worst",
            value=max(seconds),
            unit="s",
            spread=min_max(seconds),
            goal=SCHEDULER_GOAL,
            direction=Direction.AT_MOST,
            compared_with=f"{baseline}: {describe_times([recovery.seconds for recovery in stock])}",
            detail={"all": describe_times(seconds), "loss of the scheduler's machine, no goal": "; ".join(machines)},
        ),
        Result(
            name="finished tasks that ran again, worst",
            value=max(repeated),
            unit="",
            spread=min_max(repeated),
            goal=0,
            direction=Direction.AT_MOST,
            compared_with=f"{baseline}: {describe_repeats(stock)}",
            detail={"all": describe_repeats(mesh)},
        ),
    ]


# Throughput


def interleave(arms: Sequence[Callable[[], float]], rounds: int) -> list[list[float]]:
    """Return the seconds that each arm reports in each round, after a warm-up. Rounds cycle through all orders."""
    for arm in arms:
        arm()
    seconds: list[list[float]] = [[] for _ in arms]
    for order in itertools.islice(itertools.cycle(itertools.permutations(range(len(arms)))), rounds):
        for index in order:
            seconds[index].append(arms[index]())
    return seconds


def find_median_interval(values: Sequence[float]) -> tuple[float, float]:
    """Return a confidence interval of at least 95% for the median, from the sign test. It needs six values."""
    count, ordered = len(values), [-math.inf, *sorted(values), math.inf]
    tails = itertools.accumulate(math.comb(count, below) / 2**count for below in range(count + 1))
    rank = sum(tail <= 0.025 for tail in tails)
    return ordered[rank], ordered[-1 - rank]


def summarize_cost(name: str, seconds: Sequence[float], baseline: str, baseline_seconds: Sequence[float]) -> Result:
    costs = [100 * (1 - without / with_) for with_, without in zip(seconds, baseline_seconds, strict=True)]
    low, high = find_median_interval(costs)
    noise = ", which includes the goal: this run is inconclusive" if low <= COST_GOAL < high else ""
    return Result(
        name=f"throughput cost of {name}, median",
        value=round(median(costs), 1),
        unit="%",
        spread=min_max([round(cost) for cost in costs]),
        goal=COST_GOAL,
        direction=Direction.AT_MOST,
        compared_with=f"{baseline}: {median(baseline_seconds):.2f} s against {median(seconds):.2f} s",
        detail={"95% confidence interval": f"{low:.0f} to {high:.0f} % from {len(costs)} rounds{noise}"},
    )


def time_workload(workload: Callable[[Client], object], client: Client) -> float:
    seconds = time_call(partial(workload, client))
    wait_for(partial(has_no_tasks, client), "the tasks to be released")  # This would slow down the next arm.
    return seconds


def compare_dask(
    clients: Sequence[Client], name: str, workload: Callable[[Client], object], rounds: int
) -> list[Result]:
    """`clients` are the one without recording, the one of the single driver, and the one of the three drivers."""
    plain, single, three = interleave([partial(time_workload, workload, client) for client in clients], rounds)
    return [
        summarize_cost(f"recording, {name}", single, "a client of the same cluster that records nothing", plain),
        summarize_cost(f"three drivers, {name}", three, "one driver on SQLite", single),
    ]


def compare_batch(meshes: Sequence[Mesh], tasks: int, rounds: int) -> str:
    times = interleave([partial(time_call, partial(mesh.run_job, tasks)) for mesh in meshes], rounds)
    single, three = (f"{tasks / median(s):.0f} ({tasks / max(s):.0f} to {tasks / min(s):.0f})" for s in times)
    return f"{three} with three drivers, {single} with one"


def measure_idle_load(meshes: Sequence[Mesh]) -> str:
    """Return the CPU use of each driver process. Interleaving hides it, because it slows down all arms alike."""
    single, three = (mesh.harness for mesh in meshes)
    leader = three.find_leader()
    drivers = [("single driver", single.processes["driver"])]
    drivers += [("leader" if name == leader else "follower", three.processes[name]) for name in three.drivers]
    processes = [(role, psutil.Process(process.pid)) for role, process in drivers]
    for _, process in processes:
        process.cpu_percent()
    time.sleep(IDLE_TIME)
    return ", ".join(f"{role} {process.cpu_percent():.0f} %" for role, process in processes)


def run(quick: bool) -> list[Result]:
    kills, slow_kills, rounds, batch_rounds = (1, 1, 1, 1) if quick else (5, 2, 18, 4)
    tasks, size, batch_tasks = (100, 800, 10) if quick else (400, 6000, 100)
    with start_mesh("PostgreSQL") as three:
        with start_mesh() as single:
            batch = compare_batch((single, three), batch_tasks, batch_rounds)
            with single.connect(recording=False) as plain, single.connect() as client, three.connect() as remote:
                three.keep_scheduler_on_follower()
                clients = plain, client, remote
                costs = compare_dask(clients, f"{tasks} no-op tasks", partial(run_no_ops, tasks=tasks), rounds)
                costs += compare_dask(clients, "array reduction", partial(reduce_array, size=size), rounds)
                costs[-1].detail["batch tasks per second, no goal"] = batch
                costs[-1].detail["idle CPU use of a core, no goal"] = measure_idle_load((single, three))
                plain.close()
                recoveries = [kill_scheduler(single, client) for _ in range(kills)]
        with three.connect() as client:
            machines = [lose_machine(three, client) for _ in range(slow_kills)]
        three.harness.api.stop_cluster(three.harness.api.clusters()[0].id)
        leaders = [measure_leader(three, "PostgreSQL", kills)]
    with start_mesh("etcd") as three:
        leaders.append(measure_leader(three, "etcd", kills))
    stock = [kill_stock_scheduler() for _ in range(slow_kills)]
    return [*leaders, *summarize_scheduler(recoveries, stock, machines), *costs]

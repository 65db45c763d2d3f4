"""The leader's cost for each connected agent, and the time that all agents need to follow a new leader.

Three drivers share a PostgreSQL database. Simulated agents enroll, connect over mutual TLS, and send heartbeats with
samples. Each holds the lease of one batch task on average, and one Dask cluster receives the state of all nodes. At
each size, the benchmark measures the leader and then kills it.
"""

from __future__ import annotations

import json
import sys
import time
from dataclasses import asdict, dataclass
from functools import partial
from itertools import pairwise
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec
import psutil

from benchmarks._simulated_driver import make_node_info
from benchmarks.result import Direction, Result
from computemesh.driver.allocation.service import get_grace_period
from computemesh.environments.capture import capture_environment, upload_wheels
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, TaskSpec
from computemesh.models.clusters import ClusterPhase, ClusterRequest
from computemesh.net.api_client import local_versions
from computemesh.net.connection import Connection
from computemesh.net.job_client import JobClient
from computemesh.security.certificates import MeshSSLContext, Role, create_csr, generate_key, key_pem
from computemesh.security.credentials import Identity, save_identity
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.services import PostgresServer

GOAL_SIZE = 1000
SIZES = (100, GOAL_SIZE, 2000, 4000)
AGENTS_PER_PROCESS = 1000
MEMORY_DIRECTORY = Path("/dev/shm")
STEADY_SECONDS, SETTLE_SECONDS = 10.0, 4.0
CONNECT_TIMEOUT = 60.0
"""Seconds after which a size counts as more than the machine sustains."""
LINEAR_TOLERANCE = 1.5
"""Growth is linear while the CPU time of an added agent is at most this multiple of that up to `GOAL_SIZE`."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """The results for one number of agents. CPU shares are in percent of one core."""

    agents: int
    cpu: float
    memory: float
    """The leader's resident memory in MB: the higher of the old and the new leader."""
    simulator_cpu: float
    reconnection: float
    """Seconds from the kill until the last agent has reconnected."""
    failover_cpu: float
    """CPU seconds that the new leader has used by then."""
    dead: int
    """Nodes that were declared dead, or that missed the new leader's grace period."""

    def __str__(self) -> str:
        return (
            f"leader {self.cpu:.1f} % of a core and {self.memory:.0f} MB; reconnected after {self.reconnection:.1f} s, "
            f"with {self.failover_cpu:.1f} CPU s on the new leader; {self.dead} dead; "
            f"simulators {self.simulator_cpu:.0f} % of a core"
        )


def read_cpu(*processes: psutil.Process) -> float:
    return sum(times.user + times.system for times in (process.cpu_times() for process in processes))


def list_events(mesh: MeshHarness, kind: str, since: float) -> list[dict[str, Any]]:
    return [event for event in mesh.api.get(f"/v1/audit?kind={kind}&count=10000") if event["time"] >= since]


def wait_for_agents(mesh: MeshHarness, count: int, since: float) -> dict[str, float]:
    """Return the time at which each agent connected after `since`. The result is incomplete after a timeout."""
    times: dict[str, float] = {}
    after, deadline = 0, time.monotonic() + CONNECT_TIMEOUT
    while len(times) < count and time.monotonic() < deadline:
        time.sleep(1)
        for event in wait_for(partial(_read_events, mesh, after), "a leader")[0]:
            after = event["sequence"]
            if event["kind"] == "node-alive" and event["time"] >= since:
                times.setdefault(event["node"], event["time"])
    return times


def _read_events(mesh: MeshHarness, after: int) -> tuple[list[dict[str, Any]]]:
    return (mesh.api.get(f"/v1/events?count=10000&after={after}"),)


def enroll_agents(mesh: MeshHarness, directory: Path, first: int, end: int) -> None:
    """Like `enroll`, but on one connection."""
    token = mesh.api.post("/v1/tokens", {"lifetime": 3600, "uses": end - first})["token"]
    address, authority = mesh.get_address(mesh.find_leader()), mesh.api.identity.authority.read_bytes()
    body = {"token": token, "roles": [], "versions": asdict(local_versions())}
    with Connection(address, MeshSSLContext.for_enrollment(authority), CONNECT_TIMEOUT) as connection:
        for name in (make_node_info(number).name for number in range(first, end)):
            key = generate_key()
            request = {**body, "name": name, "time": time.time(), "request": create_csr(key, name).decode()}
            connection.send("POST", "/v1/enroll", json.dumps(request).encode())
            certificate = connection.read_json()["certificate"].encode()
            save_identity(Identity(directory / name, Role.NODE, name, address), authority, certificate, key_pem(key))


def start_agents(mesh: MeshHarness, directory: Path, count: int) -> list[str]:
    """Start the agents, and return the names of their processes."""
    names = []
    for first in range(0, count, AGENTS_PER_PROCESS):
        names.append(f"agents-{first}")
        end = min(count, first + AGENTS_PER_PROCESS)
        mesh.start(names[-1], "benchmarks._simulated_agents", str(directory), str(first), str(end))
    return names


def start_work(mesh: MeshHarness, count: int) -> str:
    """Start a cluster and a batch job with `count` tasks. Return the job's ID when all its tasks are leased."""
    environment = capture_environment()
    upload_wheels(mesh.api, environment, lambda _: None)
    cluster = mesh.api.start_cluster(ClusterRequest(environment.spec)).id
    wait_for(lambda: mesh.api.cluster(cluster, wait=5).phase is ClusterPhase.RUNNING, "the scheduler")
    jobs = JobClient(mesh.api)
    job = jobs.submit(JobRequest(JobSpec(ExecutorKind.SHELL, "true"), [TaskSpec(msgspec.Raw(b"{}"))] * count)).id
    wait_for(lambda: jobs.get(job, wait=0.5).counts.running == count, "all leases", CONNECT_TIMEOUT)
    return job


def measure(mesh: MeshHarness, directory: Path, count: int, seconds: float) -> Measurement | None:
    """Return the results for `count` enrolled agents, or None if they do not all connect."""
    started = time.time()
    simulators = start_agents(mesh, directory, count)
    if len(wait_for_agents(mesh, count, started)) < count:
        return None
    job, name = start_work(mesh, count), mesh.find_leader()
    time.sleep(SETTLE_SECONDS)
    processes = {
        name: psutil.Process(process.pid) for name, process in mesh.processes.items() if process.poll() is None
    }
    leader, agents = processes[name], [processes[simulator] for simulator in simulators]
    steady, leader_cpu, agents_cpu = time.time(), read_cpu(leader), read_cpu(*agents)
    time.sleep(seconds)
    elapsed = time.time() - steady
    leader_cpu, agents_cpu = read_cpu(leader) - leader_cpu, read_cpu(*agents) - agents_cpu
    memory, before = leader.memory_info().rss, {driver: read_cpu(processes[driver]) for driver in mesh.drivers}

    killed = time.time()
    leader.kill()
    times = wait_for_agents(mesh, count, killed)
    successor = mesh.find_leader()
    failover_cpu = read_cpu(processes[successor]) - before[successor]
    reconnection = max(times.values()) - killed if len(times) == count else inf
    time.sleep(seconds)  # A node whose heartbeats stop is declared dead after this time.
    grace_end = list_events(mesh, "driver-started", killed)[0]["time"] + get_grace_period(count)
    punctual = {node for node, connected in times.items() if connected <= grace_end}
    alive = punctual - {event["node"] for event in list_events(mesh, "node-dead", steady)}
    memory = max(memory, processes[successor].memory_info().rss)

    JobClient(mesh.api).cancel(job)
    for simulator in simulators:
        mesh.check_running(simulator)
        mesh.kill(simulator)
    mesh.processes[name].wait()
    mesh.launch_driver(name)
    mesh.wait_for_drivers(name)
    shares = 100 * leader_cpu / elapsed, memory / 1e6, 100 * agents_cpu / elapsed
    return Measurement(count, *shares, reconnection, failover_cpu, count - len(alive))


def describe_growth(results: list[Measurement]) -> str:
    """Return up to which size the leader's CPU time grows linearly."""
    steps = list(pairwise(results))
    costs = [(large.cpu - small.cpu) / (large.agents - small.agents) for small, large in steps]
    text = ", ".join(f"{1000 * cost:.1f} % up to {step[1].agents}" for cost, step in zip(costs, steps, strict=True))
    for cost, (small, large) in zip(costs, steps, strict=True):
        if large.dead or cost > LINEAR_TOLERANCE * costs[0]:
            reason = "nodes are declared dead" if large.dead else "each added agent costs more"
            return f"linear up to {small.agents} agents, then {reason} (CPU per 1,000 added agents: {text})"
    return f"linear up to {results[-1].agents} agents, the largest measured size (CPU per 1,000 added agents: {text})"


def run(quick: bool) -> list[Result]:
    sizes, goal_size = ((10, 30), 30) if quick else (SIZES, GOAL_SIZE)
    results: list[Measurement] = []
    detail: dict[str, object] = {}
    environment = {"DASK_COMPUTEMESH__DRIVER__ENROLLMENTS_PER_MINUTE": "1000000"}
    with (
        # Real agents have their own disks, so their writes must not delay the database.
        TemporaryDirectory(dir=MEMORY_DIRECTORY if MEMORY_DIRECTORY.is_dir() else None) as directory,
        PostgresServer(settings=["fsync = on"]) as database,
        MeshHarness(environment=environment) as mesh,
    ):
        mesh.start_driver("--state", database.url, "--storage", (mesh.directory / "files").as_uri())
        mesh.add_drivers("second", "third")
        for enrolled, count in zip((0, *sizes), sizes, strict=False):
            enroll_agents(mesh, Path(directory), enrolled, count)
            try:
                result = measure(mesh, Path(directory), count, 2.0 if quick else STEADY_SECONDS)
            except TimeoutError:
                result = None
            detail[f"{count} agents"] = text = str(result or "more than this machine sustains")
            print(f"{count} agents: {text}", file=sys.stderr)
            results += [result] if result else []
            if result is None or (result.dead and count >= goal_size):
                break
    missing = Measurement(goal_size, inf, inf, inf, inf, inf, goal_size)
    goal = next((result for result in results if result.agents == goal_size), missing)
    if len(results) > 1:
        detail["growth"] = describe_growth(results)

    def report(name: str, value: float, unit: str, limit: float, **details: object) -> Result:
        name = f"{name} with {goal_size:,} agents"
        return Result(name, value, unit, (value, value), limit, Direction.AT_MOST, "no baseline", details)

    return [
        report("Leader CPU", goal.cpu, "% of a core", 25),
        report("Leader memory", goal.memory, "MB", 500),
        report("Reconnection after a failover", goal.reconnection, "s", 30),
        report("Nodes declared dead", goal.dead, "", 0, **detail),
    ]

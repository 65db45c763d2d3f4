"""Run workloads continuously while injecting scheduled faults, and collect the results."""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from distributed import Client

from computemesh.chaos import invariants, stored_state
from computemesh.chaos.api_workloads import ApiWorkloads
from computemesh.chaos.cluster import DASK_USER, ChaosMesh
from computemesh.chaos.faults import inject
from computemesh.chaos.schedule import NODE_FAULTS, Injection
from computemesh.chaos.workloads import Workload, count_starts
from computemesh.exceptions import ComputeMeshError, SchedulerRestartedError
from computemesh.testing import ProcessExitedError, WaitTimeoutError, wait_for
from computemesh.utils.errors import log_and_suppress

ROUND_TIMEOUT = 150.0
"""Seconds after which a workload round counts as stuck. A round takes about 10 s without faults."""
MAX_FAILED_ROUNDS = 5
"""Number of failures after which a workload stops."""
RECOVERY_TIMEOUT = 60.0
"""Seconds after the end of a fault within which the node, or the whole mesh, must accept tasks again."""
MIGRATION_INTERVAL, MIGRATION_TIMEOUT = 2.0, 60.0
"""Seconds between batches of migration requests, and the timeout of each request."""


@dataclass(frozen=True, slots=True)
class ChaosEvent:
    """An event that occurred `time` seconds after the start of the run."""

    time: float
    source: str
    """Name of a fault, a workload or a check, or ``mesh``."""
    node: str
    text: str
    violation: bool = False
    """Whether the event violates an invariant."""


@dataclass(slots=True)
class WorkloadStats:
    """Outcomes of the rounds of one workload. A round submits the workload once and checks its result."""

    passed: int = 0
    failed: int = 0
    stuck: int = 0
    tasks: int = 0
    """Number of distinct tasks that recorded a start."""
    retries: int = 0
    """Number of task starts beyond the first attempt."""


@dataclass(slots=True)
class ChaosReport:
    """Results of a chaos run."""

    workloads: dict[str, WorkloadStats]
    injected: int = 0
    survived: int = 0
    """Number of faults from which the mesh recovered in time."""
    migrations: int = 0
    lost_seconds: float = 0.0
    """Total run time of failed attempts, as reported by ``mesh failures``."""
    terms: int = 0
    """Number of terms in the shared database. This and the next three counts are 0 with one driver."""
    scheduler_moves: int = 0
    acknowledged: int = 0
    """Number of acknowledged writes, grants and batch jobs that were compared with the database."""
    unavailable: int = 0
    """Number of requests that failed during a fault because the mesh was unavailable."""
    violations: list[str] = field(default_factory=list)


class ChaosRunner:
    """Executes one chaos run. `on_event` is called from several threads, but never concurrently."""

    def __init__(
        self,
        mesh: ChaosMesh,
        injections: Iterable[Injection],
        workloads: Iterable[Workload],
        on_event: Callable[[ChaosEvent], None],
    ) -> None:
        self._mesh, self._injections, self._workloads = mesh, tuple(injections), tuple(workloads)
        self._on_event = on_event
        self.report = ChaosReport({workload.name: WorkloadStats() for workload in self._workloads})
        self._start = time.monotonic()
        self._stop = threading.Event()
        self._changed = threading.Condition()
        self._faulty_nodes: set[int] = set()
        self._unreverted = 0
        self._recovered_at = 0.0
        self._api_workloads = ApiWorkloads(mesh, self._has_fault_since, ROUND_TIMEOUT)

    def _has_fault_since(self, start: float) -> bool:
        with self._changed:
            return bool(self._faulty_nodes) or self._recovered_at > start

    def _emit(self, source: str, node: str, text: str, violation: bool = False) -> None:
        with self._changed:
            event = ChaosEvent(round(time.monotonic() - self._start, 1), source, node, text, violation)
            if violation:
                self.report.violations.append(f"{event.time:.1f} s, {source}{f' of {node}' if node else ''}: {text}")
            self._on_event(event)

    def run(self, seconds: float, min_healthy: int) -> ChaosReport:
        """Start the mesh and run for at least `seconds`, keeping `min_healthy` nodes free of faults.

        Raises
        ------
        ComputeMeshError
            If the mesh does not start.
        """
        mesh = self._mesh
        mesh.start_all()
        if mesh.database is not None:
            stored_state.record_writers(mesh.database)
            mesh.call_on(mesh.client_host, self._api_workloads.set_up)
        self._emit("mesh", "", f"{len(mesh.nodes)} nodes available")
        with mesh.dask_client(mesh.users[DASK_USER]) as client:
            self._start = time.monotonic()
            threads = [
                self._start_thread(workload.name, self._run_workload, client, workload) for workload in self._workloads
            ]
            if any(workload.name == "migration" for workload in self._workloads):
                threads.append(self._start_thread("migrations", self._migrate_tasks, client))
            self._inject_all(client, min_healthy)
            self._stop.wait(max(0.0, self._start + seconds - time.monotonic()))
            self._stop.set()
            for thread in threads:
                thread.join()
            if problem := invariants.check_scheduler_empty(client):
                self._emit("scheduler", "", problem, violation=True)
            failures = mesh.api.get("/v1/failures?count=10000")
            self.report.lost_seconds = round(sum(failure["seconds"] for failure in failures), 1)
            self.report.migrations = len(mesh.events("migration-completed"))
        return self.report

    def shut_down_and_check(self) -> None:
        """Shut the mesh down gracefully, then check the processes, the database and the logs."""
        mesh = self._mesh
        if (result := mesh.stop_all()).returncode:
            self._emit("mesh", "", f"`mesh down` failed: {result.stderr.strip()[-300:]}", violation=True)
        for line in invariants.find_leaked_processes(mesh, [*mesh.drivers, *mesh.nodes]):
            self._emit("processes", "", line, violation=True)
        if mesh.database is not None:
            self._check_database(stored_state.read_state(mesh.database, mesh.directory / "database.json"))
        mesh.close()
        for line in invariants.find_state_errors(sorted(mesh.directory.rglob("*.log*"))):
            self._emit("state", "", line, violation=True)
        patterns = [pattern for name in mesh.drivers for pattern in (f"{name}.log", f"{name}/logs/driver.log*")]
        for line in invariants.find_tracebacks(file for pattern in patterns for file in mesh.directory.glob(pattern)):
            self._emit("logs", "", line, violation=True)

    def _check_database(self, state: stored_state.StoredState) -> None:
        history, report = self._api_workloads.history, self.report
        report.terms = len({record.term for record in state.records})
        report.scheduler_moves = sum(record.kind == "scheduler-moved" for record in state.records)
        report.acknowledged, report.unavailable = history.count_acknowledged(), self._api_workloads.unavailable
        for line in stored_state.find_violations(state, history):
            self._emit("database", "", line, violation=True)

    def _start_thread(self, source: str, function: Callable[..., None], *args: object) -> threading.Thread:
        """Call `function` in a new thread, and report any exception as a violation."""

        def target() -> None:
            try:
                function(*args)
            except Exception as error:
                self._emit(source, "", f"failed with {error!r}", violation=True)

        thread = threading.Thread(target=target, daemon=True)
        self._mesh.call_on(self._mesh.client_host, thread.start)
        return thread

    def _inject_all(self, client: Client, min_healthy: int) -> None:
        threads, lag = [], 0.0
        for injection in self._injections:
            time.sleep(max(0.0, self._start + lag + injection.start - time.monotonic()))
            with self._changed:
                # On a busy machine, nodes recover more slowly than the schedule assumes.
                self._changed.wait_for(partial(self._can_inject, injection, min_healthy))
                self._faulty_nodes.add(injection.node)
                self._unreverted += 1
                self.report.injected += 1
            if injection.starts_group:  # Keep the distance to the next fault, which may overlap with this one.
                lag = time.monotonic() - self._start - injection.start
            threads.append(self._start_thread(injection.fault, self._inject, client, injection))
        for thread in threads:
            thread.join()

    def _can_inject(self, injection: Injection, min_healthy: int) -> bool:
        if injection.starts_group:
            return not self._faulty_nodes
        return (
            injection.node not in self._faulty_nodes and len(self._mesh.nodes) - len(self._faulty_nodes) > min_healthy
        )

    def _inject(self, client: Client, injection: Injection) -> None:
        node, survived = self._mesh.nodes[injection.node] if injection.fault in NODE_FAULTS else "", False
        try:
            try:
                with inject(self._mesh, injection, client) as description:
                    self._emit(injection.fault, node, f"{description}, for {injection.duration:g} s")
                    time.sleep(injection.duration)
            finally:
                with self._changed:
                    self._unreverted -= 1
                    self._changed.notify_all()
            seconds = self._wait_for_recovery(client, injection)
            self._emit(injection.fault, node, f"reverted; recovered after {seconds:.1f} s")
            survived = True
        except (ComputeMeshError, ProcessExitedError, OSError, subprocess.SubprocessError) as error:
            self._emit(injection.fault, node, _format_error(error), violation=True)
        finally:
            with self._changed:
                self.report.survived += survived
                self._recovered_at = time.monotonic()
                self._faulty_nodes.discard(injection.node)
                self._changed.notify_all()

    def _wait_for_recovery(self, client: Client, injection: Injection) -> float:
        """Wait for the fault's node. With several drivers, wait for the whole mesh. Return the seconds that it took."""
        mesh, whole_mesh = self._mesh, len(self._mesh.drivers) > 1
        with self._changed:
            self._changed.wait_for(lambda: not (whole_mesh and self._unreverted))
        start = time.monotonic()
        if whole_mesh:
            wait_for(mesh.check_recovered, "the mesh to recover", RECOVERY_TIMEOUT)
        else:
            mesh.wait_for_workers(mesh.nodes[injection.node], timeout=RECOVERY_TIMEOUT)
        if whole_mesh or injection.fault not in NODE_FAULTS:
            future = client.submit(abs, -1, pure=False, priority=1)
            try:
                wait_for(future.done, "a new task to finish", RECOVERY_TIMEOUT)
                future.result(RECOVERY_TIMEOUT)
            finally:
                future.release()
        return time.monotonic() - start

    def _migrate_tasks(self, client: Client) -> None:
        """Migrate tasks continuously, so that faults hit every phase of a migration."""
        while not self._stop.wait(MIGRATION_INTERVAL):
            keys: list[str] = []
            with log_and_suppress(SchedulerRestartedError):
                keys = client.run_on_scheduler(invariants.migratable_tasks)
            for key in keys:
                # The task may have finished, or no other node may be available.
                with log_and_suppress(ComputeMeshError):
                    self._mesh.api.post("/v1/migrate", {"key": key}, timeout=MIGRATION_TIMEOUT)

    def _run_workload(self, client: Client, workload: Workload) -> None:
        stats, number = self.report.workloads[workload.name], 0
        while not self._stop.is_set() and not stats.stuck and stats.failed < MAX_FAILED_ROUNDS:
            number += 1
            start_log = self._mesh.shared / f"{workload.name}-{number}"
            start_log.touch()
            start_log.chmod(0o666)  # Tasks may run under another user ID.
            start = time.monotonic()
            problem = self._run_round(client, workload, start_log, stats)
            text = f"round {number}: {problem or 'passed'}, {time.monotonic() - start:.1f} s"
            self._emit(workload.name, "", text, violation=bool(problem))
            if not problem:
                start_log.unlink()

    def _run_round(self, client: Client, workload: Workload, start_log: Path, stats: WorkloadStats) -> str:
        """Run the workload once. Return a description of the failure, or an empty string."""
        if workload.submit is None:
            return self._run_api_round(workload, start_log, stats)
        current = None
        try:
            current = workload.submit(client, str(start_log))
            result = current.future.result(timeout=ROUND_TIMEOUT)
        except Exception as error:
            if current is None or current.future.done():
                stats.failed += 1
                return f"failed with {error!r}"
            stats.stuck += 1
            file = self._mesh.directory / f"stuck-{start_log.name}.txt"
            file.write_text(client.run_on_scheduler(invariants.dump_scheduler), "utf-8")
            return f"stuck; scheduler state written to {file}"
        finally:
            # An exception's traceback would keep the future alive.
            if current is not None:
                current.future.release()
        return _check_round(current.expected, current.tasks, result, count_starts(start_log), stats)

    def _run_api_round(self, workload: Workload, start_log: Path, stats: WorkloadStats) -> str:
        try:
            result, expected, tasks = self._api_workloads.rounds[workload.name](start_log)
        except (WaitTimeoutError, subprocess.TimeoutExpired) as error:
            stats.stuck += 1
            return f"stuck: {error}"
        except Exception as error:
            stats.failed += 1
            return f"failed with {error!r}"
        return _check_round(expected, tasks, result, count_starts(start_log), stats)


def _check_round(
    expected: object, tasks: int, result: object, start_counts: dict[str, int], stats: WorkloadStats
) -> str:
    """Verify the result and update `stats`. Return a description of the failure, or an empty string."""
    stats.tasks += len(start_counts)
    stats.retries += sum(start_counts.values()) - len(start_counts)
    if result != expected:
        stats.failed += 1
        return f"expected {str(expected)[:300]}, got {str(result)[:300]}"
    if len(start_counts) != tasks:
        stats.failed += 1
        return f"expected {tasks} tasks to start, got {len(start_counts)}"
    stats.passed += 1
    return ""


def _format_error(error: Exception) -> str:
    stderr = getattr(error, "stderr", None)
    return f"{error}{f' ({stderr.strip()[-300:]})' if isinstance(stderr, str) else ''}"

"""One run: work on all nodes without a break, faults by the schedule, and a report of what became of both."""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from computemesh.chaos import invariants
from computemesh.chaos.cluster import ChaosMesh
from computemesh.chaos.faults import inject
from computemesh.chaos.schedule import Injection
from computemesh.chaos.workloads import Workload, WorkloadRound, count_starts
from computemesh.exceptions import ComputeMeshError
from computemesh.testing import DRIVER, ProcessExitedError

ROUND_TIMEOUT = 150.0
"""Seconds after which a round that takes ten without faults counts as stuck."""
RECOVERY_TIMEOUT = 60.0
"""Seconds after a fault's end within which its node lends again."""
MIGRATION_INTERVAL, MIGRATION_TIMEOUT = 2.0, 60.0
"""Seconds from the end of a move until somebody asks for the next one, and until nobody waits for its end."""


@dataclass(frozen=True, slots=True)
class ChaosEvent:
    """Something that happened, `time` seconds after the start."""

    time: float
    source: str
    """A fault, a workload, or ``mesh``."""
    node: str
    text: str
    violation: bool = False
    """It breaks a promise."""


@dataclass(slots=True)
class WorkloadStats:
    """What became of one workload's rounds."""

    passed: int = 0
    failed: int = 0
    stuck: int = 0
    tasks: int = 0
    """That noted their start, each once."""
    repeated: int = 0
    """Starts beyond the first of each."""


@dataclass(slots=True)
class ChaosReport:
    """What became of a run."""

    workloads: dict[str, WorkloadStats]
    injected: int = 0
    survived: int = 0
    """Faults after which the node lent again in time."""
    migrations: int = 0
    """Times that a running task has left a node for another."""
    lost_seconds: float = 0.0
    """Seconds of work that machines took along, as `mesh failures` has them."""
    violations: list[str] = field(default_factory=list)
    """Promises that were not kept."""


class ChaosRunner:
    """A run on `mesh`; `tell` hears of each event, from several threads, one at a time."""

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
        """Nodes that are not whole."""

    def _emit(self, source: str, node: str, text: str, violation: bool = False) -> None:
        with self._changed:
            event = ChaosEvent(round(time.monotonic() - self._start, 1), source, node, text, violation)
            if violation:
                self.report.violations.append(f"{event.time:.1f} s, {source}{f' of {node}' if node else ''}: {text}")
            self._on_event(event)

    def run(self, seconds: float, min_healthy: int) -> ChaosReport:
        """Run for so long, at least; `min_healthy` nodes are whole at any time.

        Raises:
            ComputeMeshError: the mesh did not come up, so there was nothing to disturb.
        """
        mesh = self._mesh
        mesh.start_driver()
        mesh.start_nodes(*mesh.nodes)
        self._emit("mesh", "", f"{len(mesh.nodes)} nodes lend")
        with mesh.dask_client() as client:
            self._start = time.monotonic()
            threads = [
                self._start_thread(workload.name, self._run_workload, client, workload) for workload in self._workloads
            ]
            threads.append(self._start_thread("moves", self._migrate_tasks, client))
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
        """End the mesh in good order, and see what it has left."""
        self._mesh.shut_down()
        for line in invariants.find_leaked_processes(self._mesh, [DRIVER, *self._mesh.nodes]):
            self._emit("processes", "", line, violation=True)
        self._mesh.close()
        for line in invariants.find_state_errors(sorted(self._mesh.directory.rglob("*.log*"))):
            self._emit("state", "", line, violation=True)

    def _start_thread(self, source: str, function: Callable[..., None], *args: Any) -> threading.Thread:
        """Do something beside all the rest; whatever ends it but its own end is seen."""

        def target() -> None:
            try:
                function(*args)
            except Exception as error:
                self._emit(source, "", f"ended with {error!r}", violation=True)

        thread = threading.Thread(target=target, daemon=True)
        thread.start()
        return thread

    # ------------------------------------------------------------ faults

    def _inject_all(self, client: Any, min_healthy: int) -> None:
        threads = []
        for injection in self._injections:
            time.sleep(max(0.0, self._start + injection.start - time.monotonic()))
            with self._changed:
                # A busy machine takes longer than the schedule thinks until a node is whole again.
                self._changed.wait_for(lambda injection=injection: self._can_inject(injection, min_healthy))  # type: ignore[misc]
                self._faulty_nodes.add(injection.node)
                self.report.injected += 1
            threads.append(self._start_thread(injection.fault, self._inject, client, injection))
        for thread in threads:
            thread.join()

    def _can_inject(self, injection: Injection, min_healthy: int) -> bool:
        return (
            injection.node not in self._faulty_nodes and len(self._mesh.nodes) - len(self._faulty_nodes) > min_healthy
        )

    def _inject(self, client: Any, injection: Injection) -> None:
        node, survived = self._mesh.nodes[injection.node], False
        try:
            with inject(self._mesh, injection, client) as description:
                self._emit(injection.fault, node, f"{description}, for {injection.duration:g} s")
                time.sleep(injection.duration)
            end = time.monotonic()
            self._mesh.wait_for_nodes(node, timeout=RECOVERY_TIMEOUT)
            self._emit(injection.fault, node, f"over; it lends again after {time.monotonic() - end:.1f} s")
            survived = True
        except (ComputeMeshError, ProcessExitedError, OSError, subprocess.SubprocessError) as error:
            self._emit(injection.fault, node, _format_error(error), violation=True)
        finally:
            with self._changed:
                self.report.survived += survived
                self._faulty_nodes.discard(injection.node)
                self._changed.notify_all()

    # ------------------------------------------------------------ work

    def _migrate_tasks(self, client: Any) -> None:
        """Have whatever can travel do so, one after the other: faults strike at any moment of a move."""
        while not self._stop.wait(MIGRATION_INTERVAL):
            for key in client.run_on_scheduler(invariants.migratable_tasks):
                # One that is gone, or finds no other node just now, stays where it is.
                with suppress(ComputeMeshError):
                    self._mesh.api.post("/v1/migrate", {"key": key}, timeout=MIGRATION_TIMEOUT)

    def _run_workload(self, client: Any, workload: Workload) -> None:
        stats, number = self.report.workloads[workload.name], 0
        while not self._stop.is_set() and not stats.stuck:
            number += 1
            journal = self._mesh.shared / f"{workload.name}-{number}"
            journal.touch()
            journal.chmod(0o666)
            start = time.monotonic()
            problem = self._run_round(client, workload, journal, stats)
            text = f"round {number}: {problem or 'right'}, {time.monotonic() - start:.1f} s"
            self._emit(workload.name, "", text, violation=bool(problem))
            if not problem:
                journal.unlink()

    def _run_round(self, client: Any, workload: Workload, journal: Path, stats: WorkloadStats) -> str:
        """Return what was wrong, if anything."""
        current = None
        try:
            current = workload.submit(client, str(journal))
            result = current.future.result(timeout=ROUND_TIMEOUT)
        except Exception as error:
            if current is None or current.future.done():
                stats.failed += 1
                return f"ended with {error!r}"
            stats.stuck += 1
            file = self._mesh.directory / f"stuck-{journal.name}.txt"
            file.write_text(client.run_on_scheduler(invariants.dump_scheduler), "utf-8")
            return f"stuck; what the scheduler knows is in {file}"
        finally:
            # An error keeps the frames that it came through, and with them the future.
            if current is not None:
                current.future.release()
        return _check_round(current, result, count_starts(journal), stats)


def _check_round(current: WorkloadRound, result: Any, start_counts: dict[str, int], stats: WorkloadStats) -> str:
    """Add a round to its tally; return what was wrong, if anything."""
    stats.tasks += len(start_counts)
    stats.repeated += sum(start_counts.values()) - len(start_counts)
    if result != current.expected:
        stats.failed += 1
        return f"the answer is {str(result)[:300]}, not {str(current.expected)[:300]}"
    if len(start_counts) != current.tasks:
        stats.failed += 1
        return f"{len(start_counts)} tasks noted their start, not {current.tasks}"
    stats.passed += 1
    return ""


def _format_error(error: Exception) -> str:
    stderr = getattr(error, "stderr", None)
    return f"{error}{f' ({stderr.strip()[-300:]})' if isinstance(stderr, str) else ''}"

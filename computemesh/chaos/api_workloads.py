"""Workloads that write to the state store: named jobs, batch jobs, credit grants and a stream of small writes.

They record the responses in a `History`, which `computemesh.chaos.stored_state` compares with the database.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec

from computemesh.chaos import named_job
from computemesh.chaos.cluster import CLIENT, JOB_USER, ChaosMesh
from computemesh.chaos.stored_state import PAYOUT, PRICE, History, Outcome
from computemesh.chaos.workloads import count_starts
from computemesh.exceptions import DriverError, DriverUnreachableError, OutcomeUnknownError
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, TaskSpec
from computemesh.net.api_client import DriverClient
from computemesh.net.job_client import JobClient
from computemesh.security.credentials import HOME_VARIABLE, without_connection_variables
from computemesh.testing import ProcessExitedError, WaitTimeoutError, wait_for

T = TypeVar("T")

# Size of one round of each workload
BATCH_TASKS, BATCH_SECONDS = 8, 2
GRANTS, GRANT_INTERVAL = 20, 0.5
WRITES, WRITE_INTERVAL = 60, 0.15
INITIAL_CREDITS = 10**9
RETRY_DELAY = 1.0
"""Seconds after which a user repeats a request that failed because the mesh was unavailable."""


class RoundResult(NamedTuple):
    """The result of one round. The default is that of a round whose effects are only checked in the database."""

    result: object = None
    expected: object = None
    tasks: int = 0
    """Number of tasks that record their start."""


class ApiWorkloads:
    """Runs the rounds of all workloads. Call its methods with the network of the client's host.

    Parameters
    ----------
    mesh : ChaosMesh
    has_fault_since : callable
        Returns whether the mesh had a fault at or after a monotonic time. Otherwise, no request may fail.
    timeout : float
        Seconds after which a step raises `WaitTimeoutError` or `subprocess.TimeoutExpired`.

    Attributes
    ----------
    rounds : dict
        By the workload's name, a function that takes an empty start log with a unique file name, and runs one round.
    unavailable : int
        The number of requests that failed because the mesh was unavailable.
    """

    def __init__(self, mesh: ChaosMesh, has_fault_since: Callable[[float], bool], timeout: float) -> None:
        self._mesh, self._has_fault_since, self._timeout = mesh, has_fault_since, timeout
        self._lock = threading.Lock()
        self.history, self.unavailable = History(), 0
        self.rounds: dict[str, Callable[[Path], RoundResult]] = {
            "named-job": self._run_named_job,
            "batch": self._run_batch_job,
            "grants": self._grant_credits,
            "writes": self._create_tokens,
        }

    def set_up(self) -> None:
        """Enable credits, and fund the batch jobs."""
        admin = JobClient(self._mesh.api)
        admin.configure_credits(True, PRICE, PAYOUT)
        admin.grant_credits(JOB_USER, INITIAL_CREDITS)

    def _run_named_job(self, start_log: Path) -> RoundResult:
        tasks = named_job.CHAINS * named_job.LENGTH
        self._repeat(partial(self._run_client, "submit", start_log))
        # The tasks form chains, so the later ones start only if the job continues without a client.
        wait_for(lambda: len(count_starts(start_log)) >= tasks, "all tasks to start", self._timeout)
        output = self._repeat(partial(self._run_client, "fetch", start_log))
        return RoundResult(json.loads(output), named_job.EXPECTED, tasks)

    def _run_client(self, action: str, start_log: Path) -> str:
        mesh = self._mesh
        (project := mesh.directory / "project").mkdir(exist_ok=True)
        home = {HOME_VARIABLE: str(mesh.get_home(JOB_USER))}
        process = subprocess.run(
            [*mesh.python(CLIENT), "-m", named_job.__name__, action, str(start_log)],
            capture_output=True,
            text=True,
            cwd=project,
            env={**without_connection_variables(os.environ), **mesh.environment, **home},
            timeout=self._timeout,
            check=False,
        )
        with (mesh.directory / f"{CLIENT}.log").open("a", encoding="utf-8") as log:
            log.write(f"--- {action} {start_log.name}: status {process.returncode}\n{process.stderr}")
        # After the result, only the removal of the job can fail.
        if process.returncode == os.EX_TEMPFAIL and not process.stdout:
            raise DriverUnreachableError(process.stderr[-300:])
        if process.returncode not in (0, os.EX_TEMPFAIL):
            raise ProcessExitedError(f"The client failed to {action} the job: {process.stderr[-300:]}")
        return process.stdout

    def _run_batch_job(self, start_log: Path) -> RoundResult:
        jobs, name = JobClient(DriverClient(self._mesh.users[JOB_USER])), start_log.name
        # The time differs between attempts, so it reveals a result that was replaced.
        command = (
            f"echo $MESH_TASK >> {shlex.quote(str(start_log))}; sleep {BATCH_SECONDS}; "
            f'echo "[\\"{name}\\", $((MESH_TASK * MESH_TASK)), $(date +%s%N)]"'
        )
        tasks = [TaskSpec(msgspec.Raw(b"{}"))] * BATCH_TASKS
        request = JobRequest(JobSpec(ExecutorKind.SHELL, command, retries=0), tasks, name, idempotency_key=name)
        job = self._repeat(partial(jobs.submit, request)).id
        self.history.jobs[name] = Outcome.ACKNOWLEDGED
        deadline = time.monotonic() + self._timeout
        while not (info := self._repeat(partial(jobs.get, job, wait=5))).state.finished:
            if time.monotonic() > deadline:
                raise WaitTimeoutError(f"The job has {info.counts} after {self._timeout:g} s")
        finished = self._repeat(lambda: list(jobs.iterate_tasks(job)))
        self.history.results[name] = [task.result_json for task in finished]
        results = [json.loads(task.result_json)[:2] if task.result_json else task.error for task in finished]
        return RoundResult(results, [[name, index**2] for index in range(BATCH_TASKS)], BATCH_TASKS)

    def _grant_credits(self, start_log: Path) -> RoundResult:
        admin = JobClient(DriverClient(self._mesh.api.identity))
        for number in range(GRANTS):
            note = f"{start_log.name}-{number}"
            self._write(self.history.grants, note, partial(admin.grant_credits, JOB_USER, 1 + number, note))
            time.sleep(GRANT_INTERVAL)
        return RoundResult()

    def _create_tokens(self, start_log: Path) -> RoundResult:
        admin = DriverClient(self._mesh.api.identity)
        for number in range(WRITES):
            name = f"{start_log.name}-{number}"
            body = {"role": "user", "name": name, "lifetime": 60}
            self._write(self.history.tokens, name, partial(admin.post, "/v1/tokens", body))
            time.sleep(WRITE_INTERVAL)
        return RoundResult()

    def _write(self, outcomes: dict[str, Outcome], name: str, request: Callable[[], object]) -> None:
        """Send a write once, and record its outcome."""
        outcomes[name], start = Outcome.UNKNOWN, time.monotonic()
        try:
            request()
        except DriverError as error:
            self._accept(error, start)
            if isinstance(error, DriverUnreachableError) and not isinstance(error, OutcomeUnknownError):
                outcomes[name] = Outcome.REFUSED
        else:
            outcomes[name] = Outcome.ACKNOWLEDGED

    def _repeat(self, request: Callable[[], T]) -> T:
        """Repeat an idempotent request while the mesh reports that it is unavailable."""
        deadline = time.monotonic() + self._timeout
        while True:
            start = time.monotonic()
            try:
                return request()
            except DriverError as error:
                self._accept(error, start)
                if time.monotonic() > deadline:
                    raise WaitTimeoutError(f"The mesh is unavailable for {self._timeout:g} s: {error}") from None
            time.sleep(RETRY_DELAY)

    def _accept(self, error: DriverError, start: float) -> None:
        """Raise `error`, unless it reports that the mesh is unavailable and a fault explains this."""
        if not (named_job.is_unavailable(error) and self._has_fault_since(start)):
            raise error
        with self._lock:
            self.unavailable += 1

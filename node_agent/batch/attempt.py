"""Runs one attempt of a batch task, and enforces its time limits."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from computemesh.exceptions import ComputeMeshError, InvalidJobError, RequestRejectedError
from computemesh.models import batch
from computemesh.models.batch import JobFile, JobSpec
from computemesh.node_agent.batch.containers import assign_gpus, check_memory
from computemesh.node_agent.batch.executors import EXECUTORS, TaskFailedError
from computemesh.node_agent.batch.job import JobEnvironment, LocalJob
from computemesh.node_agent.batch.messages import WORK_DIRECTORY, Exited, RunTask
from computemesh.node_agent.batch.supervisor import RunnerSupervisor
from computemesh.node_agent.resources.manager import THREAD_VARIABLES
from computemesh.protocol.base import Message
from computemesh.protocol.batch import NO_LEASE_STATUS, Outcome, StartTask, TaskFinished, TaskOutput
from computemesh.utils.formatting import format_exit, format_size

logger = logging.getLogger(__name__)

CHECK_INTERVAL = 0.25
"""Seconds between checks of the time limits, and between messages with new output."""
MAX_LOG_SIZE = batch.MAX_LOG_HEAD + batch.MAX_LOG_TAIL + 200_000
"""The runner truncates the output to less than this, unless a task has tampered with it."""
QUOTED_LINES, QUOTED_SIZE = 10, 2000
"""Limits for the end of the output that an error message quotes."""


class OwnerTimeoutError(TaskFailedError):
    """A task has reached the time limit of the node's owner."""

    outcome = Outcome.OWNER_TIMEOUT


class AttemptHost(Protocol):
    """The node's current settings, and its connection."""

    @property
    def timeout(self) -> float | None:
        """The owner's time limit in seconds."""

    def send(self, message: Message) -> bool:
        """Send a message to the driver. Return False if there is no connection."""

    def check_job(self, user: str, spec: JobSpec) -> None:
        """Raise a `ComputeMeshError` if the owner does not allow a job."""

    def assign_devices(self, lease: str, spec: JobSpec) -> dict[str, str]:
        """Return the environment variables that select a task's devices."""


class Attempt(ABC):
    """One lease. Cancelling `run` ends the task."""

    def __init__(self, task: StartTask, host: AttemptHost) -> None:
        self.task, self._host = task, host
        self.pid: int | None = None
        """The root of the task's process tree, once it runs."""
        self.image = ""
        """The container image, once the job's settings are known."""
        self.model = ""
        """The language model of a model task."""
        self._seconds = 0.0
        self._outputs: list[JobFile] = []
        self.log = bytearray()
        """All output. It is kept until the lease ends, because a driver can fail before it has stored a part."""
        self.sent = 0
        """The bytes of `log` that need not be sent again."""
        self._tail = ""

    async def run(self) -> TaskFinished:
        """Run the task, and return the report for the driver."""
        try:
            return self.build_report(Outcome.SUCCEEDED, result=await self._run())
        except TaskFailedError as error:
            quoted = "\n".join(self._tail.rstrip().splitlines()[-QUOTED_LINES:])
            return self.build_report(error.outcome, f"{error}\n{quoted}".rstrip())
        except Exception as error:  # One job must not stop the agent.
            if isinstance(error, RequestRejectedError) and error.status == NO_LEASE_STATUS:
                return self.build_report(Outcome.INTERRUPTED, str(error))
            expected = isinstance(error, ComputeMeshError | OSError)
            logger.warning("Cannot run %s of %s: %s", self.task.job, self.task.user, error, exc_info=not expected)
            return self.build_report(Outcome.REJECTED, str(error) or type(error).__name__)

    def build_report(self, outcome: Outcome, error: str = "", result: str = "") -> TaskFinished:
        """Return the final report, with the output that was not sent yet."""
        if self._tail and not self._tail.endswith("\n"):
            self.log += b"\n"
        return TaskFinished(
            lease=self.task.lease,
            outcome=outcome,
            result=result.encode(),
            error=error[: batch.MAX_ERROR_LENGTH].encode(errors="replace"),
            log=bytes(self.log[self.sent :]),
            offset=self.sent,
            seconds=self._seconds,
            outputs=tuple(self._outputs),
        )

    @abstractmethod
    async def _run(self) -> str:
        """Return the task's result as JSON text. Any error except `TaskFailedError` is a fault of this node."""


class CommandAttempt(Attempt):
    """An attempt that runs a command in a sandbox of its job."""

    def __init__(self, task: StartTask, job: LocalJob, host: AttemptHost) -> None:
        super().__init__(task, host)
        self.job = job

    async def _run(self) -> str:
        job = self.job
        spec = await asyncio.shield(job.spec)
        self._host.check_job(job.user, spec)
        self.image = spec.image
        environment = await job.prepare(spec, self._report_progress)
        files = (*spec.inputs, *self.task.inputs)
        async with job.inputs.hold(files):
            await job.services.resources.enabled.wait()
            async with job.use_runner(spec, environment) as runner:
                inputs = await job.inputs.fetch(files)  # A new runner starts in the meantime.
                await runner.wait_until_ready()
                self._host.check_job(job.user, spec)  # The policy can change during a pull or a download.
                exited = await self._execute(runner, spec, self._build_request(runner, spec, environment, inputs))
                if exited.disk_full:
                    raise OSError(f"The node's disk is full: {exited.error:.500}")
                if exited.error:
                    raise TaskFailedError(f"The command did not start: {exited.error:.500}")
                # The outputs of a failed attempt can explain the failure.
                await self._upload(runner, exited.outputs)
        return get_result(spec, exited)

    def _build_request(
        self, runner: RunnerSupervisor, spec: JobSpec, environment: JobEnvironment, inputs: dict[str, str]
    ) -> RunTask:
        task, capacity = self.task, self.job.services.resources.capacity
        memory = spec.requirement.ram or capacity.memory * spec.slots // max(spec.slots, capacity.cpu.threads)
        variables = {
            **environment.variables,
            **dict.fromkeys(THREAD_VARIABLES, str(spec.slots)),
            **spec.variables,
            **self._host.assign_devices(task.lease, spec),
            "MESH_MEMORY": str(memory),
            "MESH_JOB": task.job,
            "MESH_TASK": str(task.index),
            "MESH_ATTEMPT": str(task.attempt),
        }
        if (container := environment.container) is not None:
            container, variables = assign_gpus(container, spec, variables)
        return RunTask(
            directory=f"{runner.tree.sandbox.tasks}/{self._directory}",
            command=EXECUTORS[spec.executor].build_command(spec, environment.python),
            variables=variables,
            stdin=task.payload,
            inputs=inputs,
            container=container,
            outputs=spec.outputs,
        )

    @property
    def _directory(self) -> str:
        return f"task-{self.task.lease[:8]}"

    async def _execute(self, runner: RunnerSupervisor, spec: JobSpec, request: RunTask) -> Exited:
        cpu_before = runner.measure_cpu_time() if spec.cpu_timeout else 0.0
        exited, checked_at = runner.start_task(request, self._add_output), time.monotonic()
        self.pid = runner.tree.pid
        while True:
            timeout = min(CHECK_INTERVAL, (spec.timeout or math.inf) - self._seconds)
            await asyncio.wait((exited, runner.process), timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            now = time.monotonic()
            self._seconds += 0.0 if runner.tree.suspended else now - checked_at
            checked_at = now
            if exited.done():
                return exited.result()
            if runner.process.done():
                raise TaskFailedError(
                    f"The task's sandbox {format_exit(runner.process.result())}. "
                    "The task may have exceeded the node's memory or disk limit."
                )
            cpu_seconds = runner.measure_cpu_time() - cpu_before if spec.cpu_timeout else 0.0
            check_limits(spec, self._host.timeout, self._seconds, cpu_seconds)
            if spec.image and spec.requirement.ram and self.pid is not None and not runner.tree.suspended:
                # Reading PSS takes milliseconds per gigabyte, which would delay a suspension.
                await asyncio.to_thread(check_memory, self.pid, spec.requirement.ram)
            self._send_output()

    async def _upload(self, runner: RunnerSupervisor, names: Sequence[str]) -> None:
        sandbox, directory = runner.tree.sandbox, f"{self._directory}/{WORK_DIRECTORY}"
        upload = self.job.services.transfers.upload
        if sum(len(name.encode()) for name in names) > batch.MAX_OUTPUT_PATHS_SIZE:
            limit = format_size(batch.MAX_OUTPUT_PATHS_SIZE)
            raise TaskFailedError(f"The output paths exceed {limit} together. Use shorter names, or an archive.")
        try:
            batch.validate_files([JobFile(name, "0" * 64, 0) for name in names], "The task's output")
            root = Path(sandbox.work, "tasks")
            self._outputs = await upload(self.job.id, root, directory, names, sandbox.user)
        except (InvalidJobError, RequestRejectedError) as error:
            if isinstance(error, RequestRejectedError) and error.status == NO_LEASE_STATUS:
                raise
            raise TaskFailedError(f"Cannot store the output files. {error}") from None

    def _add_output(self, text: str) -> None:
        self.log += text.encode()[: max(0, MAX_LOG_SIZE - len(self.log))]
        self._tail = (self._tail + text[-QUOTED_SIZE:])[-QUOTED_SIZE:]

    def _report_progress(self, text: str) -> None:
        if not self.log:  # The first message shows that a build or a pull is the reason for the delay.
            self.log += f"[Preparing the node: {text:.200}]\n".encode(errors="replace")
            self._send_output()

    def _send_output(self) -> None:
        unsent = bytes(self.log[self.sent :])
        if unsent and self._host.send(TaskOutput(lease=self.task.lease, log=unsent, offset=self.sent)):
            self.sent += len(unsent)


def check_limits(spec: JobSpec, owner_timeout: float | None, seconds: float, cpu_seconds: float) -> None:
    """Raise `TaskFailedError` if a task's run time or CPU time has reached a limit."""
    if spec.timeout and seconds >= spec.timeout:
        raise TaskFailedError(f"The task was killed after its timeout of {spec.timeout:g} s. Raise --timeout.")
    if spec.cpu_timeout and cpu_seconds >= spec.cpu_timeout:
        raise TaskFailedError(f"The task was killed after {spec.cpu_timeout:g} s of CPU time. Raise --cpu-timeout.")
    if owner_timeout is not None and seconds >= owner_timeout:
        raise OwnerTimeoutError(
            f"The task was killed after {owner_timeout:g} s, the timeout that the node's owner has set. "
            "Split it, or use other nodes."
        )


def get_result(spec: JobSpec, exited: Exited) -> str:
    """Return the result of a command as JSON text. Raise `TaskFailedError` if the command has failed."""
    if exited.code:
        hint = " It may have exceeded the node's memory limit." if exited.code == (137 if spec.image else -9) else ""
        raise TaskFailedError(f"The task {format_exit(exited.code)}.{hint}")
    if exited.unmatched:
        raise TaskFailedError(f"The task wrote no file that matches the output {exited.unmatched[0]!r:.200}.")
    _check_size(exited.last_line)
    return _check_size(EXECUTORS[spec.executor].parse_result(exited.last_line))


def _check_size(result: str) -> str:
    if len(result.encode()) > batch.MAX_RESULT_SIZE:
        limit = format_size(batch.MAX_RESULT_SIZE)
        raise TaskFailedError(
            f"The last line of stdout exceeds {limit}. Write large results to a file, and use --output."
        )
    return result

"""The resources that a job's tasks share on this node: its environment, its input files and its runners."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from computemesh.environments.builder import EnvironmentBuilder
from computemesh.models.batch import JobSpec
from computemesh.node_agent.allocations.sandboxes import SandboxFactory
from computemesh.node_agent.batch import containers
from computemesh.node_agent.batch.files import DriverTransfers, InputCache
from computemesh.node_agent.batch.messages import Container
from computemesh.node_agent.batch.supervisor import RunnerSupervisor
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.worker.supervisor import get_python_variables

RUNNER_IDLE_TIMEOUT = 2.0
"""Seconds for which a runner waits for the job's next task."""


@dataclass(frozen=True, slots=True)
class NodeServices:
    """The parts of the agent that jobs use. `cuda` is the newest CUDA version that the GPU driver supports."""

    resources: ResourceManager
    sandboxes: SandboxFactory
    builder: EnvironmentBuilder
    transfers: DriverTransfers
    cuda: tuple[int, int]
    images: Path  # The directory for container images.


@dataclass(frozen=True, slots=True)
class JobEnvironment:
    """How to start the tasks of a job. The defaults select the agent's own Python."""

    python: str = sys.executable
    variables: dict[str, str] = field(default_factory=dict)
    readable: tuple[str, ...] = ()
    container: Container | None = None


class LocalJob:
    """A job that has tasks on this node. `get_caches` returns the input caches of all such jobs."""

    def __init__(self, job: str, user: str, services: NodeServices, get_caches: Callable[[], list[InputCache]]) -> None:
        self.id, self.user, self.services = job, user, services
        self.inputs = InputCache(job, services.sandboxes.create(user), services.transfers, get_caches)
        self.spec = asyncio.create_task(services.transfers.fetch_spec(job))
        self._environment: asyncio.Task[JobEnvironment] | None = None
        self._runners: set[RunnerSupervisor] = set()
        self._idle: dict[RunnerSupervisor, asyncio.TimerHandle] = {}

    @property
    def broken(self) -> bool:
        """Whether the job's settings or its environment could not be obtained."""
        steps = (self.spec, self._environment)
        return any(step is not None and step.done() and (step.cancelled() or step.exception()) for step in steps)

    async def prepare(self, spec: JobSpec, progress: Callable[[str], None]) -> JobEnvironment:
        """Return the job's environment. The first call builds it, and only its `progress` is called."""
        if self._environment is None:
            self._environment = asyncio.create_task(self._build(spec, progress))
        return await asyncio.shield(self._environment)

    @asynccontextmanager
    async def use_runner(self, spec: JobSpec, environment: JobEnvironment) -> AsyncIterator[RunnerSupervisor]:
        """Provide an idle or a new runner. It is killed if the block ends while its task runs."""
        runner = self._take_idle_runner() or self._start_runner(spec, environment)
        try:
            yield runner
        finally:
            if runner.usable:
                self._idle[runner] = asyncio.get_running_loop().call_later(RUNNER_IDLE_TIMEOUT, self._retire, runner)
            else:
                runner.kill()

    def retire_idle_runners(self) -> None:
        """Kill the runners that have no task."""
        for runner in list(self._idle):
            self._retire(runner)

    async def close(self) -> None:
        """Kill all processes, and delete the files."""
        self.retire_idle_runners()
        self.inputs.close()
        steps = [step for step in (self.spec, self._environment) if step is not None]
        for step in steps:
            step.cancel()
        for runner in self._runners:
            runner.kill()
        await asyncio.gather(*steps, *(runner.process for runner in self._runners), return_exceptions=True)
        self.services.builder.release(self._build_key)
        self.services.sandboxes.remove(self.inputs.sandbox)

    @property
    def _build_key(self) -> str:
        # A closing instance for the same job must not release the environment of its successor.
        return f"{self.id}-{self.inputs.sandbox.work.name}"

    async def _build(self, spec: JobSpec, progress: Callable[[str], None]) -> JobEnvironment:
        services = self.services
        services.sandboxes.prepare()
        self.inputs.create_directory()
        if spec.image:
            container = containers.describe_container(spec, self.inputs.sandbox, services.images)
            progress(f"checking for the image {spec.image}")
            container = await containers.prepare_image(container, self.user, services.resources, services.sandboxes)
            return JobEnvironment("python3", services.resources.environment, container=container)
        if spec.environment is None:
            return JobEnvironment()
        prepared = await services.builder.prepare(self.user, self._build_key, spec.environment, progress, services.cuda)
        return JobEnvironment(prepared.python, get_python_variables(prepared), prepared.readable)

    def _take_idle_runner(self) -> RunnerSupervisor | None:
        while self._idle:
            runner, timer = self._idle.popitem()
            timer.cancel()
            if runner.usable:
                return runner
        return None

    def _start_runner(self, spec: JobSpec, environment: JobEnvironment) -> RunnerSupervisor:
        services = self.services
        if has_container := environment.container is not None:
            sandbox = containers.create_podman_sandbox(services.sandboxes, self.user)
        else:
            readable = (*environment.readable, str(self.inputs.sandbox.work))
            sandbox = services.sandboxes.create(self.user).with_readable(readable)
        runner = RunnerSupervisor(services.resources, services.sandboxes, self.user, sandbox, spec.slots, has_container)
        self._runners.add(runner)
        runner.process.add_done_callback(lambda _: self._runners.discard(runner))
        return runner

    def _retire(self, runner: RunnerSupervisor) -> None:
        self._idle.pop(runner).cancel()
        runner.kill()

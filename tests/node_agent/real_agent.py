"""Runs real agent processes against a fake driver and an in-process scheduler."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import dask
import psutil
from distributed import Client, Scheduler

from computemesh.models.clusters import AllocationStatus
from computemesh.protocol.agent import Heartbeat
from computemesh.security.certificates import Role
from computemesh.security.cluster_authority import ClusterAuthority
from computemesh.testing import async_wait_for
from computemesh.testing.dask_cluster import InProcessCluster, in_process_cluster
from computemesh.testing.harness import SETTINGS
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.directories import REPOSITORY, make_accessible
from tests.node_agent.fake_driver import FakeCluster, FakeDriver

JOIN = """
from computemesh.cli import MeshGroup
from computemesh.node_agent.cli.commands import join
MeshGroup(commands={"join": join})()
"""


@dataclass
class AgentProcess:
    """A ``mesh join`` process."""

    process: asyncio.subprocess.Process
    home: Path
    tree: list[psutil.Process] = field(default_factory=list)

    def scan_tree(self) -> list[psutil.Process]:
        """Return the agent's descendants and store them in `tree`."""
        self.tree = psutil.Process(self.process.pid).children(recursive=True)
        return self.tree

    async def wait(self) -> tuple[int, str]:
        """Wait for the agent to exit, and return its exit code and stderr."""
        async with asyncio.timeout(DEFAULT_TIMEOUT):
            _, errors = await self.process.communicate()
        assert self.process.returncode is not None
        return self.process.returncode, errors.decode()

    def log(self) -> str:
        return "".join(file.read_text() for file in sorted((self.home / "logs").glob("*.log")))


class Mesh:
    """A fake driver, its scheduler, a client and the agents that joined."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        # Tasks can write to `directory`, so the homes must be outside it.
        self.homes = directory.with_name(f"{directory.name}-homes")
        self.homes.mkdir()
        self.driver = FakeDriver(self.homes / "driver")
        self.scheduler: Scheduler
        self.client: Client
        self.agents: list[AgentProcess] = []

    async def join(
        self,
        name: str,
        *options: str,
        enrolled: bool = True,
        under: Sequence[str] = (),
        setup: str = "",
        **environment: str,
    ) -> AgentProcess:
        """Start an agent. `under` is a command prefix, and `setup` is Python code that runs first."""
        home = self.homes / name
        if enrolled and not (home / "node" / "identity.json").exists():
            self.driver.node(home, name)
        make_accessible(self.directory)
        self.directory.chmod(0o777)
        environment = {
            **SETTINGS,
            "DASK_COMPUTEMESH__AGENT__TASK_LIMITS__WRITE": repr([str(self.directory)]),
            # Ignore the input that other tests generate on their displays.
            "DASK_COMPUTEMESH__AGENT__DISPLAYS": repr([display] if (display := environment.get("DISPLAY")) else []),
            **environment,
            "PYTHONPATH": os.pathsep.join(filter(None, [str(REPOSITORY), environment.get("PYTHONPATH")])),
        }
        # The nannies of a cluster from an earlier test have set these variables in this process.
        leaked = dask.config.get("distributed.nanny.pre-spawn-environ")
        inherited = {name: value for name, value in os.environ.items() if name not in leaked}
        process = await asyncio.create_subprocess_exec(
            *under, sys.executable, "-c", setup + JOIN, "join", "--home", str(home), *options,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={**inherited, **environment},
        )  # fmt: skip
        agent = AgentProcess(process, home)
        self.agents.append(agent)
        return agent

    def policy(self, name: str, **fields: str) -> Path:
        """Write a policy that ignores this machine's load and free space, and return its path."""
        values = {"owner-cpu-threshold": "100 %", "reserved-disk": "0 B", "reserved-memory": "0 B"}
        values |= {field.replace("_", "-"): value for field, value in fields.items()}
        file = self.homes / name / "policy.toml"
        file.parent.mkdir(exist_ok=True)
        # A running agent must not read a partial file.
        temporary = file.with_suffix(".new")
        temporary.write_text("".join(f'{field} = "{value}"\n' for field, value in values.items()), "utf-8")
        return temporary.replace(file)

    async def wait_for_worker(self, agent: AgentProcess) -> psutil.Process:
        """Wait until the worker is registered and has a warm task process, and return the worker's process."""
        await async_wait_for(
            lambda: any(
                status.worker for heartbeat in self.driver.received(Heartbeat) for status in heartbeat.allocations
            ),
            "a heartbeat with a worker",
        )
        await async_wait_for(lambda: self.scheduler.workers, "a registered worker")
        await async_wait_for(lambda: len(agent.scan_tree()) >= 3, "the worker, fork server and warm process")
        process = psutil.Process(agent.process.pid).children()[0]
        while process.name() == "bwrap":
            process = process.children()[0]
        return process

    def statuses(self) -> dict[str, AllocationStatus]:
        """Return the allocations in the latest heartbeat, by cluster."""
        heartbeats = self.driver.received(Heartbeat)
        return {status.cluster: status for status in heartbeats[-1].allocations} if heartbeats else {}

    def submit(self, function: object, *arguments: object, executor: str = "process", **mesh: object) -> object:
        with dask.annotate(executor=executor, mesh=mesh):
            return self.client.submit(function, *arguments, pure=False)


@asynccontextmanager
async def tls_cluster(
    driver: FakeDriver, user: str = "ada", slots: int | None = None
) -> AsyncIterator[InProcessCluster]:
    """Run a scheduler and a client, and add them to the driver's clusters under the user's name."""
    fake = driver.clusters.setdefault(user, FakeCluster(user, ClusterAuthority.create(user), slots=slots))
    directory = driver.directory.parent / "clusters" / user
    async with in_process_cluster(
        security=fake.security(directory / "scheduler", Role.SCHEDULER, "scheduler"),
        client_security=fake.security(directory / "client", Role.USER, user),
        set_as_default=False,
    ) as cluster:
        fake.scheduler_address = cluster.scheduler.address
        yield cluster


@asynccontextmanager
async def running_mesh(directory: Path) -> AsyncIterator[Mesh]:
    """Run a fake driver and its scheduler. Kill the remaining agents at the end."""
    mesh = Mesh(directory)
    mesh.driver.open()
    async with tls_cluster(mesh.driver) as cluster:
        mesh.scheduler, mesh.client = cluster.scheduler, cluster.client
        try:
            yield mesh
        finally:
            for agent in mesh.agents:
                if agent.process.returncode is None:
                    agent.process.kill()
                    await agent.wait()
            await mesh.driver.close()

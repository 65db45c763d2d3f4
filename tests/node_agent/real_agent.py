"""Agents as real processes, under a driver and a scheduler of this test's own."""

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

from computemesh.protocol.agent import Heartbeat
from computemesh.security.certificates import Role
from computemesh.security.dask_tls import MeshSecurity
from computemesh.testing import async_wait_for
from computemesh.testing.dask_cluster import InProcessCluster, in_process_cluster
from computemesh.testing.harness import SETTINGS
from tests.directories import REPOSITORY, make_accessible
from tests.node_agent.fake_driver import FakeDriver, scheduler_security
from tests.node_agent.waiting import BOUND

JOIN = """
from computemesh.cli import MeshGroup
from computemesh.node_agent.cli.commands import join
MeshGroup(commands={"join": join})()
"""


@dataclass
class Joined:
    """One `mesh join`."""

    process: asyncio.subprocess.Process
    home: Path
    tree: list[psutil.Process] = field(default_factory=list)

    def see(self) -> list[psutil.Process]:
        """Remember all processes below the agent as they are now."""
        self.tree = psutil.Process(self.process.pid).children(recursive=True)
        return self.tree

    async def ends(self) -> tuple[int, str]:
        """Wait for the agent's end and return its exit code and stderr."""
        async with asyncio.timeout(BOUND):
            _, errors = await self.process.communicate()
        assert self.process.returncode is not None
        return self.process.returncode, errors.decode()

    def log(self) -> str:
        return "".join(file.read_text() for file in sorted((self.home / "logs").glob("*.log")))


class Mesh:
    """A driver, its scheduler, a client, and agents that are gone at the end."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # Tasks can write `folder`, so the homes must be outside it.
        self.homes = folder.with_name(f"{folder.name}-homes")
        self.homes.mkdir()
        self.driver = FakeDriver(self.homes / "driver")
        self.scheduler: Scheduler
        self.client: Client
        self.agents: list[Joined] = []

    async def join(
        self,
        name: str,
        *options: str,
        enrolled: bool = True,
        under: Sequence[str] = (),
        setup: str = "",
        **environment: str,
    ) -> Joined:
        """Start an agent; `under` is a command that becomes it, and `setup` is code that it runs first."""
        home = self.homes / name
        if enrolled and not (home / "node" / "identity.json").exists():
            self.driver.node(home, name)
        make_accessible(self.folder)
        self.folder.chmod(0o777)
        environment = {
            **SETTINGS,
            "DASK_COMPUTEMESH__AGENT__TASK_LIMITS__WRITE": repr([str(self.folder)]),
            # Keys that another test presses are none of this one's owner's.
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
        joined = Joined(process, home)
        self.agents.append(joined)
        return joined

    def policy(self, name: str, **fields: str) -> Path:
        """Write an owner's policy that this machine's own load and disk do not disturb; return its file."""
        written = {"owner-cpu-threshold": "100 %", "reserved-disk": "0 B", "reserved-memory": "0 B"}
        written |= {field.replace("_", "-"): value for field, value in fields.items()}
        file = self.homes / name / "policy.toml"
        file.parent.mkdir(exist_ok=True)
        # A running agent must not read a partial file.
        temporary = file.with_suffix(".new")
        temporary.write_text("".join(f'{field} = "{value}"\n' for field, value in written.items()), "utf-8")
        return temporary.replace(file)

    async def worker_of(self, agent: Joined) -> psutil.Process:
        """Wait until the agent's worker is registered and its capsules are warm."""
        await async_wait_for(lambda: any(beat.worker for beat in self.driver.of(Heartbeat)), "a worker in a beat")
        await async_wait_for(lambda: self.scheduler.workers, "a registered worker")
        await async_wait_for(lambda: len(agent.see()) >= 3, "worker, zygote and a spare")
        found = psutil.Process(agent.process.pid).children()[0]
        while found.name() == "bwrap":
            found = found.children()[0]
        return found

    def submit(self, function: object, *arguments: object, executor: str = "process", **mesh: object) -> object:
        with dask.annotate(executor=executor, mesh=mesh):
            return self.client.submit(function, *arguments, pure=False)


@asynccontextmanager
async def tls_cluster(driver: FakeDriver) -> AsyncIterator[InProcessCluster]:
    """Run a scheduler and a user's client. The driver's next welcome names this scheduler."""
    user = driver.authority.identity(driver.folder.parent / "user", Role.USER, "ada", driver.address)
    async with in_process_cluster(
        security=scheduler_security(driver), client_security=MeshSecurity(user), set_as_default=False
    ) as cluster:
        driver.scheduler_address = cluster.scheduler.address
        yield cluster


@asynccontextmanager
async def running_mesh(folder: Path) -> AsyncIterator[Mesh]:
    """Run a fake driver and its scheduler. Kill the remaining agents at the end."""
    mesh = Mesh(folder)
    mesh.driver.open()
    async with tls_cluster(mesh.driver) as cluster:
        mesh.scheduler, mesh.client = cluster.scheduler, cluster.client
        try:
            yield mesh
        finally:
            for agent in mesh.agents:
                if agent.process.returncode is None:
                    agent.process.kill()
                    await agent.ends()
            await mesh.driver.close()

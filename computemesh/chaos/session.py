"""One whole trial: its folder, its machines, the run, what it has left, and the line that does it again."""

from __future__ import annotations

import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

import psutil

from computemesh.chaos.cluster import MEMORY, ChaosMesh
from computemesh.chaos.report import Screen
from computemesh.chaos.runner import Run
from computemesh.chaos.schedule import Fault, schedule
from computemesh.chaos.workloads import WORKLOADS, Workload
from computemesh.exceptions import ComputeMeshError, ConfigurationError
from computemesh.testing import ProcessExitedError, network


@dataclass(frozen=True, slots=True)
class Plan:
    """What was asked for."""

    nodes: int
    minutes: float
    seed: int
    faults: tuple[Fault, ...]
    workloads: tuple[Workload, ...]
    spared: int
    apart: bool
    """Each node is a machine of its own."""

    @property
    def command(self) -> str:
        """The line that does the same again."""
        words = [f"mesh chaos --nodes {self.nodes} --minutes {self.minutes:g} --seed {self.seed}"]
        if set(self.faults) != set(Fault):
            words.append(f"--only {','.join(self.faults)}")
        if len(self.workloads) != len(WORKLOADS):
            words.append(f"--workload {','.join(workload.name for workload in self.workloads)}")
        if self.spared != 1:
            words.append(f"--spared {self.spared}")
        return " ".join(words)


def trial(plan: Plan, as_json: bool) -> bool:
    """Do what `plan` says, and say so; return whether every promise was kept.

    Raises:
        ComputeMeshError: the mesh did not come up; the folder with its logs is kept and named.
    """
    if psutil.virtual_memory().available < plan.nodes * MEMORY:
        raise ConfigurationError(f"{plan.nodes} nodes need {plan.nodes * MEMORY / 1e9:g} GB of free memory: give less")
    seconds = 60 * plan.minutes
    strikes = schedule(plan.seed, plan.nodes, seconds, plan.faults, plan.spared)
    screen = Screen(as_json)
    screen.say(f"{len(strikes)} faults on {plan.nodes} nodes within {plan.minutes:g} min, seed {plan.seed}")
    if plan.apart:
        network.own_mounts()
    folder = Path(tempfile.mkdtemp(prefix="mesh-chaos-"))
    folder.chmod(0o755)  # the nodes' tasks, which are other users, have a folder in it
    kept = True
    try:
        with _ends_in_order(), network.wired() if plan.apart else nullcontext() as wiring:
            mesh = ChaosMesh(folder, plan.nodes, wiring)
            try:
                run = Run(mesh, strikes, plan.workloads, screen.event)
                run.go(seconds, plan.spared)
                run.look_back()
            finally:
                mesh.close()
        kept = bool(run.report.broken)
    except KeyboardInterrupt:
        kept = False
        raise
    except (ComputeMeshError, ProcessExitedError) as error:
        raise ComputeMeshError(f"{error}. Logs: {folder}") from None
    finally:
        if not kept:
            shutil.rmtree(folder, ignore_errors=True)
    screen.report(run.report, plan.command, str(folder) if kept else "")
    return not run.report.broken


@contextmanager
def _ends_in_order() -> Iterator[None]:
    """Have SIGTERM do what Ctrl-C does: take all of it away."""

    def interrupt(number: int, frame: FrameType | None) -> None:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)

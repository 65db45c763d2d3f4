"""How a node's worker is started, and how it ended in words."""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass
from pathlib import Path

from computemesh.identity import load_identity
from computemesh.sandbox.layers import Layer, Sandbox

from .cgroups import Wanted, lowers_priority
from .held_identity import credentials_of
from .processes import children_of
from .share import Share
from .worker import CANNOT_START, DISK_FULL, RETIRED, SCHEDULER_LOST, WorkerSettings

NODE = "COMPUTEMESH_NODE"
THREAD_VARIABLES = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
    "NUMEXPR_NUM_THREADS",
)
"""What numerical libraries read, so that they use what is lent and not the whole machine."""


@dataclass(frozen=True, slots=True)
class WorkerPlan:
    """What does not change between two starts of the worker."""

    name: str
    identity: str
    share: Share
    memory: int
    sandbox: Sandbox
    dedicated: bool
    gpus: int | None = None
    """How many GPUs it may see; None: all."""

    def settings(self, scheduler: str, host: str, movable: str = "") -> WorkerSettings:
        """Return what a worker is told that registers with `scheduler` and listens on `host`.

        It sees capsules that travel in the folder `movable`; empty: there are none.
        """
        house = self.sandbox
        held = house.layer is not Layer.OFF
        return WorkerSettings(
            parent=1 if house.layer is Layer.BUBBLEWRAP else os.getpid(),
            name=self.name,
            scheduler=scheduler,
            identity=self.identity,
            nthreads=self.share.threads,
            memory_limit=self.memory,
            local_directory=house.local_directory,
            host=host,
            dedicated=self.dedicated,
            lower_priority=lowers_priority(),
            confinement=house.confinement if held else None,
            credentials=credentials_of(load_identity(Path(self.identity))) if held else None,
            spill=house.limits.disk // 2 if held else 0,
            movable=movable,
        )

    @property
    def environment(self) -> dict[str, str]:
        """What its environment says beside the rest: how many threads libraries use, which GPUs are lent, our name."""
        said = dict.fromkeys(THREAD_VARIABLES, str(self.share.threads))
        if self.gpus is not None:
            said["CUDA_VISIBLE_DEVICES"] = ",".join(str(index) for index in range(self.gpus))
        # Text encoding must not depend on the node: Windows would use a legacy code page for pipes and files.
        said |= {"PYTHONUTF8": "1", "PYTHONIOENCODING": "utf-8:surrogateescape"}
        return {**said, "PYTHONUNBUFFERED": "1", NODE: self.name}

    @property
    def wanted(self) -> Wanted:
        """What a control group for it is to do."""
        quota = self.share.lent if self.share.paced else None
        return Wanted(self.dedicated, quota, self.memory, self.sandbox.limits.processes, lowers_priority())


def own_processes(worker: int, layer: Layer) -> frozenset[int]:
    """Return the worker's own process and what stands between it and the agent, which started `worker`: no task's."""
    chain = [worker]
    # Two processes of bubblewrap's stand above the worker; their first child is the next in the chain.
    while len(chain) < (3 if layer is Layer.BUBBLEWRAP else 1):
        if not (below := children_of(chain[-1])):
            break
        chain.append(below[0])
    return frozenset(chain)


def how_it_ended(code: int) -> str:
    """Return a worker's exit code in words."""
    if code < 0:
        try:
            return f"was killed by {signal.Signals(-code).name}"
        except ValueError:
            return f"was killed by signal {-code}"
    words = {
        RETIRED: "has retired",
        CANNOT_START: "could not start",
        SCHEDULER_LOST: "lost the connection to its scheduler",
        DISK_FULL: "has too little room on the disk",
    }
    return words.get(code, f"ended with exit code {code}")

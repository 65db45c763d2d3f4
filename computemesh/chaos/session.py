"""Set up a chaos run, execute it, print the report and clean up."""

from __future__ import annotations

import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

import psutil

from computemesh.chaos.cluster import NODE_MEMORY, ChaosMesh
from computemesh.chaos.report import ChaosPrinter
from computemesh.chaos.runner import ChaosRunner
from computemesh.chaos.schedule import Fault, build_schedule, list_faults
from computemesh.chaos.workloads import Workload, list_workloads
from computemesh.exceptions import ComputeMeshError, ConfigurationError
from computemesh.testing import ProcessExitedError, network
from computemesh.testing.migration_service import private_migration_service
from computemesh.testing.services import find_postgres


@dataclass(frozen=True, slots=True)
class ChaosConfig:
    """Options of a chaos run."""

    nodes: int
    minutes: float
    seed: int
    faults: tuple[Fault, ...]
    workloads: tuple[Workload, ...]
    min_healthy: int  # Minimum number of nodes without a fault at any time.
    use_namespaces: bool
    """Whether each node gets its own network namespace and tmpfs."""
    drivers: int = 1
    etcd: bool = False

    @property
    def command(self) -> str:
        """The command that reproduces this run."""
        parts = [f"mesh chaos --nodes {self.nodes} --minutes {self.minutes:g} --seed {self.seed}"]
        if self.drivers > 1:
            parts.append(f"--drivers {self.drivers}{' --election etcd' if self.etcd else ''}")
        if set(self.faults) != set(list_faults(self.drivers, self.etcd)):
            parts.append(f"--only {','.join(self.faults)}")
        if set(self.workloads) != set(list_workloads(self.drivers)):
            parts.append(f"--workload {','.join(workload.name for workload in self.workloads)}")
        if self.min_healthy != 1:
            parts.append(f"--min-healthy {self.min_healthy}")
        return " ".join(parts)


def run_chaos(config: ChaosConfig, as_json: bool) -> bool:
    """Run a chaos test, print its report, and return whether all invariants held.

    Raises
    ------
    ComputeMeshError
        If the mesh does not start. The message names the directory with its logs.
    """
    if psutil.virtual_memory().available < config.nodes * NODE_MEMORY:
        raise ConfigurationError(
            f"{config.nodes} nodes need {config.nodes * NODE_MEMORY / 1e9:g} GB of free memory. Reduce --nodes."
        )
    if config.drivers > 1 and find_postgres() is None:
        raise ConfigurationError("Several drivers need PostgreSQL's server programs. Install the package postgresql.")
    if config.etcd and shutil.which("etcd") is None:
        raise ConfigurationError("--election etcd needs the program etcd. Install the package etcd-server.")
    seconds = 60 * config.minutes
    injections = build_schedule(
        config.seed, config.nodes, seconds, config.faults, config.min_healthy, grouped=config.drivers > 1
    )
    printer = ChaosPrinter(as_json)
    printer.print_message(
        f"{len(injections)} faults on {config.nodes} nodes within {config.minutes:g} min, seed {config.seed}"
    )
    if config.use_namespaces:
        network.unshare_mounts()
    directory = Path(tempfile.mkdtemp(prefix="mesh-chaos-"))
    directory.chmod(0o755)  # Tasks run under other user IDs and must reach their subdirectories.
    keep_logs = True
    try:
        with (
            _interrupt_on_sigterm(),
            private_migration_service(),
            network.virtual_network() if config.use_namespaces else nullcontext() as lan,
        ):
            mesh = ChaosMesh(directory, config.nodes, lan, config.drivers, config.etcd)
            try:
                runner = ChaosRunner(mesh, injections, config.workloads, printer.print_event)
                runner.run(seconds, config.min_healthy)
                runner.shut_down_and_check()
            finally:
                mesh.close()
        keep_logs = bool(runner.report.violations)
    except KeyboardInterrupt:
        keep_logs = False
        raise
    except (ComputeMeshError, ProcessExitedError) as error:
        raise ComputeMeshError(f"{error}. Logs: {directory}") from None
    finally:
        if not keep_logs:
            shutil.rmtree(directory, ignore_errors=True)
    printer.print_report(runner.report, config.command, str(directory) if keep_logs else "")
    return not runner.report.violations


@contextmanager
def _interrupt_on_sigterm() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, so that cleanup code runs."""
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)

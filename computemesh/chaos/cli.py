"""The ``mesh chaos`` command. Heavy imports are deferred because ``mesh --help`` loads this module."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, TypeVar

import click

from computemesh.chaos.schedule import Fault
from computemesh.exceptions import ConfigurationError
from computemesh.utils.cli_options import with_json

if TYPE_CHECKING:
    from computemesh.chaos.workloads import Workload

T = TypeVar("T")


@click.group()
def commands() -> None:
    """Commands for testing ComputeMesh itself."""


@commands.command(hidden=True)
@click.option("--nodes", type=click.IntRange(2, 50), default=4, show_default=True, help="Number of nodes.")
@click.option("--minutes", type=click.FloatRange(0.1), default=3.0, show_default=True, help="Duration of the run.")
@click.option("--seed", type=int, default=None, help="Seed of the fault schedule.  [default: random]")
@click.option("--only", default="", metavar="FAULTS", help=f"Comma-separated faults to inject: {', '.join(Fault)}.")
@click.option(
    "--workload",
    default="",
    metavar="NAMES",
    help="Comma-separated workloads: map-reduce, join, tree, loops, migration.  [default: all]",
)
@click.option(
    "--min-healthy", type=click.IntRange(0), default=1, show_default=True, help="Minimum number of healthy nodes."
)
@with_json
def chaos(
    nodes: int, minutes: float, seed: int | None, only: str, workload: str, min_healthy: int, as_json: bool
) -> None:
    """Test fault tolerance on a temporary local mesh.

    Inject faults while workloads run, and check their results. Existing meshes are not affected. Network and disk
    faults require root. If a check fails, the exit status is 1 and the logs are kept.
    """
    from random import randrange

    from computemesh.chaos.session import ChaosConfig, run_chaos
    from computemesh.chaos.workloads import WORKLOADS
    from computemesh.testing import network

    if min_healthy >= nodes:
        raise ConfigurationError(f"--min-healthy {min_healthy} must be less than --nodes {nodes}.")
    config = ChaosConfig(
        nodes=nodes,
        minutes=minutes,
        seed=randrange(10_000) if seed is None else seed,
        faults=_supported_faults(
            _parse_choices(only, {fault.value: fault for fault in Fault}, "--only"), only, network.unavailable_reason()
        ),
        workloads=_installed_workloads(_parse_choices(workload, WORKLOADS, "--workload"), workload),
        min_healthy=min_healthy,
        use_namespaces=not network.unavailable_reason(),
    )
    sys.exit(0 if run_chaos(config, as_json) else 1)


def _parse_choices(text: str, choices: dict[str, T], option: str) -> tuple[T, ...]:
    """Look up comma-separated names in `choices`. Empty text selects all choices."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    for name in names:
        if name not in choices:
            raise ConfigurationError(f"Invalid {option} value {name!r}. Choose from: {', '.join(choices)}.")
    return tuple(choices[name] for name in names) or tuple(choices.values())


def _supported_faults(faults: Iterable[Fault], option_value: str, reason: str) -> tuple[Fault, ...]:
    """Skip the faults that need network namespaces if there is a `reason` why those are unavailable."""
    from computemesh.chaos.faults import PRIVILEGED_FAULTS

    selected = tuple(faults)
    skipped = [fault for fault in selected if fault in PRIVILEGED_FAULTS] if reason else []
    if not skipped:
        return selected
    if len(skipped) == len(selected):
        raise ConfigurationError(f"Cannot inject the faults in --only {option_value}: {reason}.")
    click.secho(f"Skipping the faults {', '.join(skipped)}: {reason}.", fg="yellow", err=True)
    return tuple(fault for fault in selected if fault not in skipped)


def _installed_workloads(workloads: Iterable[Workload], option_value: str) -> tuple[Workload, ...]:
    """Skip workloads with missing dependencies, or fail if the user selected them explicitly."""
    selected = tuple(workloads)
    for workload in selected:
        if workload.missing_modules:
            text = (
                f"The workload {workload.name} requires {workload.missing_modules}. "
                "Run `pip install '.[demo]'` in the ComputeMesh clone."
            )
            if option_value:
                raise ConfigurationError(text)
            click.secho(f"{text} Skipping this workload.", fg="yellow", err=True)
    return tuple(workload for workload in selected if not workload.missing_modules)

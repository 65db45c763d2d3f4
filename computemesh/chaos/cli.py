"""`mesh chaos`.

Imports only click at the top: ``mesh --help`` loads this module.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, TypeVar

import click

from computemesh.chaos.schedule import Fault
from computemesh.utils.cli_options import with_json

if TYPE_CHECKING:
    from computemesh.chaos.workloads import Workload

T = TypeVar("T")


@click.group()
def commands() -> None:
    """The commands of the core."""


@commands.command()
@click.option("--nodes", type=click.IntRange(2, 50), default=4, show_default=True, help="How many nodes.")
@click.option("--minutes", type=click.FloatRange(0.1), default=3.0, show_default=True, help="How long.")
@click.option("--seed", type=int, default=None, help="The same seed brings the same faults.  [default: a new one]")
@click.option("--only", default="", metavar="FAULTS", help=f"Such as kill,cable; of {', '.join(Fault)}.")
@click.option("--workload", default="", metavar="NAMES", help="Of map-reduce, join, tree, loops.  [default: all]")
@click.option(
    "--min-healthy", type=click.IntRange(0), default=1, show_default=True, help="Nodes that are whole at any time."
)
@with_json
def chaos(
    nodes: int, minutes: float, seed: int | None, only: str, workload: str, min_healthy: int, as_json: bool
) -> None:
    """Try out what this version survives: a private mesh on this machine, real faults, work with known answers.

    Nothing that runs here already is touched. As root each node is a machine with a cable and a disk of its own;
    without, faults of cables and disks are left out. When a promise was broken the exit status is 1, and the logs are
    kept.
    """
    from random import randrange

    from computemesh.chaos.session import ChaosConfig, run_chaos
    from computemesh.chaos.workloads import WORKLOADS
    from computemesh.exceptions import ConfigurationError
    from computemesh.testing import network

    if min_healthy >= nodes:
        raise ConfigurationError(
            f"--min-healthy {min_healthy} of {nodes} nodes leaves none to strike: give more --nodes"
        )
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
    """Return what `words`, parted by commas, name; all for none.

    Raises:
        ConfigurationError: one is unknown.
    """
    from computemesh.exceptions import ConfigurationError

    names = [name.strip() for name in text.split(",") if name.strip()]
    for name in names:
        if name not in choices:
            raise ConfigurationError(f"{option} {name!r} is unknown: give some of {', '.join(choices)}")
    return tuple(choices[name] for name in names) or tuple(choices.values())


def _supported_faults(faults: Iterable[Fault], option_value: str, reason: str) -> tuple[Fault, ...]:
    """Return the faults that can happen here; `lacking` says why nodes cannot be machines of their own.

    Raises:
        ConfigurationError: none can.
    """
    from computemesh.chaos.faults import PRIVILEGED_FAULTS
    from computemesh.exceptions import ConfigurationError

    selected = tuple(faults)
    skipped = [fault for fault in selected if fault in PRIVILEGED_FAULTS] if reason else []
    if not skipped:
        return selected
    if len(skipped) == len(selected):
        raise ConfigurationError(f"--only {option_value} cannot happen here: {reason}")
    click.secho(f"Left out: {', '.join(skipped)}, since {reason}.", fg="yellow", err=True)
    return tuple(fault for fault in selected if fault not in skipped)


def _installed_workloads(workloads: Iterable[Workload], option_value: str) -> tuple[Workload, ...]:
    """Return the workloads whose modules are installed.

    Raises:
        ConfigurationError: one that was asked for by name is not.
    """
    from computemesh.exceptions import ConfigurationError

    selected = tuple(workloads)
    for workload in selected:
        if workload.missing_modules:
            text = f"The workload {workload.name} needs {workload.missing_modules}: run `pip install '.[demo]'` in the ComputeMesh clone"
            if option_value:
                raise ConfigurationError(text)
            click.secho(f"{text}. Left out.", fg="yellow", err=True)
    return tuple(workload for workload in selected if not workload.missing_modules)

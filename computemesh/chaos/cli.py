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

Word = TypeVar("Word")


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
    "--spared", type=click.IntRange(0), default=1, show_default=True, help="Nodes that are whole at any time."
)
@with_json
def chaos(nodes: int, minutes: float, seed: int | None, only: str, workload: str, spared: int, as_json: bool) -> None:
    """Try out what this version survives: a private mesh on this machine, real faults, work with known answers.

    Nothing that runs here already is touched. As root each node is a machine with a cable and a disk of its own;
    without, faults of cables and disks are left out. When a promise was broken the exit status is 1, and the logs are
    kept.
    """
    from random import randrange

    from computemesh.chaos.session import Plan, trial
    from computemesh.chaos.workloads import WORKLOADS
    from computemesh.exceptions import ConfigurationError
    from computemesh.testing import network

    if spared >= nodes:
        raise ConfigurationError(f"--spared {spared} of {nodes} nodes leaves none to strike: give more --nodes")
    plan = Plan(
        nodes=nodes,
        minutes=minutes,
        seed=randrange(10_000) if seed is None else seed,
        faults=_possible(_chosen(only, {fault.value: fault for fault in Fault}, "--only"), only, network.lacking()),
        workloads=_runnable(_chosen(workload, WORKLOADS, "--workload"), workload),
        spared=spared,
        apart=not network.lacking(),
    )
    sys.exit(0 if trial(plan, as_json) else 1)


def _chosen(words: str, known: dict[str, Word], option: str) -> tuple[Word, ...]:
    """Return what `words`, parted by commas, name; all for none.

    Raises:
        ConfigurationError: one is unknown.
    """
    from computemesh.exceptions import ConfigurationError

    names = [word.strip() for word in words.split(",") if word.strip()]
    for name in names:
        if name not in known:
            raise ConfigurationError(f"{option} {name!r} is unknown: give some of {', '.join(known)}")
    return tuple(known[name] for name in names) or tuple(known.values())


def _possible(faults: Iterable[Fault], asked: str, lacking: str) -> tuple[Fault, ...]:
    """Return the faults that can happen here; `lacking` says why nodes cannot be machines of their own.

    Raises:
        ConfigurationError: none can.
    """
    from computemesh.chaos.faults import NETWORKED
    from computemesh.exceptions import ConfigurationError

    chosen = tuple(faults)
    left_out = [fault for fault in chosen if fault in NETWORKED] if lacking else []
    if not left_out:
        return chosen
    if len(left_out) == len(chosen):
        raise ConfigurationError(f"--only {asked} cannot happen here: {lacking}")
    click.secho(f"Left out: {', '.join(left_out)}, since {lacking}.", fg="yellow", err=True)
    return tuple(fault for fault in chosen if fault not in left_out)


def _runnable(workloads: Iterable[Workload], asked: str) -> tuple[Workload, ...]:
    """Return the workloads whose modules are installed.

    Raises:
        ConfigurationError: one that was asked for by name is not.
    """
    from computemesh.exceptions import ConfigurationError

    chosen = tuple(workloads)
    for each in chosen:
        if each.lacking:
            text = (
                f"The workload {each.name} needs {each.lacking}: run `pip install '.[demo]'` in the ComputeMesh clone"
            )
            if asked:
                raise ConfigurationError(text)
            click.secho(f"{text}. Left out.", fg="yellow", err=True)
    return tuple(each for each in chosen if not each.lacking)

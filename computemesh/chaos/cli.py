"""The ``mesh chaos`` command. Heavy imports are deferred because ``mesh --help`` loads this module."""

import sys
from random import randrange
from typing import TypeVar

import click

from computemesh.chaos.schedule import Fault, list_faults
from computemesh.chaos.workloads import WORKLOADS, Workload, list_workloads
from computemesh.exceptions import ConfigurationError
from computemesh.utils.cli_options import with_json

T = TypeVar("T")


@click.group()
def commands() -> None:
    """Commands for testing ComputeMesh itself."""


@commands.command(hidden=True)
@click.option("--nodes", type=click.IntRange(2, 50), help="Number of nodes.  [default: 4, or 3 with several drivers]")
@click.option(
    "--drivers",
    type=click.Choice([1, 3, 5]),
    default=1,
    show_default=True,
    help="Number of drivers. Several drivers require root and PostgreSQL's server programs.",
)
@click.option(
    "--election",
    type=click.Choice(["postgresql", "etcd"]),
    default="postgresql",
    show_default=True,
    help="The service in which several drivers elect their leader.",
)
@click.option("--minutes", type=click.FloatRange(0.1), default=3.0, show_default=True, help="Duration of the run.")
@click.option("--seed", type=int, default=None, help="Seed of the fault schedule.  [default: random]")
@click.option("--only", default="", metavar="FAULTS", help=f"Comma-separated faults to inject: {', '.join(Fault)}.")
@click.option(
    "--workload",
    default="",
    metavar="NAMES",
    help=f"Comma-separated workloads: {', '.join(WORKLOADS)}.",
)
@click.option(
    "--min-healthy", type=click.IntRange(0), default=1, show_default=True, help="Minimum number of healthy nodes."
)
@with_json
def chaos(
    nodes: int | None,
    drivers: int,
    election: str,
    minutes: float,
    seed: int | None,
    only: str,
    workload: str,
    min_healthy: int,
    as_json: bool,
) -> None:
    """Test fault tolerance on a temporary local mesh.

    Inject faults while workloads run, and check their results. Existing meshes are not affected. Network and disk
    faults require root. If a check fails, the exit status is 1 and the logs are kept.
    """
    from computemesh.chaos.session import ChaosConfig, run_chaos
    from computemesh.testing import network

    nodes, etcd, reason = nodes or (4 if drivers == 1 else 3), election == "etcd", network.unavailable_reason()
    if drivers == 1 and etcd:
        raise ConfigurationError("--election etcd needs several drivers. Add --drivers 3.")
    if drivers > 1 and reason:
        raise ConfigurationError(f"Cannot run --drivers {drivers}: {reason}.")
    if min_healthy >= nodes:
        raise ConfigurationError(f"--min-healthy {min_healthy} must be less than --nodes {nodes}.")
    config = ChaosConfig(
        nodes=nodes,
        minutes=minutes,
        seed=randrange(10_000) if seed is None else seed,
        faults=_select_faults(only, list_faults(drivers, etcd, default=not only), reason),
        workloads=_select_workloads(workload, list_workloads(drivers, default=not workload)),
        min_healthy=min_healthy,
        use_namespaces=not reason,
        drivers=drivers,
        etcd=etcd,
    )
    sys.exit(0 if run_chaos(config, as_json) else 1)


def _parse_choices(text: str, choices: dict[str, T], option: str) -> tuple[T, ...]:
    """Look up comma-separated names in `choices`. Empty text selects all choices."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    for name in names:
        if name not in choices:
            raise ConfigurationError(f"Invalid {option} value {name!r}. Choose from: {', '.join(choices)}.")
    return tuple(choices[name] for name in names) or tuple(choices.values())


def _select_faults(option_value: str, choices: tuple[Fault, ...], reason: str) -> tuple[Fault, ...]:
    """Parse ``--only``. Skip faults that need network namespaces if there is a `reason` why those are unavailable."""
    from computemesh.chaos.faults import PRIVILEGED_FAULTS

    selected = _parse_choices(option_value, {fault.value: fault for fault in choices}, "--only")
    skipped = [fault for fault in selected if fault in PRIVILEGED_FAULTS] if reason else []
    if not skipped:
        return selected
    if len(skipped) == len(selected):
        raise ConfigurationError(f"Cannot inject the faults in --only {option_value}: {reason}.")
    click.secho(f"Skipping the faults {', '.join(skipped)}: {reason}.", fg="yellow", err=True)
    return tuple(fault for fault in selected if fault not in skipped)


def _select_workloads(option_value: str, choices: tuple[Workload, ...]) -> tuple[Workload, ...]:
    """Parse ``--workload``. Skip workloads with missing dependencies, or fail if the user named them."""
    selected = _parse_choices(option_value, {workload.name: workload for workload in choices}, "--workload")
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

"""What the owner of a machine says at it: `mesh pause`, `resume`, `leave`, `status` and `policy`.

They speak with the agent of this machine alone, and work while the driver cannot be reached. Imports only click at the
top: ``mesh --help`` loads this module.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from computemesh.node_agent.cli.doctor import doctor
from computemesh.utils.cli_options import DEFAULT_HOME_HELP, home_option, with_home, with_json, with_log_level

with_agent_home = home_option(f"Home of the agent.  {DEFAULT_HOME_HELP}")


def _call_agent(home: Path | None, what: str, **about: Any) -> dict[str, Any]:
    from computemesh.node_agent.control_server import SHARED_COMMANDS, send_command, send_shared_command
    from computemesh.node_agent.platforms.services import uses_system_agent
    from computemesh.security.credentials import home_directory

    if what in SHARED_COMMANDS and uses_system_agent(home_directory(home)):
        return send_shared_command(what, **about)
    return send_command(_resolve_home(home) / "node", what, **about)


def _resolve_home(home: Path | None) -> Path:
    from computemesh.node_agent.platforms.services import require_user_agent
    from computemesh.security.credentials import home_directory

    return require_user_agent(home_directory(home))


@click.command()
@click.argument("duration", nargs=-1)
@with_agent_home
def pause(duration: tuple[str, ...], home: Path | None) -> None:
    """Take this machine back at once: lend nothing for DURATION (such as 2h or 30 min), or until `mesh resume`.

    What runs is given to other machines. Nobody but you can end a pause, and it outlasts a restart.
    """
    seconds = None
    if duration:
        from computemesh.policy.values import parse_period

        text = " ".join(duration)
        try:
            seconds = parse_period(text)
        except ValueError as error:
            raise click.BadParameter(f"Invalid duration {text!r}. {error}", param_hint="DURATION") from None
        if seconds <= 0:
            raise click.BadParameter("give a duration above 0, such as 2h", param_hint="DURATION")
    click.echo(_call_agent(home, "pause", seconds=seconds)["message"])


@click.command()
@with_agent_home
def resume(home: Path | None) -> None:
    """End a pause of this machine."""
    said = _call_agent(home, "resume")
    click.echo(said["message"] if said["was_paused"] else f"It was not paused. {said['message']}")


@click.command()
@click.option("--forget", is_flag=True, help="Forget the mesh too: joining again needs a new token.")
@click.option("--uninstall", is_flag=True, help="Forget it, and remove service, files and ComputeMesh itself.")
@with_agent_home
def leave(forget: bool, uninstall: bool, home: Path | None) -> None:
    """Take this machine out of the mesh: give all back, say goodbye, and end the agent."""
    from computemesh.node_agent.cli.join import leave, uninstall_agent

    directory = _resolve_home(home)
    if uninstall:
        for note in uninstall_agent(directory):
            click.echo(f"{note}.")
        click.echo("ComputeMesh is gone from this machine.")
        return
    name = leave(directory, forget=forget)
    click.echo(f"{name} has left the mesh{' and forgotten it' if forget else ''}.")


@click.command()
@with_json
@with_agent_home
def status(as_json: bool, home: Path | None) -> None:
    """Say in a sentence what this machine's agent does."""
    said = _call_agent(home, "status")
    if as_json:
        click.echo(json.dumps(said))
        return
    connection = "connected to" if said["connected"] else "looking for"
    tasks = "1 task" if said["tasks"] == 1 else f"{said['tasks']} tasks"
    click.echo(f"{said['name']}, {connection} the driver at {said['driver']}, {tasks}. {said['message']}")
    if said["policy_error"]:
        click.secho(f"The policy file is wrong, and the last good one counts: {said['policy_error']}", fg="yellow")
    if said.get("migration_unavailable"):
        click.secho(
            "The policy wants tasks that can leave, and from here none can: `mesh doctor` says why", fg="yellow"
        )


@click.group()
def policy() -> None:
    """What this machine lends, and when: show, set, check and explain its owner's policy."""


@policy.command()
@with_json
@with_agent_home
def show(as_json: bool, home: Path | None) -> None:
    """Show each field, its value, and whose it is: built-in, default (administrator), owner or ceiling."""
    settings, file, error = _load_settings(home)
    if as_json:
        click.echo(json.dumps({name: {"value": value, "source": source} for name, (value, source) in settings.items()}))
        return
    from rich.console import Console
    from rich.table import Table

    from computemesh.policy.model import format_settings, resolve_settings

    about = {name: line.description for name, line in format_settings(resolve_settings({}, {}, {})).items()}
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in ("FIELD", "VALUE", "FROM", ""):
        table.add_column(column)
    for name, (value, source) in settings.items():
        table.add_row(name, value, source, about.get(name, ""), style="" if source in ("owner", "ceiling") else "dim")
    Console(width=None).print(table)
    click.echo(f"\nYour own file: {file}")
    if error:
        click.secho(f"It is wrong, and the last good one counts: {error}", fg="yellow")


@policy.command(name="set")
@click.argument("field")
@click.argument("value", nargs=-1, required=True)
@with_agent_home
def set_field(field: str, value: tuple[str, ...], home: Path | None) -> None:
    """Set FIELD of this machine's policy, such as `mesh policy set idle-after 10 min`; it counts within a second.

    \b
    mesh policy set min-battery 50%
    mesh policy set calendar "weekdays 18:00-08:00" weekends
    mesh policy set users ada,grace
    """
    from computemesh.policy.parser import parse_cli_value

    _update_policy(home, field, parse_cli_value(field, value))


@policy.command()
@click.argument("field")
@with_agent_home
def unset(field: str, home: Path | None) -> None:
    """Let the administrator's default, or what is built in, count for FIELD again."""
    from computemesh.exceptions import ConfigurationError
    from computemesh.policy.model import CALENDAR_OPTIONS, FIELDS_BY_NAME

    if field not in FIELDS_BY_NAME and field not in CALENDAR_OPTIONS:
        raise ConfigurationError(
            f"There is no field {field!r}; there are {', '.join([*FIELDS_BY_NAME, *CALENDAR_OPTIONS])}"
        )
    _update_policy(home, field, None)


@policy.command()
@click.argument("file", required=False, type=click.Path(dir_okay=False, path_type=Path))
@with_agent_home
def check(file: Path | None, home: Path | None) -> None:
    """Say whether a policy FILE can be used (this machine's own unless named), and which line is wrong if not.

    An administrator's, with [default] and [ceiling], is checked as one.
    """
    from computemesh.exceptions import ConfigurationError
    from computemesh.policy.parser import is_admin_policy, parse_admin_policy, parse_policy, read_policy_file

    path = file or _policy_path(home)
    if file is not None and not file.exists():
        raise ConfigurationError(f"{file} does not exist")
    text = read_policy_file(path)
    if is_admin_policy(text):
        sections = parse_admin_policy(text, str(path))
        said = ", ".join(f"{len(fields)} in [{section}]" for section, fields in sections.items())
        click.echo(f"{path} is good, as an administrator's: {said}.")
        return
    found = parse_policy(text, str(path))
    click.echo(f"{path} is good: {len(found)} field{'s' * (len(found) != 1)} set.")


@policy.command()
@with_agent_home
def explain(home: Path | None) -> None:
    """Say in one sentence why this machine is or is not lent now, and when that changes."""
    click.echo(_call_agent(home, "status")["message"])


# ---------------------------------------------------------------- the service


@click.group()
def service() -> None:
    """Run the agent as a service: it starts with the machine (or at your logon) and stays in the background."""


def _with_system(command: Callable[..., Any]) -> Callable[..., Any]:
    return click.option("--system", is_flag=True, help="Of the machine rather than yours; needs root (systemd).")(
        command
    )


@service.command(name="install")
@_with_system
@with_agent_home
def install_service(system: bool, home: Path | None) -> None:
    """Install and start the service of a machine that has joined; `mesh join --install-service` does both."""
    from computemesh.node_agent.platforms.services import get_service, install
    from computemesh.security.credentials import home_directory

    install(*get_service(home_directory(home), system=system))
    click.echo("Installed and started. `mesh status` says what it does, `mesh service uninstall` removes it.")


@service.command(name="uninstall")
@_with_system
@with_agent_home
def uninstall_service(system: bool, home: Path | None) -> None:
    """Stop the service and remove every trace of it."""
    from computemesh.node_agent.platforms.services import get_service, uninstall
    from computemesh.security.credentials import home_directory

    _, manager = get_service(home_directory(home), system=system)
    click.echo("Removed." if uninstall(manager) else "There was no service.")


@service.command(name="status")
@_with_system
@with_agent_home
def service_status(system: bool, home: Path | None) -> None:
    """Say whether the service is installed and runs."""
    from computemesh.node_agent.platforms.services import get_service
    from computemesh.node_agent.platforms.services import get_status as said
    from computemesh.security.credentials import home_directory

    _, manager = get_service(home_directory(home), system=system)
    click.echo(said(manager))


def _policy_path(home: Path | None) -> Path:
    return _resolve_home(home) / "policy.toml"


def _load_settings(home: Path | None) -> tuple[dict[str, tuple[str, str]], Path, str]:
    """Return the fields in words, from the agent where one runs, else from the file alone."""
    from computemesh.exceptions import AgentNotRunningError
    from computemesh.policy.model import format_settings, resolve_settings
    from computemesh.policy.parser import parse_policy, read_policy_file

    try:
        said = _call_agent(home, "policy")
    except AgentNotRunningError:
        file = _policy_path(home)
        found = format_settings(resolve_settings(parse_policy(read_policy_file(file), str(file)), {}, {}))
        return {name: (line.value, line.source) for name, line in found.items()}, file, ""
    return (
        {name: (value, source) for name, (value, source) in said["settings"].items()},
        Path(said["policy_file"]),
        said["policy_error"],
    )


def _update_policy(home: Path | None, field: str, value: Any) -> None:
    from computemesh.exceptions import AgentNotRunningError
    from computemesh.policy.parser import read_policy_file, update_field, write_policy_file

    file = _policy_path(home)
    write_policy_file(file, update_field(read_policy_file(file), field, value))
    try:
        settings = _call_agent(home, "policy")["settings"]
    except AgentNotRunningError:
        click.echo(f"{file} is changed; it counts from the agent's next start.")
        return
    if field in settings:
        effective, source = settings[field]
        note = " The administrator's ceiling is stricter, and counts." if source == "ceiling" else ""
        click.echo(f"{field} is {effective} now.{note}")
    else:
        click.echo(f"{field} counts now.")


# The agent's commands: `mesh join`, and what its owner says.  Imports only click at the top: ``mesh --help`` loads
# this module.


@click.group()
def commands() -> None:
    """The agent's commands."""


for owners in (pause, resume, leave, status, policy, service, doctor):
    commands.add_command(owners)


@commands.command()
@click.argument("host", required=False)
@click.option("--token", default="", help="ID.SECRET from `mesh token create --role node`; needed once.")
@click.option("--ca", default="", help="sha256:… of the mesh's CA, from the join command; needed once.")
@click.option("--tailscale", is_flag=True, help="Find the driver among Tailscale's peers (tag:mesh-driver).")
@click.option("--name", default="", help="Name of this node.  [default: the host's name]")
@click.option(
    "--dedicated/--not-dedicated", default=None, help="Nobody works at this machine: lend it always.  [default: not]"
)
@click.option("--threads", type=click.IntRange(min=1), help="Tasks at once.  [default: as many as the share fills]")
@click.option("--cpu", default="", help="Share of the machine's CPU to lend, such as 50%.  [default: all]")
@click.option("--memory", default="", help="Memory to lend, such as 8GB or 50%.  [default: 75%]")
@click.option("--site", default="", help="Where the machine stands, such as london/floor2.")
@click.option("--pool", "pools", multiple=True, help="Pool that this node is in; may be repeated.")
@click.option("--install-service", is_flag=True, help="Join, and leave the agent to a service of the system.")
@click.option("--plain-logs", is_flag=True, help="Plain logs instead of the status line.")
@click.option("--self-test", is_flag=True, hidden=True, help="End as soon as the driver has welcomed this agent.")
@with_home
@with_log_level
def join(
    host: str | None,
    token: str,
    ca: str,
    tailscale: bool,
    name: str,
    dedicated: bool | None,
    threads: int | None,
    cpu: str,
    memory: str,
    site: str,
    pools: tuple[str, ...],
    install_service: bool,
    plain_logs: bool,
    self_test: bool,
    home: Path | None,
) -> None:
    """Lend this machine to the mesh at HOST[:PORT], until stopped. Without HOST the driver is looked for nearby.

    The first time needs the join command's --token and --ca; after that `mesh join` alone is enough: what you said of
    --cpu, --threads, --memory, --site, --pool and --dedicated is kept until you say otherwise.
    """
    from computemesh import config

    config.validate()

    from computemesh.node_agent.cli.join import JoinOptions, join_as_service, run_agent

    options = JoinOptions(
        host or "", token, ca, name, dedicated, threads, cpu, memory, site, pools, plain_logs, tailscale, self_test
    )
    if install_service:
        node = join_as_service(options, home)
        click.echo(f"{node} has joined, and is lent while nobody uses it. `mesh status` says what it does now.")
    else:
        run_agent(options, home)

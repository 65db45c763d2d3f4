"""The ``mesh`` commands for a machine's owner.

Except for ``join``, they act locally and work while the driver is unreachable. Heavy imports are deferred, because
``mesh --help`` loads this module.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from computemesh.exceptions import AgentNotRunningError, ConfigurationError
from computemesh.node_agent.cli.doctor import doctor
from computemesh.security.credentials import ADDRESS_VARIABLE, CA_VARIABLE, TOKEN_VARIABLE, home_directory
from computemesh.utils.cli_options import DEFAULT_HOME_HELP, home_option, with_home, with_json, with_log_level
from computemesh.utils.formatting import format_count

with_agent_home = home_option(f"Directory with the agent's credentials, policy and logs.  {DEFAULT_HOME_HELP}")
if TYPE_CHECKING:
    from computemesh.utils.services import ServiceDefinition

with_driver = click.option("--driver", is_flag=True, help="Use the driver's service, from `mesh up --install-service`.")
with_system = click.option(
    "--system", is_flag=True, help="Use the system-wide service instead of the per-user one. Requires root and systemd."
)


@click.group(commands=[doctor])
def commands() -> None:
    """Commands of the node agent."""


def _call_agent(home: Path | None, command: str, seconds: float | None = None) -> dict[str, Any]:
    from computemesh.node_agent.control_server import SHARED_COMMANDS, send_command, send_shared_command
    from computemesh.node_agent.platforms.services import uses_system_agent

    if command in SHARED_COMMANDS and uses_system_agent(home_directory(home)):
        return send_shared_command(command, seconds)
    return send_command(_resolve_home(home) / "node", command, seconds)


def _resolve_home(home: Path | None) -> Path:
    from computemesh.node_agent.platforms.services import require_user_agent

    return require_user_agent(home_directory(home))


@commands.command()
@click.argument("duration", nargs=-1)
@with_agent_home
def pause(duration: tuple[str, ...], home: Path | None) -> None:
    """Stop sharing this machine temporarily.

    The pause lasts for DURATION (such as 2h or 30 min), or until you run `mesh resume`. Running tasks are rescheduled
    on other nodes. The pause persists across restarts, and the mesh administrator cannot end it.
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
            raise click.BadParameter(f"Invalid duration {text!r}. Use one above 0, such as 2h.", param_hint="DURATION")
    click.echo(_call_agent(home, "pause", seconds=seconds)["message"])


@commands.command()
@with_agent_home
def resume(home: Path | None) -> None:
    """Resume sharing this machine after a pause."""
    reply = _call_agent(home, "resume")
    click.echo(reply["message"] if reply["was_paused"] else f"Sharing was not paused. {reply['message']}")


@commands.command()
@click.option("--forget", is_flag=True, help="Also delete the node's credentials. Joining again requires a new token.")
@click.option("--uninstall", is_flag=True, help="Also remove the credentials, service, agent files and ComputeMesh.")
@with_agent_home
def leave(forget: bool, uninstall: bool, home: Path | None) -> None:
    """Leave the mesh and stop this machine's agent.

    Running tasks are rescheduled on other nodes. Run `mesh join` to rejoin.
    """
    from computemesh.node_agent.cli.join import leave, uninstall_agent

    directory = _resolve_home(home)
    if uninstall:
        for note in uninstall_agent(directory):
            click.echo(f"{note}.")
        click.echo("Removed the ComputeMesh agent from this machine.")
        return
    name = leave(directory, forget=forget)
    click.echo(f"{name} has left the mesh.{' Its credentials were deleted.' if forget else ''}")


@commands.command()
@with_json
@with_agent_home
def status(as_json: bool, home: Path | None) -> None:
    """Show the status of this machine's agent.

    To see all nodes in the mesh, use `mesh nodes`.
    """
    try:
        reply = _call_agent(home, "status")
    except AgentNotRunningError as error:
        if any((home_directory(home) / role / "identity.json").exists() for role in ("user", "admin")):
            raise AgentNotRunningError(
                f"{error}\nYou are logged in to a mesh. To see its nodes, run `mesh nodes`."
            ) from None
        raise
    if as_json:
        click.echo(json.dumps(reply))
        return
    connection = "connected to" if reply["connected"] else "connecting to"
    tasks = format_count(reply["tasks"], "task")
    click.echo(f"{reply['name']}, {connection} the driver at {reply['driver']}, {tasks}. {reply['message']}")
    for allocation in reply.get("allocations", ()):
        usage = f"{format_count(allocation['slots'], 'slot')}, {format_count(allocation['running'], 'task')}"
        click.echo(f"  {allocation['user']} (cluster {allocation['cluster']}): {allocation['state']}, {usage}")
    batch = reply.get("batch_tasks", ())
    for (user, model), count in Counter((task["user"], task["model"]) for task in batch if task.get("model")).items():
        click.echo(f"  {user}: {format_count(count, 'request')} to the model {model}")
    jobs = Counter((task["user"], task["job"], task.get("image")) for task in batch if not task.get("model"))
    for (user, job, image), count in jobs.items():
        click.echo(f"  {user} ({job}): {format_count(count, 'batch task')}{f' in the image {image}' if image else ''}")
    if reply["policy_error"]:
        click.secho(f"The policy file is invalid. Using the last valid policy. {reply['policy_error']}", fg="yellow")
    if reply.get("migration_policy_unmet"):
        click.secho(
            "The policy requests migratable tasks, but migration is unavailable. Run `mesh doctor` for details.",
            fg="yellow",
        )


@commands.group()
def policy() -> None:
    """Control when and how much this machine is shared."""


@policy.command()
@with_json
@with_agent_home
def show(as_json: bool, home: Path | None) -> None:
    """Show each policy field with its value and source.

    The source is built-in, default (set by the administrator), owner (set by you) or ceiling (a limit set by the
    administrator).
    """
    settings, file, error = _load_settings(home)
    if as_json:
        click.echo(json.dumps({name: {"value": value, "source": source} for name, (value, source) in settings.items()}))
        return
    from rich.console import Console
    from rich.table import Table

    from computemesh.policy.model import format_settings, resolve_settings

    descriptions = {name: line.description for name, line in format_settings(resolve_settings({}, {}, {})).items()}
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in ("FIELD", "VALUE", "SOURCE", "DESCRIPTION"):
        table.add_column(column)
    for name, (value, source) in settings.items():
        table.add_row(
            name, value, source, descriptions.get(name, ""), style="" if source in ("owner", "ceiling") else "dim"
        )
    Console(width=None).print(table)
    click.echo(f"\nPolicy file: {file}")
    if error:
        click.secho(f"The policy file is invalid. Using the last valid policy. {error}", fg="yellow")


@policy.command(name="set")
@click.argument("field")
@click.argument("value", nargs=-1, required=True)
@with_agent_home
def set_field(field: str, value: tuple[str, ...], home: Path | None) -> None:
    """Set a policy field.

    A running agent applies the change within a second. `mesh policy show` lists all fields. Examples:

    \b
    mesh policy set idle-after 10 min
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
    """Reset a policy field to its default.

    The administrator's default applies if there is one, otherwise the built-in value.
    """
    from computemesh.policy.model import CALENDAR_OPTIONS, FIELDS_BY_NAME

    if field not in FIELDS_BY_NAME and field not in CALENDAR_OPTIONS:
        raise ConfigurationError(
            f"Unknown policy field {field!r}. Valid fields: {', '.join([*FIELDS_BY_NAME, *CALENDAR_OPTIONS])}."
        )
    _update_policy(home, field, None)


@policy.command()
@click.argument("file", required=False, type=click.Path(dir_okay=False, path_type=Path))
@with_agent_home
def check(file: Path | None, home: Path | None) -> None:
    """Validate a policy file.

    FILE defaults to this machine's policy. A file with [default] or [ceiling] sections is validated as an
    administrator policy.
    """
    from computemesh.policy.parser import is_admin_policy, parse_admin_policy, parse_policy, read_policy_file

    path = file or _policy_path(home)
    if file is not None and not file.exists():
        raise ConfigurationError(f"The policy file {file} does not exist.")
    text = read_policy_file(path)
    if is_admin_policy(text):
        sections = parse_admin_policy(text, str(path))
        counts = ", ".join(f"{len(fields)} in [{section}]" for section, fields in sections.items())
        click.echo(f"{path} is a valid administrator policy. Fields set: {counts}.")
        return
    click.echo(f"{path} is valid. Fields set: {len(parse_policy(text, str(path)))}.")


@policy.command()
@with_agent_home
def explain(home: Path | None) -> None:
    """Explain why this machine is or is not being shared."""
    click.echo(_call_agent(home, "status")["message"])


@commands.group()
def service() -> None:
    """Manage the agent's background service.

    The service starts the agent at boot or when you log in. For a driver, see `mesh up --install-service`.
    """


@service.command(name="install")
@with_system
@with_agent_home
def install_service(system: bool, home: Path | None) -> None:
    """Install and start the service.

    This machine must already have joined a mesh. To do both in one step, use `mesh join --install-service`.
    """
    from computemesh.node_agent.platforms.services import get_service, install

    install(*get_service(home_directory(home), system=system))
    click.echo("Installed and started the service. Check it with `mesh status`.")


@service.command(name="uninstall")
@with_system
@with_driver
@with_agent_home
def uninstall_service(system: bool, driver: bool, home: Path | None) -> None:
    """Stop and remove the service.

    With --driver, the schedulers continue for a few minutes, so that the next driver can take them over. To end them,
    run `mesh down` first.
    """
    from computemesh.utils.services import uninstall

    removed = uninstall(_select_service(system, driver, home))
    click.echo("Removed the service." if removed else "The service is not installed.")


@service.command(name="status")
@with_system
@with_driver
@with_agent_home
def service_status(system: bool, driver: bool, home: Path | None) -> None:
    """Show whether the service is installed and running."""
    from computemesh.utils.services import get_status

    click.echo(get_status(_select_service(system, driver, home)))


def _select_service(system: bool, driver: bool, home: Path | None) -> ServiceDefinition:
    from computemesh.node_agent.platforms.services import get_service
    from computemesh.utils.services import define_driver_unit

    if system and driver:
        raise click.UsageError("--system applies only to the agent. The driver's service is system-wide for root.")
    return define_driver_unit() if driver else get_service(home_directory(home), system=system)[1]


def _policy_path(home: Path | None) -> Path:
    return _resolve_home(home) / "policy.toml"


def _load_settings(home: Path | None) -> tuple[dict[str, Sequence[str]], Path, str]:
    """Return ``{field: (value, source)}``, the policy path and any policy error. Without an agent, read the file."""
    from computemesh.policy.model import format_settings, resolve_settings
    from computemesh.policy.parser import parse_policy, read_policy_file

    try:
        reply = _call_agent(home, "policy")
    except AgentNotRunningError:
        file = _policy_path(home)
        settings = format_settings(resolve_settings(parse_policy(read_policy_file(file), str(file)), {}, {}))
        return {name: (line.value, line.source) for name, line in settings.items()}, file, ""
    return reply["settings"], Path(reply["policy_file"]), reply["policy_error"]


def _write_policy(file: Path, field: str, value: object) -> None:
    from computemesh.policy.parser import read_policy_file, update_field, write_policy_file

    write_policy_file(file, update_field(read_policy_file(file), field, value))


def _update_policy(home: Path | None, field: str, value: object) -> None:
    _write_policy(file := _policy_path(home), field, value)
    try:
        settings = _call_agent(home, "policy")["settings"]
    except AgentNotRunningError:
        click.echo(f"Updated {file}. The change takes effect when the agent starts.")
        return
    if field in settings:
        effective, source = settings[field]
        note = " The administrator's ceiling applies because it is stricter." if source == "ceiling" else ""
        click.echo(f"{field} is now {effective}.{note}")
    else:
        click.echo(f"Updated {field}.")


@commands.command()
@click.argument("host", required=False, envvar=ADDRESS_VARIABLE)
@click.option(
    "--token",
    default="",
    envvar=TOKEN_VARIABLE,
    show_envvar=True,
    metavar="ID.SECRET",
    help="Join token. Required the first time.",
)
@click.option(
    "--ca",
    default="",
    envvar=CA_VARIABLE,
    show_envvar=True,
    metavar="sha256:HASH",
    help="Fingerprint of the mesh's CA. Required with --token.",
)
@click.option("--tailscale", is_flag=True, help="Discover the driver among Tailscale peers with tag:mesh-driver.")
@click.option("--name", default="", help="Node name.  [default: the hostname]")
@click.option(
    "--dedicated/--not-dedicated",
    default=None,
    help="Share this machine at all times instead of only when it is idle.  [default: not-dedicated]",
)
@click.option(
    "--allow-unsandboxed/--require-sandbox",
    default=None,
    help="Take work even if no sandbox can hide this account's files from tasks.  [default: require-sandbox]",
)
@click.option(
    "--threads",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of concurrent tasks.  [default: one per shared core]",
)
@click.option("--cpu", default="", metavar="PERCENT", help="CPU to share, such as 50%.  [default: 100%]")
@click.option("--memory", default="", metavar="SIZE", help="Memory to share, such as 8GB or 50%.  [default: 75%]")
@click.option(
    "--timeout",
    default="",
    metavar="DURATION",
    help="Kill a batch task after this run time, such as 4h. Sets the policy field batch-timeout.  [default: any]",
)
@click.option("--site", default="", help="Location of this machine, such as london/floor2.")
@click.option("--pool", "pools", multiple=True, help="Add this node to a pool. Can be repeated.")
@click.option(
    "--ollama-url",
    default="",
    metavar="URL",
    help="Answer model requests with your own Ollama server, such as http://127.0.0.1:11434. `none` forgets the URL.",
)
@click.option("--install-service", is_flag=True, help="Run the agent as a background service and return.")
@click.option("--plain-logs", is_flag=True, help="Log to stderr instead of showing a status line.")
@click.option("--self-test", is_flag=True, hidden=True, help="Exit as soon as the driver accepts this agent.")
@with_home
@with_log_level
def join(
    host: str | None,
    token: str,
    ca: str,
    tailscale: bool,
    name: str,
    dedicated: bool | None,
    allow_unsandboxed: bool | None,
    threads: int | None,
    cpu: str,
    memory: str,
    timeout: str,
    site: str,
    pools: tuple[str, ...],
    ollama_url: str,
    install_service: bool,
    plain_logs: bool,
    self_test: bool,
    home: Path | None,
) -> None:
    """Join a mesh and share this machine with it.

    HOST is the driver's address, with an optional :PORT. Without it, the agent uses $COMPUTEMESH_ADDRESS or the saved
    address, or discovers the driver on the local network. The agent runs until you press Ctrl-C or run `mesh leave`.

    The first join requires --token and --ca. An administrator gets the full command from `mesh token create`. After
    that, `mesh join` alone is enough: --cpu, --threads, --memory, --timeout, --site, --pool, --dedicated,
    --ollama-url and --allow-unsandboxed are remembered.
    """
    from computemesh import config

    config.validate()

    from computemesh.node_agent.cli.join import JoinOptions, join_as_service, run_agent

    options = JoinOptions(
        host or "",
        token,
        ca,
        name,
        dedicated,
        threads,
        cpu,
        memory,
        site,
        pools,
        plain_logs,
        tailscale,
        self_test,
        allow_unsandboxed,
        ollama_url,
    )
    if timeout:
        _write_policy(home_directory(home) / "policy.toml", "batch-timeout", timeout)
    if install_service:
        node = join_as_service(options, home)
        click.echo(f"{node} has joined the mesh. The agent runs in the background. Check it with `mesh status`.")
    else:
        run_agent(options, home)

"""From the words of a `mesh join` to a running agent."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import re
import shutil
import socket
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

from computemesh import config
from computemesh.exceptions import (
    AgentNotRunningError,
    ComputeMeshError,
    ConfigurationError,
    NotConnectedError,
    RequestRejectedError,
)
from computemesh.models.requirements import parse_requirement
from computemesh.net.address import parse_address
from computemesh.net.api_client import enroll, with_driver_address
from computemesh.net.discovery import mdns_drivers, tailscale_drivers, tailscale_status, try_candidates
from computemesh.node_agent.agent import AgentConfig, create_agent
from computemesh.node_agent.control_server import send_command
from computemesh.node_agent.deploy.install import current_installation, get_install_paths, is_root
from computemesh.node_agent.deploy.upgrade import pop_upgrade_events, switch_version
from computemesh.node_agent.logs import configure_agent_logging
from computemesh.node_agent.migration.helper.settings import find_user_directory
from computemesh.node_agent.monitor.gpu import find_gpus
from computemesh.node_agent.monitor.inventory import collect_node_info, get_core_speed, get_cpu_model
from computemesh.node_agent.platforms.linux.cgroups import CgroupLimits, lowers_priority, probe_mechanism
from computemesh.node_agent.platforms.processes import die_with_parent
from computemesh.node_agent.platforms.services import get_default_service, install, list_services, uninstall
from computemesh.node_agent.resources.allocation import Allocation, CpuShare, parse_cpu_share, parse_memory_limit
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.node_agent.status import open_status_line
from computemesh.sandbox.layers import Layer, work_directory
from computemesh.security.certificates import Role
from computemesh.security.credentials import (
    NAME_PATTERN,
    NAME_RULE,
    Identity,
    home_directory,
    load_identity,
    write_private,
)
from computemesh.utils.concurrency import LockHeldError, file_lock

logger = logging.getLogger("computemesh.node_agent")


SAVED_OPTIONS = ("dedicated", "threads", "cpu", "memory", "site", "pools")
"""What an owner says once."""


@dataclass(frozen=True, slots=True)
class JoinOptions:
    """What was written on the command line; empty or None where nothing was."""

    host: str
    token: str
    ca: str
    name: str
    dedicated: bool | None
    threads: int | None
    cpu: str
    memory: str
    site: str
    pools: tuple[str, ...]
    plain_logs: bool
    tailscale: bool = False
    self_test: bool = False


@dataclass(frozen=True, slots=True)
class SharedResources:
    """What the owner lends, read from the words."""

    share: CpuShare
    memory: int
    """Bytes."""
    pools: tuple[str, ...]


def parse_resources(options: JoinOptions) -> SharedResources:
    """Read what is lent.

    Raises:
        ConfigurationError, InvalidRequirementError: a value is none.
    """
    import psutil

    return SharedResources(
        parse_cpu_share(psutil.cpu_count() or 1, options.cpu, options.threads),
        parse_memory_limit(psutil.virtual_memory().total, options.memory),
        tuple(parse_requirement({"pool": pool}).pool for pool in options.pools),
    )


def run_agent(options: JoinOptions, home: Path | None) -> None:
    """Run the agent that `asked` describes until it is stopped.

    Raises:
        ComputeMeshError: it cannot run, with the reason and what to do.
    """
    directory = home_directory(home)
    check_name(options.name)
    with _lock_home(directory):
        successor = _run(options, directory)
    if successor is not None:
        switch_version(successor, directory, plain_logs=options.plain_logs)


def join_as_service(options: JoinOptions, home: Path | None) -> str:
    """Join, have the system's service run the agent from now on, and return the node's name.

    Raises:
        ComputeMeshError: this machine runs no services (the token is not used up then), or it cannot join.
    """
    directory = home_directory(home)
    check_name(options.name)
    service, manager = get_default_service(directory)
    # One that runs already would hold the home, and go on as the version that it was.
    uninstall(manager)
    with _lock_home(directory):
        merged = merge_saved_options(options, directory / "node" / "lending.json")
        parse_resources(merged)
        identity = load_or_enroll(merged, directory / "node")
        save_options(merged, directory / "node" / "lending.json")
    install(service, manager)
    return identity.name


@contextmanager
def _lock_home(directory: Path) -> Iterator[None]:
    try:
        with file_lock(directory / "node" / "agent.lock"):
            yield
    except LockHeldError as error:
        raise ConfigurationError(
            f"Another agent (process {error.holder or '?'}) runs with the home {directory}: stop it, or give this one "
            "its own --home"
        ) from None


def merge_saved_options(options: JoinOptions, file: Path) -> JoinOptions:
    """Return `asked` with what was said at an earlier join where nothing is said now.

    Raises:
        ConfigurationError: the file that keeps it cannot be read.
    """
    try:
        saved = json.loads(file.read_text("utf-8"))
        defaults = {
            name: saved[name] for name in SAVED_OPTIONS if name in saved and not _is_set(getattr(options, name))
        }
    except FileNotFoundError:
        return options
    except (OSError, ValueError, TypeError) as error:
        raise ConfigurationError(
            f"{file}, which keeps what you lend, cannot be read ({error}): remove it and say it again"
        ) from None
    if "pools" in defaults:
        defaults["pools"] = tuple(defaults["pools"])
    return replace(options, **defaults)


def _is_set(value: object) -> bool:
    return value not in (None, "", ())


def save_options(options: JoinOptions, file: Path) -> None:
    """Keep what the owner said of lending for the next join."""
    values = {name: getattr(options, name) for name in SAVED_OPTIONS if _is_set(getattr(options, name))}
    write_private(file, json.dumps(values).encode())


def _run(cli_options: JoinOptions, directory: Path) -> Path | None:
    """Run the agent; return the environment of the version that is to follow it, if one is."""
    import psutil

    if cli_options.self_test:
        die_with_parent(os.getppid())
    lower_priority = lowers_priority()
    options = merge_saved_options(cli_options, directory / "node" / "lending.json")
    resources = parse_resources(options)
    share, memory = resources.share, resources.memory
    configure_agent_logging(directory / "logs", on_stderr=options.plain_logs)
    identity = load_or_enroll(options, directory / "node")
    save_options(options, directory / "node" / "lending.json")
    speed = get_core_speed(directory / "node" / "benchmark.json", get_cpu_model())
    gpus = find_gpus()
    dedicated = bool(options.dedicated)
    sandbox = select_sandbox(directory, memory, migratable_tasks=find_user_directory())
    quota = share.quota if share.throttled else None
    priority = probe_mechanism(CgroupLimits(dedicated, quota, memory, sandbox.limits.processes, lower_priority))
    logger.info("kept from the owner's way by %s", priority)
    info = collect_node_info(
        identity.name, share, memory, speed, gpus, options.site, resources.pools, dedicated, str(priority), str(sandbox)
    )
    agent_config = AgentConfig(
        home=directory,
        identity=identity,
        info=info,
        allocation=Allocation(share, memory),
        total_memory=psutil.virtual_memory().total,
        sandbox=sandbox,
        dedicated=dedicated,
        sample_interval=config.get_seconds("agent.sample-interval"),
        idle_after=config.get_seconds("agent.idle-after"),
        displays=None if config.get("agent.displays") is None else config.get_list("agent.displays"),
        initial_events=() if cli_options.self_test else pop_upgrade_events(directory),
        self_test=cli_options.self_test,
    )
    logger.info("node %s: %d threads at %.2f of %s", identity.name, share.threads, share.thread_speed, info.cpu_model)

    async def serve() -> Path | None:
        with nullcontext(lambda _status: None) if options.plain_logs else open_status_line() as show_status:
            agent = create_agent(agent_config, gpus, Random(), show_status)
            await agent.run()
            return agent.upgrader.successor

    return asyncio.run(serve())


def load_or_enroll(options: JoinOptions, directory: Path) -> Identity:
    """Return the node's identity: the stored one, else a new one for the token.

    Raises:
        NotConnectedError: there is none and no token to get one.
        ConfigurationError: a token is given though this home is already enrolled as another node.
        DriverError: the driver cannot be reached or says no.
    """
    try:
        stored = load_identity(directory)
    except NotConnectedError:
        stored = None
    if options.token:
        if not options.ca:
            raise ConfigurationError("--token needs --ca sha256:… too: copy the join command that `mesh up` printed")
        name = options.name or default_name(socket.gethostname())
        try:
            return try_candidates(
                _find_drivers(options),
                lambda address: enroll(address, options.ca, options.token, directory, name, (Role.NODE,)),
                "is among Tailscale's peers" if options.tailscale else "announces itself on this network",
            )
        except RequestRejectedError as error:
            if stored is None or (options.host and parse_address(stored.driver) != parse_address(options.host)):
                raise
            # The join command was used a second time, as people do: its token is spent, the machine is in the mesh.
            logger.warning("%s; this machine is enrolled as %s already and goes on as that", error, stored.name)
            return stored
    if stored is None:
        raise NotConnectedError(
            f"This machine is in no mesh yet ({directory} is empty): `mesh join HOST --token ID.SECRET --ca sha256:…`; "
            "your administrator makes the token with `mesh token create --role node`"
        )
    if options.name and options.name != stored.name:
        raise ConfigurationError(
            f"--name {options.name!r}: this machine is already enrolled as {stored.name!r}; to rename it, join anew "
            "with a new token"
        )
    return with_driver_address(stored, options.host) if options.host else stored


def _find_drivers(options: JoinOptions) -> Iterable[str]:
    """Return where the driver may be: as said, else as it is found."""
    if options.host:
        return [options.host]
    if options.tailscale:
        return tailscale_drivers(tailscale_status())
    logger.info("looking for the driver on this network")
    return mdns_drivers(options.ca)


def check_name(name: str) -> None:
    """Check a node's name as a person wrote it; empty is allowed.

    Raises:
        ConfigurationError: it is no name.
    """
    if name and not NAME_PATTERN.fullmatch(name):
        raise ConfigurationError(f"--name {name!r} is not usable: {NAME_RULE}, such as laptop-7")


def default_name(hostname: str) -> str:
    """Return a node's name from the host's."""
    cleaned = re.sub(r"[^a-z0-9-]+", "-", hostname.split(".")[0].lower()).strip("-")
    return cleaned[:63] or "node"


# Takes this machine out of the mesh, and, when its owner wants that, everything of ComputeMesh off the machine.


EXIT_TIMEOUT = 30.0
AGENT_FILES = ("policy.toml", "logs/agent.log*", "logs/worker.log*", "logs/launchd.log")
"""What an agent has in its home beside the folders `node` and `work`."""


def leave(home: Path, *, forget: bool) -> str:
    """Have the agent give all back, say goodbye and end; with `forget`, forget the mesh too. Return the node's name.

    Raises:
        AgentNotRunningError: none runs here, and there is nothing to forget.
        ComputeMeshError: it does not end.
    """
    directory = home / "node"
    try:
        name = str(send_command(directory, "leave")["name"])
    except AgentNotRunningError:
        if not forget or not (directory / "identity.json").exists():
            raise
        name = "This machine"
    deadline = time.monotonic() + EXIT_TIMEOUT
    while True:
        try:
            with file_lock(directory / "agent.lock"):
                break
        except LockHeldError:
            if time.monotonic() > deadline:
                raise ComputeMeshError(
                    f"The agent was told to end and has not done so for {EXIT_TIMEOUT:g} s: see its log"
                ) from None
            time.sleep(0.05)
    if forget:
        shutil.rmtree(directory)
    return name


def uninstall_agent(home: Path) -> list[str]:
    """Leave, and remove service, files and installation; return what is left to the owner to remove, a sentence each.

    What a driver or a notebook user has in the same home stays.

    Raises:
        ComputeMeshError: the agent does not end, or this user may not remove its service.
    """
    for manager in list_services(home):
        uninstall(manager)
    with contextlib.suppress(AgentNotRunningError):
        leave(home, forget=True)
    for directory in (home / "node", home / "work", work_directory(home, 0, Layer.LANDLOCK)):
        shutil.rmtree(directory, ignore_errors=True)
    for pattern in AGENT_FILES:
        for file in home.glob(pattern):
            file.unlink()
    for directory in (home / "logs", home):
        with contextlib.suppress(OSError):
            directory.rmdir()
    notes = [f"{home} holds more than this machine's agent, and stays"] if home.exists() else []
    installation = current_installation()
    if installation is None:
        return [*notes, "This environment was not made by the driver's install script: `pip uninstall computemesh`"]
    try:
        installation.remove(get_install_paths(os.environ, is_root())[1])
    except OSError as error:
        raise ConfigurationError(
            f"{installation.directory} cannot be removed ({error.strerror}): run this as root"
        ) from None
    return notes

"""The implementation of ``mesh join`` and ``mesh leave``."""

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
from typing import Any

import psutil

from computemesh import config
from computemesh.environments.builder import default_directory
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
from computemesh.node_agent.inference.engines import connect_to_server
from computemesh.node_agent.logs import configure_agent_logging
from computemesh.node_agent.monitor.gpu import find_gpus
from computemesh.node_agent.monitor.inventory import collect_node_info, get_core_speed, get_cpu_model
from computemesh.node_agent.platforms.linux.cgroups import CgroupLimits, lowers_priority, probe_mechanism
from computemesh.node_agent.platforms.processes import die_with_parent
from computemesh.node_agent.platforms.services import get_default_service, install, list_services
from computemesh.node_agent.resources.capacity import Capacity, CpuShare, parse_cpu_share, parse_memory_limit
from computemesh.node_agent.resources.sandbox import is_sandbox_acceptable, select_sandbox
from computemesh.node_agent.status import open_status_line
from computemesh.node_agent.workspace.mount import find_missing_requirement
from computemesh.sandbox.layers import Layer, work_directory
from computemesh.security.certificates import Role
from computemesh.security.credentials import (
    CONNECTION_VARIABLES,
    NAME_PATTERN,
    NAME_RULE,
    Identity,
    home_directory,
    load_identity,
    write_private,
)
from computemesh.utils.concurrency import LockHeldError, file_lock
from computemesh.utils.services import uninstall

logger = logging.getLogger("computemesh.node_agent")


SAVED_OPTIONS = ("dedicated", "threads", "cpu", "memory", "site", "pools", "allow_unsandboxed", "ollama_url")
"""Options that are remembered for the next join."""
NO_SERVER = "none"
"""The value of ``--ollama-url`` that discards the saved URL."""
OPTIONS_FILE = "node/join-options.json"
AGENT_FILES = ("policy.toml", "logs/agent.log*", "logs/worker.log*", "logs/launchd.log")
"""The agent's files in the home directory, apart from ``node`` and ``work``."""
EXIT_TIMEOUT = 30.0


@dataclass(frozen=True, slots=True)
class JoinOptions:
    """The arguments of ``mesh join``. Omitted values are empty or None. `commands.join` describes each."""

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
    allow_unsandboxed: bool | None = None
    ollama_url: str = ""


@dataclass(frozen=True, slots=True)
class SharedResources:
    """The CPU and memory that the owner shares, and the pools that may use them."""

    share: CpuShare
    memory: int
    """Bytes."""
    pools: tuple[str, ...]


def parse_resources(options: JoinOptions) -> SharedResources:
    """Parse the resource options. Raise `ConfigurationError` or `InvalidRequirementError` for an invalid value."""
    return SharedResources(
        parse_cpu_share(psutil.cpu_count() or 1, options.cpu, options.threads),
        parse_memory_limit(psutil.virtual_memory().total, options.memory),
        tuple(parse_requirement({"pool": pool}).pool for pool in options.pools),
    )


def select_ollama_server(url: str) -> str:
    """Return the owner's server, if any, given ``--ollama-url``. Raise `ConfigurationError` if it is invalid."""
    if server := (url if url != NO_SERVER else "") or str(config.get("agent.models.server")):
        connect_to_server(server)  # This only parses the URL.
    return server


def _configure_ollama_server(url: str) -> None:
    import dask.config  # This fails if a configuration file is invalid, and `mesh leave` must work then.

    dask.config.set({"computemesh.agent.models.server": url})


def run_agent(options: JoinOptions, home: Path | None) -> None:
    """Run the agent in the foreground until it stops. After an upgrade, replace this process with the new version."""
    directory = home_directory(home)
    check_name(options.name)
    for name in CONNECTION_VARIABLES:  # An upgrade runs `mesh join` again, which must not enroll a second time.
        os.environ.pop(name, None)
    with _lock_home(directory):
        successor = _run(options, directory)
    if successor is not None:
        switch_version(successor, directory, plain_logs=options.plain_logs)


def join_as_service(options: JoinOptions, home: Path | None) -> str:
    """Enroll the node, install the agent as a service, and return the node's name.

    Service support and options are checked first, so that these errors neither consume the token nor stop the service.
    """
    directory = home_directory(home)
    check_name(options.name)
    service, definition = get_default_service(directory)
    merged = merge_saved_options(options, directory / OPTIONS_FILE)
    parse_resources(merged)
    select_ollama_server(merged.ollama_url)
    _check_enrollment(merged, directory / "node")
    # A running service would hold the lock on the home directory and keep running its old version.
    uninstall(definition)
    with _lock_home(directory):
        identity = load_or_enroll(merged, directory / "node")
        save_options(merged, directory / OPTIONS_FILE)
    install(service, definition)
    return identity.name


@contextmanager
def _lock_home(directory: Path) -> Iterator[None]:
    try:
        with file_lock(directory / "node" / "agent.lock"):
            yield
    except LockHeldError as error:
        raise ConfigurationError(
            f"Another agent (process {error.holder or '?'}) is using the home {directory}. "
            "Stop it with `mesh leave`, or pass another --home."
        ) from None


def merge_saved_options(options: JoinOptions, file: Path) -> JoinOptions:
    """Fill in omitted options from the previous join. Raise `ConfigurationError` if `file` is unreadable."""
    defaults = {name: value for name, value in load_saved_options(file).items() if not _is_set(getattr(options, name))}
    if "pools" in defaults:
        defaults["pools"] = tuple(defaults["pools"])
    return replace(options, **defaults)


def load_saved_options(file: Path) -> dict[str, Any]:
    """Return the options of the previous join. Raise `ConfigurationError` if `file` is unreadable."""
    try:
        saved = json.loads(file.read_text("utf-8"))
        return {name: saved[name] for name in SAVED_OPTIONS if name in saved}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError) as error:
        raise ConfigurationError(
            f"Cannot read the saved options in {file} ({error}). Delete the file and pass the options again."
        ) from None


def _is_set(value: object) -> bool:
    return value not in (None, "", ())


def save_options(options: JoinOptions, file: Path) -> None:
    """Save the options for the next join."""
    values = {name: getattr(options, name) for name in SAVED_OPTIONS if _is_set(getattr(options, name))}
    write_private(file, json.dumps(values).encode())


def _run(cli_options: JoinOptions, directory: Path) -> Path | None:
    """Run the agent. Return the environment of the new version if it stopped for an upgrade."""
    if cli_options.self_test:
        die_with_parent(os.getppid())
    lower_priority = lowers_priority()
    options = merge_saved_options(cli_options, directory / OPTIONS_FILE)
    resources = parse_resources(options)
    _configure_ollama_server(select_ollama_server(options.ollama_url))
    share, memory = resources.share, resources.memory
    configure_agent_logging(directory / "logs", on_stderr=options.plain_logs)
    identity = load_or_enroll(options, directory / "node")
    save_options(options, directory / OPTIONS_FILE)
    speed = get_core_speed(directory / "node" / "benchmark.json", get_cpu_model())
    gpus = find_gpus()
    dedicated = bool(options.dedicated)
    sandbox = select_sandbox(directory, memory)
    if reason := find_missing_requirement(sandbox.layer):
        logger.info("Tasks that use their notebook's files will run on other nodes, because %s", reason)
    quota = share.quota if share.throttled else None
    priority = probe_mechanism(CgroupLimits(dedicated, quota, memory, sandbox.limits.processes, lower_priority))
    logger.info("Task priority mechanism: %s", priority)
    info = collect_node_info(
        identity.name, share, memory, speed, gpus, options.site, resources.pools, dedicated, str(priority), str(sandbox)
    )
    agent_config = AgentConfig(
        home=directory,
        identity=identity,
        info=info,
        capacity=Capacity(share, memory),
        total_memory=psutil.virtual_memory().total,
        sandbox=sandbox,
        sandboxed=is_sandbox_acceptable(sandbox, bool(options.allow_unsandboxed)),
        dedicated=dedicated,
        sample_interval=config.get_seconds("agent.sample-interval"),
        idle_after=config.get_seconds("agent.idle-after"),
        displays=None if config.get("agent.displays") is None else config.get_list("agent.displays"),
        initial_events=() if cli_options.self_test else pop_upgrade_events(directory),
        self_test=cli_options.self_test,
        matmul_benchmark=bool(config.get("agent.matmul-benchmark")) and not cli_options.self_test,
    )
    logger.info(
        "Node %s: %d threads, relative speed %.2f, CPU %s",
        identity.name,
        share.threads,
        share.thread_speed,
        info.cpu_model,
    )

    async def serve() -> Path | None:
        with nullcontext(lambda _status: None) if options.plain_logs else open_status_line() as show_status:
            agent = create_agent(agent_config, gpus, Random(), show_status)
            await agent.run()
            return agent.upgrader.successor

    return asyncio.run(serve())


def load_or_enroll(options: JoinOptions, directory: Path) -> Identity:
    """Enroll the node if a token is given. Otherwise load its stored identity.

    Raises
    ------
    NotConnectedError
        If there is neither a token nor a stored identity.
    ConfigurationError
        If ``--ca`` is missing, or ``--name`` differs from the enrolled name.
    DriverError
        If the driver is unreachable or rejects the token.
    """
    stored = _check_enrollment(options, directory)
    if options.token:
        name = options.name or default_name(socket.gethostname())
        try:
            return try_candidates(
                _find_drivers(options),
                lambda address: enroll(address, options.ca, options.token, directory, name, (Role.NODE,)),
                "was found among the Tailscale peers" if options.tailscale else "was found on the local network",
            )
        except RequestRejectedError as error:
            known = () if stored is None else map(parse_address, (stored.driver, *stored.drivers))
            if stored is None or (options.host and parse_address(options.host) not in known):
                raise
            # Running the same join command again must work, although its token is used up.
            logger.warning("Ignoring the token because this machine is already enrolled as %s: %s", stored.name, error)
            return stored
    assert stored is not None  # noqa: S101 - checked by _check_enrollment
    return with_driver_address(stored, options.host) if options.host else stored


def _check_enrollment(options: JoinOptions, directory: Path) -> Identity | None:
    """Validate the enrollment options without contacting the driver. Return the stored identity, if any."""
    try:
        stored = load_identity(directory)
    except NotConnectedError:
        stored = None
    if options.token:
        if not options.ca:
            raise ConfigurationError("--token needs --ca. Copy the full command from `mesh up` or `mesh token create`.")
    elif stored is None:
        raise NotConnectedError(
            f"This machine has not joined a mesh (no credentials in {directory}). Run `mesh join HOST --token … "
            "--ca …`. Your administrator gets this command from `mesh token create --role node`."
        )
    elif options.name and options.name != stored.name:
        raise ConfigurationError(
            f"Cannot use --name {options.name!r}: this machine is already enrolled as {stored.name!r}. "
            "To rename it, join again with a new token."
        )
    return stored


def _find_drivers(options: JoinOptions) -> Iterable[str]:
    if options.host:
        return [options.host]
    if options.tailscale:
        return tailscale_drivers(tailscale_status())
    logger.info("Searching for the driver on the local network")
    return mdns_drivers(options.ca)


def check_name(name: str) -> None:
    """Raise `ConfigurationError` unless `name` is empty or a valid node name."""
    if name and not NAME_PATTERN.fullmatch(name):
        raise ConfigurationError(f"Invalid --name {name!r}: {NAME_RULE}, such as laptop-7.")


def default_name(hostname: str) -> str:
    """Derive a valid node name from a hostname."""
    cleaned = re.sub(r"[^a-z0-9-]+", "-", hostname.split(".")[0].lower()).strip("-")
    return cleaned[:63] or "node"  # the maximum length of a DNS label


def leave(home: Path, *, forget: bool) -> str:
    """Stop the agent gracefully and return the node's name. With `forget`, also delete the node's credentials.

    Raises
    ------
    AgentNotRunningError
        If no agent is running and there are no credentials to delete.
    ComputeMeshError
        If the agent does not exit in time.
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
            with file_lock(directory / "agent.lock"):  # the agent holds this lock until it exits
                break
        except LockHeldError:
            if time.monotonic() > deadline:
                raise ComputeMeshError(
                    f"The agent did not exit within {EXIT_TIMEOUT:g} s. Check its log in {home / 'logs'}."
                ) from None
            time.sleep(0.05)
    if forget:
        shutil.rmtree(directory)
    return name


def uninstall_agent(home: Path) -> list[str]:
    """Leave the mesh and remove the service, the agent's files and the installation.

    Files of a driver or notebook user in the same home are kept. Return a message for each item that was not removed.

    Raises
    ------
    ComputeMeshError
        If the agent does not exit, or this user lacks the permission to remove something.
    """
    for definition in list_services(home):
        uninstall(definition)
    with contextlib.suppress(AgentNotRunningError):
        leave(home, forget=True)
    for directory in (home / "node", home / "work", work_directory(home, 0, Layer.LANDLOCK), default_directory(home)):
        shutil.rmtree(directory, ignore_errors=True)
    for pattern in AGENT_FILES:
        for file in home.glob(pattern):
            file.unlink()
    for directory in (home / "logs", home):
        with contextlib.suppress(OSError):  # not empty
            directory.rmdir()
    notes = [f"Kept {home} because it contains files that do not belong to the agent"] if home.exists() else []
    installation = current_installation()
    if installation is None:
        return [*notes, "The Python package was installed manually. Remove it with `pip uninstall computemesh`"]
    try:
        installation.remove(get_install_paths(os.environ, is_root())[1])
    except OSError as error:
        raise ConfigurationError(
            f"Cannot remove {installation.directory} ({error.strerror}). Run this command as root."
        ) from None
    return notes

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
from computemesh.node_agent.deploy.install import is_root, own_installation, places
from computemesh.node_agent.deploy.upgrade import change_to, news_of
from computemesh.node_agent.logs import configure_agent_logging
from computemesh.node_agent.migration.helper.settings import find_user_directory
from computemesh.node_agent.monitor.gpu import find_gpus
from computemesh.node_agent.monitor.inventory import core_speed, cpu_model, node_facts
from computemesh.node_agent.platforms.linux.cgroups import Wanted, lowers_priority, mechanism
from computemesh.node_agent.platforms.processes import die_with_parent
from computemesh.node_agent.platforms.services import every_service, install, uninstall, usual_service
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


KEPT = ("dedicated", "threads", "cpu", "memory", "site", "pools")
"""What an owner says once."""


@dataclass(frozen=True, slots=True)
class Asked:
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
    service: bool
    tailscale: bool = False
    trial: bool = False


@dataclass(frozen=True, slots=True)
class Portion:
    """What the owner lends, read from the words."""

    share: CpuShare
    memory: int
    """Bytes."""
    pools: tuple[str, ...]


def portion_of(asked: Asked) -> Portion:
    """Read what is lent.

    Raises:
        ConfigurationError, InvalidRequirementError: a value is none.
    """
    import psutil

    return Portion(
        parse_cpu_share(psutil.cpu_count() or 1, asked.cpu, asked.threads),
        parse_memory_limit(psutil.virtual_memory().total, asked.memory),
        tuple(parse_requirement({"pool": pool}).pool for pool in asked.pools),
    )


def run_agent(asked: Asked, home: Path | None) -> None:
    """Run the agent that `asked` describes until it is stopped.

    Raises:
        ComputeMeshError: it cannot run, with the reason and what to do.
    """
    folder = home_directory(home)
    check_name(asked.name)
    with _alone(folder):
        successor = _run(asked, folder)
    if successor is not None:
        change_to(successor, folder, service=asked.service)


def join_in_background(asked: Asked, home: Path | None) -> str:
    """Join, have the system's service run the agent from now on, and return the node's name.

    Raises:
        ComputeMeshError: this machine runs no services (the token is not used up then), or it cannot join.
    """
    folder = home_directory(home)
    check_name(asked.name)
    service, manager = usual_service(folder)
    # One that runs already would hold the home, and go on as the version that it was.
    uninstall(manager)
    with _alone(folder):
        wishes = kept_wishes(asked, folder / "node" / "lending.json")
        portion_of(wishes)
        identity = identity_for(wishes, folder / "node")
        keep_wishes(wishes, folder / "node" / "lending.json")
    install(service, manager)
    return identity.name


@contextmanager
def _alone(folder: Path) -> Iterator[None]:
    try:
        with file_lock(folder / "node" / "agent.lock"):
            yield
    except LockHeldError as other:
        raise ConfigurationError(
            f"Another agent (process {other.holder or '?'}) runs with the home {folder}: stop it, or give this one "
            "its own --home"
        ) from None


def kept_wishes(asked: Asked, file: Path) -> Asked:
    """Return `asked` with what was said at an earlier join where nothing is said now.

    Raises:
        ConfigurationError: the file that keeps it cannot be read.
    """
    try:
        earlier = json.loads(file.read_text("utf-8"))
        found = {name: earlier[name] for name in KEPT if name in earlier and not _said(getattr(asked, name))}
    except FileNotFoundError:
        return asked
    except (OSError, ValueError, TypeError) as error:
        raise ConfigurationError(
            f"{file}, which keeps what you lend, cannot be read ({error}): remove it and say it again"
        ) from None
    if "pools" in found:
        found["pools"] = tuple(found["pools"])
    return replace(asked, **found)


def _said(value: object) -> bool:
    return value not in (None, "", ())


def keep_wishes(asked: Asked, file: Path) -> None:
    """Keep what the owner said of lending for the next join."""
    said = {name: getattr(asked, name) for name in KEPT if _said(getattr(asked, name))}
    write_private(file, json.dumps(said).encode())


def _run(given: Asked, folder: Path) -> Path | None:
    """Run the agent; return the environment of the version that is to follow it, if one is."""
    import psutil

    if given.trial:
        die_with_parent(os.getppid())
    lower_priority = lowers_priority()
    asked = kept_wishes(given, folder / "node" / "lending.json")
    portion = portion_of(asked)
    share, memory = portion.share, portion.memory
    configure_agent_logging(folder / "logs", on_stderr=asked.service)
    identity = identity_for(asked, folder / "node")
    keep_wishes(asked, folder / "node" / "lending.json")
    speed = core_speed(folder / "node" / "benchmark.json", cpu_model())
    gpus = find_gpus()
    dedicated = bool(asked.dedicated)
    house = select_sandbox(folder, memory, migratable_tasks=find_user_directory())
    quota = share.quota if share.throttled else None
    priority = mechanism(Wanted(dedicated, quota, memory, house.limits.processes, lower_priority))
    logger.info("kept from the owner's way by %s", priority)
    facts = node_facts(
        identity.name, share, memory, speed, gpus, asked.site, portion.pools, dedicated, str(priority), str(house)
    )
    plan = AgentConfig(
        home=folder,
        identity=identity,
        info=facts,
        allocation=Allocation(share, memory),
        total_memory=psutil.virtual_memory().total,
        sandbox=house,
        dedicated=dedicated,
        sample_interval=config.get_seconds("agent.sample-interval"),
        idle_after=config.get_seconds("agent.idle-after"),
        displays=None if config.get("agent.displays") is None else config.get_list("agent.displays"),
        initial_events=() if given.trial else news_of(folder),
        self_test=given.trial,
    )
    logger.info("node %s: %d threads at %.2f of %s", identity.name, share.threads, share.thread_speed, facts.cpu_model)

    async def serve() -> Path | None:
        with nullcontext(lambda _status: None) if asked.service else open_status_line() as show_status:
            agent = create_agent(plan, gpus, Random(), show_status)
            await agent.run()
            return agent.upgrader.successor

    return asyncio.run(serve())


def identity_for(asked: Asked, folder: Path) -> Identity:
    """Return the node's identity: the stored one, else a new one for the token.

    Raises:
        NotConnectedError: there is none and no token to get one.
        ConfigurationError: a token is given though this home is already enrolled as another node.
        DriverError: the driver cannot be reached or says no.
    """
    try:
        stored = load_identity(folder)
    except NotConnectedError:
        stored = None
    if asked.token:
        if not asked.ca:
            raise ConfigurationError("--token needs --ca sha256:… too: copy the join command that `mesh up` printed")
        name = asked.name or default_name(socket.gethostname())
        try:
            return try_candidates(
                _candidates(asked),
                lambda address: enroll(address, asked.ca, asked.token, folder, name, (Role.NODE,)),
                "is among Tailscale's peers" if asked.tailscale else "announces itself on this network",
            )
        except RequestRejectedError as error:
            if stored is None or (asked.host and parse_address(stored.driver) != parse_address(asked.host)):
                raise
            # The join command was used a second time, as people do: its token is spent, the machine is in the mesh.
            logger.warning("%s; this machine is enrolled as %s already and goes on as that", error, stored.name)
            return stored
    if stored is None:
        raise NotConnectedError(
            f"This machine is in no mesh yet ({folder} is empty): `mesh join HOST --token ID.SECRET --ca sha256:…`; "
            "your administrator makes the token with `mesh token create --role node`"
        )
    if asked.name and asked.name != stored.name:
        raise ConfigurationError(
            f"--name {asked.name!r}: this machine is already enrolled as {stored.name!r}; to rename it, join anew "
            "with a new token"
        )
    return with_driver_address(stored, asked.host) if asked.host else stored


def _candidates(asked: Asked) -> Iterable[str]:
    """Return where the driver may be: as said, else as it is found."""
    if asked.host:
        return [asked.host]
    if asked.tailscale:
        return tailscale_drivers(tailscale_status())
    logger.info("looking for the driver on this network")
    return mdns_drivers(asked.ca)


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


END_SECONDS = 30.0
OURS = ("policy.toml", "logs/agent.log*", "logs/worker.log*", "logs/launchd.log")
"""What an agent has in its home beside the folders `node` and `work`."""


def leave(home: Path, *, forget: bool) -> str:
    """Have the agent give all back, say goodbye and end; with `forget`, forget the mesh too. Return the node's name.

    Raises:
        AgentNotRunningError: none runs here, and there is nothing to forget.
        ComputeMeshError: it does not end.
    """
    folder = home / "node"
    try:
        name = str(send_command(folder, "leave")["name"])
    except AgentNotRunningError:
        if not forget or not (folder / "identity.json").exists():
            raise
        name = "This machine"
    deadline = time.monotonic() + END_SECONDS
    while True:
        try:
            with file_lock(folder / "agent.lock"):
                break
        except LockHeldError:
            if time.monotonic() > deadline:
                raise ComputeMeshError(
                    f"The agent was told to end and has not done so for {END_SECONDS:g} s: see its log"
                ) from None
            time.sleep(0.05)
    if forget:
        shutil.rmtree(folder)
    return name


def remove_everything(home: Path) -> list[str]:
    """Leave, and remove service, files and installation; return what is left to the owner to remove, a sentence each.

    What a driver or a notebook user has in the same home stays.

    Raises:
        ComputeMeshError: the agent does not end, or this user may not remove its service.
    """
    for manager in every_service(home):
        uninstall(manager)
    with contextlib.suppress(AgentNotRunningError):
        leave(home, forget=True)
    for folder in (home / "node", home / "work", work_directory(home, 0, Layer.LANDLOCK)):
        shutil.rmtree(folder, ignore_errors=True)
    for pattern in OURS:
        for file in home.glob(pattern):
            file.unlink()
    for folder in (home / "logs", home):
        with contextlib.suppress(OSError):
            folder.rmdir()
    left = [f"{home} holds more than this machine's agent, and stays"] if home.exists() else []
    installation = own_installation()
    if installation is None:
        return [*left, "This environment was not made by the driver's install script: `pip uninstall computemesh`"]
    try:
        installation.remove(places(os.environ, is_root())[1])
    except OSError as error:
        raise ConfigurationError(
            f"{installation.folder} cannot be removed ({error.strerror}): run this as root"
        ) from None
    return left

"""Runs a driver in the current process: home directory, ports, log files and signals."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import errno
import json
import logging.handlers
import os
import re
import signal
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Literal

from tornado.netutil import bind_sockets

from computemesh import config
from computemesh._version import __version__
from computemesh.driver.api.server import ApiServer
from computemesh.driver.auth.ca import open_authority
from computemesh.driver.auth.lockout import LockoutPolicy
from computemesh.driver.auth.rotation import AuthorityFollower
from computemesh.driver.auth.secret import open_secret
from computemesh.driver.auth.service import AuthConfig, LocalIdentity
from computemesh.driver.clusters.host import LocalHost
from computemesh.driver.clusters.router import raise_file_limit
from computemesh.driver.clusters.router_process import ROUTER_FILE, run_router, stop_router
from computemesh.driver.clusters.sandboxes import SchedulerSandboxes
from computemesh.driver.core import SCHEDULER_LOGGER, Driver
from computemesh.driver.dashboard.endpoint import DashboardEndpoint
from computemesh.driver.deploy.installer import InstallerService
from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.leadership.bundle import install_keys, read_bundle
from computemesh.driver.leadership.elector import Elector, name_candidate
from computemesh.driver.leadership.membership import LocalDriver
from computemesh.driver.nodes.announcement import announce
from computemesh.driver.process import DriverProcess, ProcessCallbacks
from computemesh.driver.routes import create_install_routes
from computemesh.driver.shutdown import find_socket_directory, stop_processes
from computemesh.driver.state.election import open_election
from computemesh.driver.state.errors import StoreUnavailableError
from computemesh.driver.state.model import DriverRecord
from computemesh.driver.state.recovery import check_home, has_authority, open_journal
from computemesh.driver.state.secret_files import list_secret_files
from computemesh.driver.state.storage import Storage, get_local_path, open_storage
from computemesh.driver.state.store import StateStore
from computemesh.environments.builder import EnvironmentBuilder, default_directory
from computemesh.exceptions import ConfigurationError, DriverError
from computemesh.net.address import format_address, parse_address, parse_networks
from computemesh.net.discovery import local_tailscale_address, local_tailscale_name, tailscale_status
from computemesh.sandbox.scheduler import SchedulerSandbox, check_hidden, choose_sandbox
from computemesh.sandbox.selection import configured_layer
from computemesh.sandbox.users import SandboxUsers
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity, load_identity, save_identity_metadata, write_private
from computemesh.utils.concurrency import LockHeldError, file_lock
from computemesh.utils.directories import remove_tree

logger = logging.getLogger(__name__)

LISTEN_CONFIG_FILE = Path("driver", "listen.json")
RESTORE_PREFIX = ".restore-"
"""Names the temporary directories of ``mesh restore`` in the home directory. Sandboxes omit its hidden entries."""
BACKLOG = 4096
"""Connections that can wait to be accepted. After a failover, all agents connect within seconds."""
WILDCARD_HOSTS = ("", "0.0.0.0", "::")  # noqa: S104 - only compared


@dataclass(frozen=True)
class ListenConfig:
    """The home directory and network addresses of a driver."""

    home: Path
    host: str
    """Address to listen on. Empty means all interfaces."""
    port: int
    scheduler_port: int
    name: str = ""
    """Host name or address advertised to nodes and users. Detected if empty."""
    dashboard: DashboardEndpoint | None = None
    state: str = field(default="", repr=False)
    """URL of the PostgreSQL database that several drivers share. Empty means SQLite in the home directory."""
    election: str = field(default="", repr=False)
    """URL of etcd. Empty means a lease in PostgreSQL."""
    storage: str = field(default="", repr=False)
    """fsspec URL of the files that several drivers share. Empty means the home directory."""


def load_listen_config(home: Path) -> ListenConfig | None:
    """Return the settings of the previous start, if any. Nodes and users expect the driver at the same address."""
    path = home / LISTEN_CONFIG_FILE
    try:
        data = json.loads(path.read_text("utf-8"))
        if dashboard := data["dashboard"]:
            dashboard = DashboardEndpoint(
                Path(dashboard["certificate"]), Path(dashboard["key"]), int(dashboard["port"])
            )
        urls = (str(data.get(key, "")) for key in ("state", "election", "storage"))
        return ListenConfig(
            home, str(data["host"]), int(data["port"]), int(data["scheduler_port"]), str(data["name"]), dashboard, *urls
        )
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigurationError(
            f"Cannot read {path} ({error}). Delete it and pass --host, --port and --scheduler-port again."
        ) from None


def save_listen_config(listen: ListenConfig) -> None:
    """Save the settings for the next start."""
    data = {key: value for key, value in asdict(listen).items() if key != "home"}
    write_private(listen.home / LISTEN_CONFIG_FILE, json.dumps(data, default=str).encode())


def use_tailscale(listen: ListenConfig) -> ListenConfig:
    """Return `listen` with this machine's Tailscale address and name. Tailscale must be connected."""
    status = tailscale_status()
    address = local_tailscale_address(status)
    return replace(listen, host=address, name=local_tailscale_name(status) or address)


def install_bundle(listen: ListenConfig, file: Path) -> ListenConfig:
    """Store the keys from the result of ``mesh drivers add``, and return `listen` with its URLs."""
    check_hidden(file, listen.home)
    bundle = read_bundle(file)
    with lock_home(listen.home):
        install_keys(bundle, listen.home / "driver")
    return replace(listen, state=bundle.state, election=bundle.election, storage=bundle.storage)


class HomeLockedError(ConfigurationError):
    """A driver is running in the home directory."""


@contextlib.contextmanager
def lock_home(home: Path) -> Iterator[None]:
    """Lock the home directory. Raise `HomeLockedError` if another driver holds the lock."""
    try:
        with file_lock(home / "driver" / "lock"):
            yield
    except LockHeldError as error:
        raise HomeLockedError(
            f"A driver (process {error.holder or '?'}) is using {home}. Stop it first, or check --home."
        ) from None


def remove_abandoned_restores(home: Path) -> None:
    """Delete the copies of the mesh's keys that a killed ``mesh restore`` has left. A running one holds a lock."""
    for staging in home.glob(f"{RESTORE_PREFIX}*"):
        with contextlib.suppress(LockHeldError), file_lock(staging / "lock"):
            remove_tree(staging)


def create_local_driver(listen: ListenConfig) -> LocalDriver:
    """Create the parts of a driver that do not depend on its role."""
    directory, host = listen.home / "driver", listen.name or _detect_address(listen.host)
    hidden = [listen.dashboard.key if listen.dashboard else None, get_local_path(listen.storage)]
    hidden += list_secret_files(os.environ, listen.state, listen.election)
    # A layer is a kind of sandbox, such as bubblewrap.
    sandbox = choose_sandbox(configured_layer("driver.sandbox"), listen.home, filter(None, hidden))
    sandboxes = SchedulerSandboxes(sandbox, SandboxUsers(directory / "sandbox-users.json"))
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    wheels = WheelStore(Storage(directory, listen.storage))
    builder = EnvironmentBuilder(default_directory(directory), sandboxes.run_build, wheels.fetch)
    addresses = format_address(host, listen.port), format_address(host, listen.scheduler_port)
    return LocalDriver(
        DriverRecord(*addresses, __version__, sandboxes.isolating),
        LocalHost(directory / "clusters", _ensure_socket_directory(directory), sandboxes, builder),
    )


def create_driver(
    listen: ListenConfig, now: datetime.datetime, local: LocalDriver | None = None, expected_term: int | None = None
) -> Driver:
    """Start a term, and create the leader's services without starting them.

    The first call for a home creates the journal, the CA and the identities. See `StateStore.start_term` for
    `expected_term`.
    """
    directory, local = listen.home / "driver", local or create_local_driver(listen)
    with contextlib.ExitStack() as undo:
        store = undo.enter_context(contextlib.closing(StateStore(listen.state))) if listen.state else None
        journal = undo.enter_context(contextlib.closing(open_journal(listen.home, store, expected_term)))
        auth = AuthConfig(
            address=local.record.address,
            authority=open_authority(directory, now),
            certificate_lifetime=datetime.timedelta(seconds=config.get_seconds("driver.certificate-lifetime")),
            max_clock_skew=config.get_seconds("driver.max-clock-skew"),
            enrollments_per_minute=config.get("driver.enrollments-per-minute"),
            local_identities=_list_identities(listen, local.record.address),
            lockout=LockoutPolicy(
                config.get("driver.token-lockout.attempts"),
                config.get_seconds("driver.token-lockout.window"),
                config.get_seconds("driver.token-lockout.duration"),
            ),
        )
        driver = Driver(directory, journal, auth, local, listen.storage)
        undo.pop_all()
    return driver


async def serve(
    listen: ListenConfig,
    ready: Callable[[Driver], None],
    stop: asyncio.Event,
    following: Callable[[str, SchedulerSandbox], None] = lambda leader, sandbox: None,
) -> int:
    """Run a driver until `stop` is set, and return the number of schedulers that it leaves running.

    Once the driver accepts connections, call `ready` if it is the leader, or `following` with the leader's address.
    """
    _check_settings(listen)
    directory, networks = listen.home / "driver", parse_networks(config.get_list("driver.allowed-networks"))
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(lock_home(listen.home))
        remove_abandoned_restores(listen.home)
        await stop_router(directory / ROUTER_FILE)
        scheduler_sockets = _bind(listen.host, listen.scheduler_port, "scheduler", "--scheduler-port")
        for sock in scheduler_sockets:
            stack.callback(sock.close)
        dashboard = listen.dashboard
        api_sockets = _bind(listen.host, listen.port, "driver", "--port")
        dashboard_sockets = _bind(listen.host, dashboard.port, "dashboard", "--ui-port") if dashboard else []
        local = create_local_driver(listen)
        local.host.adopt()
        stack.push_async_callback(_close_host, listen.home, local.host)
        is_new = not has_authority(listen.home)
        if (elector := _create_elector(listen, local.record, is_new)) is not None:
            stack.push_async_callback(asyncio.to_thread, elector.close)
        if listen.storage:
            with _tolerate_outage(listen, "storage", is_new):
                open_storage(directory, listen.storage, open_secret(directory).identifier, create=is_new)
        issue_identities = partial(_issue_identities, listen, local.record.address)
        callbacks = ProcessCallbacks(
            lambda own, term: create_driver(listen, datetime.datetime.now(datetime.UTC), own, term),
            partial(_renew_identities, listen, local.record.address),
            partial(_save_addresses, listen.home / "admin"),
            AuthorityFollower(directory, elector.store, issue_identities).update if elector else None,
            ready,
            lambda leader: following(leader, local.host.sandboxes.template),
        )
        process = DriverProcess(directory, local, elector, dashboard, callbacks, stop)
        router = asyncio.create_task(run_router(scheduler_sockets, local.host.sockets, directory / ROUTER_FILE))
        stack.push_async_callback(asyncio.wait, {router})
        stack.callback(router.cancel)
        stack.push_async_callback(process.resign, "the driver was stopped")
        if elector is None or is_new:  # No other driver can have the keys of a new mesh.
            await process.lead()
        else:
            issue_identities()
        identity = load_identity(directory)

        def get_pin() -> str:
            return open_authority(directory, datetime.datetime.now(datetime.UTC)).pin

        # An install command names one driver, and must still work when that driver is a follower.
        installer = InstallerService(identity, get_pin, 2 * config.get("driver.enrollments-per-minute"))
        process.api.add_follower_routes(create_install_routes(installer))
        # Browsers and new nodes have no client certificate.
        process.servers.append(ApiServer(process.api, identity.server_context(optional=True), networks))
        if dashboard is not None:
            process.servers.append(ApiServer(process.browser_api, dashboard.context(), networks))
        for server, sockets in zip(process.servers, (api_sockets, dashboard_sockets), strict=False):
            server.add_sockets(sockets)
            stack.callback(server.stop)
        # The pin is the fingerprint of the CA's public key.
        await stack.enter_async_context(_announce_if_enabled(listen, get_pin))
        save_listen_config(listen)
        await process.run()
    return local.host.count_running()


def run(
    listen: ListenConfig, ready: Callable[[Driver], None], following: Callable[[str, SchedulerSandbox], None]
) -> int:
    """Run `serve` in the foreground until SIGINT, SIGTERM or ``mesh down``."""

    async def main() -> int:
        stop = asyncio.Event()
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, stop.set)
        return await serve(listen, ready, stop, following)

    logging.getLogger("computemesh").addHandler(_create_log_handler(listen.home, "driver"))
    logging.raiseExceptions = False  # On a full disk, each message would print a traceback.
    config.apply_log_level()
    raise_file_limit()
    logging.getLogger("tornado").addHandler(_create_log_handler(listen.home, "http"))
    _open_scheduler_log(listen.home)
    return asyncio.run(main())


def _check_settings(listen: ListenConfig) -> None:
    if listen.port == listen.scheduler_port:
        raise ConfigurationError(
            f"The driver and the scheduler cannot both listen on port {listen.port}. Use another --scheduler-port."
        )
    if (listen.name and not re.fullmatch(r"[A-Za-z0-9._:-]+", listen.name)) or listen.name.count(":") == 1:
        raise ConfigurationError(f"Invalid --advertise {listen.name!r}. Use a host name or address, without a port.")
    if listen.state and "://" not in listen.state:  # The value is not shown, because it can contain a password.
        raise ConfigurationError("Invalid --state. Use a URL of the form postgresql://USER@HOST/DATABASE.")
    if listen.election and not listen.state:
        raise ConfigurationError("--election needs a database that the drivers share. Add --state postgresql://...")
    if listen.state and not listen.storage:
        raise ConfigurationError(
            "--state needs a place for uploaded files that all drivers can reach. "
            "Add --storage with a shared directory or an fsspec URL, such as s3://bucket/mesh."
        )


def _create_elector(listen: ListenConfig, record: DriverRecord, is_new: bool) -> Elector | None:
    if not listen.state:
        return None
    store, candidate, lease = StateStore(listen.state), name_candidate(record), config.get_seconds("driver.lease")
    election = open_election(listen.election, store, candidate, lease)
    with _tolerate_outage(listen, "state", is_new):
        check_home(listen.home, store)
        election.observe()  # This checks the credentials.
    return Elector(election, store, candidate, lease)


@contextlib.contextmanager
def _tolerate_outage(listen: ListenConfig, setting: Literal["state", "storage"], is_new: bool) -> Iterator[None]:
    """Only log the outage of a store that this driver has used before, because it may have schedulers to adopt."""
    try:
        yield
    except StoreUnavailableError as error:
        saved = None if is_new else load_listen_config(listen.home)
        if saved is None or getattr(saved, setting) != getattr(listen, setting):
            raise
        logger.warning("%s", error)


def _list_identities(listen: ListenConfig, address: str) -> tuple[LocalIdentity, LocalIdentity]:
    local_host = "127.0.0.1" if listen.host in WILDCARD_HOSTS else listen.host
    hosts = sorted({parse_address(address)[0], "127.0.0.1", "localhost", socket.gethostname()})
    return (
        LocalIdentity(listen.home / "driver", Role.DRIVER, address, hosts),
        LocalIdentity(listen.home / "admin", Role.ADMIN, format_address(local_host, listen.port), ()),
    )


def _issue_identities(listen: ListenConfig, address: str, replace_admin: bool = False) -> None:
    """Create or renew this machine's certificates without the state store."""
    now = datetime.datetime.now(datetime.UTC)
    authority = open_authority(listen.home / "driver", now)
    for own in _list_identities(listen, address):
        own.renew(authority, now, frozenset() if replace_admin and own.role is Role.ADMIN else None)


def _renew_identities(listen: ListenConfig, address: str, replace_admin: bool) -> Identity:
    directories = [own.directory for own in _list_identities(listen, address)]
    if replace_admin or any(load_identity(directory).renewal_due(time.time()) for directory in directories):
        _issue_identities(listen, address, replace_admin)
    return load_identity(listen.home / "admin")


def _save_addresses(directory: Path, addresses: tuple[str, ...]) -> None:
    identity = load_identity(directory)
    if addresses and addresses != identity.drivers:
        save_identity_metadata(replace(identity, drivers=addresses))


async def _close_host(home: Path, host: LocalHost) -> None:
    await host.close()
    if not host.count_running():  # Otherwise the router must keep them reachable.
        await stop_processes(home, graceful=False)


def _announce_if_enabled(listen: ListenConfig, pin: Callable[[], str]) -> contextlib.AbstractAsyncContextManager[None]:
    # Multicast DNS responses reach the whole link, so they cannot be limited to the allowed networks.
    if not config.get("driver.announce") or config.get_list("driver.allowed-networks"):
        return contextlib.nullcontext()
    # Overlay networks such as Tailscale have no multicast, so their address is announced on the other interfaces.
    return announce(_detect_address(listen.host), listen.port, pin, "" if listen.name else listen.host)


def _detect_address(listen_host: str) -> str:
    """Return the address at which other machines most likely reach this one."""
    if listen_host not in WILDCARD_HOSTS:
        return listen_host
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock, contextlib.suppress(OSError):
        # Connecting a UDP socket only queries the routing table. RFC 5737 reserves this address.
        sock.connect(("192.0.2.1", 9))
        return str(sock.getsockname()[0])
    return "127.0.0.1"


def _bind(host: str, port: int, component: str, option: str) -> list[socket.socket]:
    try:
        return bind_sockets(port, host or None, backlog=BACKLOG, reuse_port=False)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise DriverError(
                f"Port {port} for the {component} is in use. Free it, or use another {option}. If a stopped driver "
                "with another --home has left schedulers running, run `mesh down` with that home."
            ) from None
        raise DriverError(
            f"The {component} cannot listen on {host or 'all addresses'}, port {port}: {error.strerror}. "
            f"Check --host and {option}."
        ) from None


def _ensure_socket_directory(directory: Path) -> Path:
    """Return the directory for the schedulers' Unix sockets.

    It is a temporary directory, because socket paths are limited to about 100 bytes. A symlink in `directory` lets the
    next driver find a scheduler that outlived this driver.
    """
    if (target := find_socket_directory(directory)) is not None:
        return target
    link = directory / "sockets"
    target = Path(tempfile.mkdtemp(prefix="computemesh-"))
    link.unlink(missing_ok=True)
    link.symlink_to(target)
    return target


def _create_log_handler(home: Path, name: str) -> logging.Handler:
    path = home / "logs" / f"{name}.log"
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    handler = logging.handlers.RotatingFileHandler(path, maxBytes=10_000_000, backupCount=5, encoding="utf-8")
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    return handler


def _open_scheduler_log(home: Path) -> None:
    """Copy the schedulers' output to ``scheduler.log``."""
    handler, log = _create_log_handler(home, "scheduler"), logging.getLogger(SCHEDULER_LOGGER)
    handler.setFormatter(logging.Formatter("%(message)s"))
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    log.propagate = False

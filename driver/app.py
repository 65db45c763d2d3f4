"""Runs a driver in the current process: home directory, ports, log files and signals."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import errno
import json
import logging.handlers
import os
import shutil
import signal
import socket
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from tornado.netutil import bind_sockets

from computemesh import config
from computemesh.driver.api.server import ApiServer
from computemesh.driver.auth.ca import open_authority
from computemesh.driver.auth.lockout import LockoutPolicy
from computemesh.driver.auth.service import AuthConfig, LocalIdentity
from computemesh.driver.clusters.router import raise_file_limit
from computemesh.driver.clusters.router_process import run_router, stop_previous_router
from computemesh.driver.clusters.sandboxes import SchedulerSandboxes
from computemesh.driver.core import Driver, SchedulerConfig
from computemesh.driver.dashboard.endpoint import DashboardEndpoint
from computemesh.driver.nodes.announcement import announce
from computemesh.driver.routes import create_api_application, create_dashboard_application
from computemesh.driver.state.recovery import open_journal
from computemesh.driver.state.storage import get_local_path
from computemesh.exceptions import ConfigurationError, DriverError
from computemesh.net.address import format_address, parse_networks
from computemesh.net.discovery import local_tailscale_address, local_tailscale_name, tailscale_status
from computemesh.sandbox.scheduler import choose_sandbox
from computemesh.sandbox.selection import configured_layer
from computemesh.sandbox.users import SandboxUsers
from computemesh.security.certificates import Role
from computemesh.security.credentials import write_private
from computemesh.utils.concurrency import LockHeldError, file_lock

LISTEN_CONFIG_FILE = Path("driver", "listen.json")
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


@contextlib.contextmanager
def lock_home(home: Path) -> Iterator[None]:
    """Lock the home directory. Raise `ConfigurationError` if another driver holds the lock."""
    try:
        with file_lock(home / "driver" / "lock"):
            yield
    except LockHeldError as error:
        raise ConfigurationError(
            f"Another driver (process {error.holder or '?'}) is using {home}. Stop it, or use another --home."
        ) from None


def create_driver(listen: ListenConfig, now: datetime.datetime) -> Driver:
    """Create a driver without starting it. The first call for a home creates the journal, CA and identities."""
    home, directory = listen.home, listen.home / "driver"
    hidden = [listen.dashboard.key if listen.dashboard else None, get_local_path(listen.storage)]
    # A layer is a kind of sandbox, such as bubblewrap.
    sandbox = choose_sandbox(configured_layer("driver.sandbox"), home, filter(None, hidden))
    journal = open_journal(home)
    host = listen.name or _detect_address(listen.host)
    address = format_address(host, listen.port)
    local_host = "127.0.0.1" if listen.host in WILDCARD_HOSTS else listen.host
    driver_hosts = sorted({host, "127.0.0.1", "localhost", socket.gethostname()})
    auth = AuthConfig(
        address=address,
        authority=open_authority(directory, now),
        certificate_lifetime=datetime.timedelta(seconds=config.get_seconds("driver.certificate-lifetime")),
        max_clock_skew=config.get_seconds("driver.max-clock-skew"),
        enrollments_per_minute=config.get("driver.enrollments-per-minute"),
        local_identities=(
            LocalIdentity(directory, Role.DRIVER, address, driver_hosts),
            LocalIdentity(home / "admin", Role.ADMIN, format_address(local_host, listen.port), ()),
        ),
        lockout=LockoutPolicy(
            config.get("driver.token-lockout.attempts"),
            config.get_seconds("driver.token-lockout.window"),
            config.get_seconds("driver.token-lockout.duration"),
        ),
    )
    sandboxes = SchedulerSandboxes(sandbox, SandboxUsers(directory / "sandbox-users.json"))
    schedulers = SchedulerConfig(
        host, listen.scheduler_port, _ensure_socket_directory(directory), sandboxes, _get_scheduler_logger(home)
    )
    return Driver(directory, journal, auth, schedulers, listen.storage)


async def serve(listen: ListenConfig, ready: Callable[[Driver], None], stop: asyncio.Event) -> None:
    """Run a driver until `stop` is set. Call `ready` once the driver accepts connections."""
    if listen.port == listen.scheduler_port:
        raise ConfigurationError(
            f"The driver and the scheduler cannot both listen on port {listen.port}. Use another --scheduler-port."
        )
    networks = parse_networks(config.get_list("driver.allowed-networks"))
    with lock_home(listen.home):
        router_file = listen.home / "driver" / "router.pid"
        await stop_previous_router(router_file)
        scheduler_sockets = _bind(listen.host, listen.scheduler_port, "scheduler", "--scheduler-port")
        dashboard = listen.dashboard
        api_sockets = _bind(listen.host, listen.port, "driver", "--port")
        dashboard_sockets = _bind(listen.host, dashboard.port, "dashboard", "--ui-port") if dashboard else []
        driver = create_driver(listen, datetime.datetime.now(datetime.UTC))
        application = create_api_application(driver, dashboard)
        context = driver.identity.server_context(optional=True)  # browsers and new nodes have no client certificate
        servers = [ApiServer(application, context, networks)]
        servers[0].add_sockets(api_sockets)
        if dashboard is not None:
            servers.append(ApiServer(create_dashboard_application(driver), dashboard.context(), networks))
            servers[1].add_sockets(dashboard_sockets)
        sockets = driver.clusters.context.sockets
        router = asyncio.create_task(run_router(scheduler_sockets, sockets, router_file))
        try:
            await driver.start()
            # The pin is the fingerprint of the CA's public key.
            async with _announce_if_enabled(listen, lambda: driver.auth.settings.authority.pin):
                save_listen_config(listen)
                ready(driver)
                await stop.wait()
        finally:
            for server in servers:
                server.stop()
                await server.close_all_connections()
            await driver.stop()
            router.cancel()
            await asyncio.wait({router})
            for sock in scheduler_sockets:
                sock.close()
            shutil.rmtree(sockets, ignore_errors=True)


def run(listen: ListenConfig, ready: Callable[[Driver], None]) -> None:
    """Run a driver in the foreground until SIGINT or SIGTERM."""

    async def main() -> None:
        stop = asyncio.Event()
        for signum in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(signum, stop.set)
        await serve(listen, ready, stop)

    logging.getLogger("computemesh").addHandler(_create_log_handler(listen.home, "driver"))
    config.apply_log_level()
    raise_file_limit()
    logging.getLogger("tornado").addHandler(_create_log_handler(listen.home, "http"))
    asyncio.run(main())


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
        return bind_sockets(port, host or None, reuse_port=False)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise DriverError(f"Port {port} for the {component} is in use. Free it, or use another {option}.") from None
        raise DriverError(
            f"The {component} cannot listen on {host or 'all addresses'}, port {port}: {error.strerror}. "
            f"Check --host and {option}."
        ) from None


def _ensure_socket_directory(directory: Path) -> Path:
    """Return the directory for the schedulers' Unix sockets.

    It is a temporary directory, because socket paths are limited to about 100 bytes. A symlink in `directory` lets the
    next driver find a scheduler that outlived this driver.
    """
    link = directory / "sockets"
    with contextlib.suppress(OSError):
        target = link.readlink()
        if target.lstat().st_uid == os.getuid():
            return target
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


def _get_scheduler_logger(home: Path) -> logging.Logger:
    """Return the logger that copies the schedulers' output to ``scheduler.log``."""
    logger = logging.getLogger("computemesh.scheduler_log")
    logger.propagate = False
    if not logger.handlers:
        handler = _create_log_handler(home, "scheduler")
        handler.setFormatter(logging.Formatter("%(message)s"))
        logger.addHandler(handler)
        logger.setLevel(logging.INFO)
    return logger

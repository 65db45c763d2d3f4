"""Starts a driver in this process: home, lock, CA, ports, logs; runs until it is told to stop."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import errno
import json
import logging
import logging.handlers
import os
import signal
import socket
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tornado import httpserver, web

from computemesh import config
from computemesh.driver.api.install import version_routes
from computemesh.driver.api.rest import LARGEST_BODY, Unknown, routes
from computemesh.driver.api.websockets import AgentSocket, FeedSocket
from computemesh.driver.auth.ca import SignedCertificate, ensure_identity, open_authority
from computemesh.driver.auth.service import AuthConfig
from computemesh.driver.core import Driver, DriverSettings
from computemesh.driver.dashboard.feed import Feed, Topics
from computemesh.driver.dashboard.handlers import DashboardEndpoint, browser_routes, create_dashboard_server, lab_routes
from computemesh.driver.deploy.rolling_upgrade import UpgradeService
from computemesh.driver.nodes.announcement import announce
from computemesh.driver.nodes.registry import HeartbeatConfig
from computemesh.driver.scheduler.process import STATE_FILE, SchedulerProcess
from computemesh.driver.scheduler.supervisor import SchedulerConfig
from computemesh.driver.state.recovery import open_journal
from computemesh.exceptions import ConfigurationError, DriverError
from computemesh.net.discovery import local_tailscale_address, local_tailscale_name, tailscale_status
from computemesh.sandbox.scheduler import choose_sandbox
from computemesh.sandbox.selection import configured_layer
from computemesh.security.certificates import Role
from computemesh.security.credentials import load_identity, write_private
from computemesh.utils.concurrency import LockHeldError, file_lock

logger = logging.getLogger("computemesh.driver")


@dataclass(frozen=True)
class ListenConfig:
    """Where a driver lives and listens."""

    home: Path
    host: str
    """Address to listen on; empty: all."""
    port: int
    scheduler_port: int
    name: str = ""
    """Name or address that others are told; empty: the best known address. It is one that they can reach `host` by."""
    dashboard: DashboardEndpoint | None = None
    """Where browsers find the page that shows the mesh, beside the driver's own port."""


def load_listen_config(home: Path) -> ListenConfig | None:
    """Return where this home's driver listened last, since its nodes and users look for it there.

    Raises:
        ConfigurationError: the file that says so cannot be read.
    """
    file = home / "driver" / "place.json"
    try:
        told = json.loads(file.read_text("utf-8"))
        name = str(told.get("name", ""))
        page = told.get("page")
        public = DashboardEndpoint(Path(page["certificate"]), Path(page["key"]), int(page["port"])) if page else None
        return ListenConfig(home, str(told["host"]), int(told["port"]), int(told["scheduler_port"]), name, public)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigurationError(
            f"{file} cannot be read ({error}): remove it and give --host, --port and --scheduler-port again"
        ) from None


def save_listen_config(place: ListenConfig) -> None:
    """Keep where the driver listens for its next start."""
    told: dict[str, Any] = {
        "host": place.host, "port": place.port, "scheduler_port": place.scheduler_port, "name": place.name
    }  # fmt: skip
    if (page := place.dashboard) is not None:
        told["page"] = {"certificate": str(page.certificate), "key": str(page.key), "port": page.port}
    write_private(place.home / "driver" / "place.json", json.dumps(told).encode())


def use_tailscale(place: ListenConfig) -> ListenConfig:
    """Return `place` listening on this machine's address in Tailscale's network, under its name there.

    Raises:
        ConfigurationError: Tailscale is not here, or not connected.
    """
    status = tailscale_status()
    return replace(
        place,
        host=local_tailscale_address(status),
        name=local_tailscale_name(status) or local_tailscale_address(status),
    )


def reachable_host(listening: str) -> str:
    """Return the address that other machines use to reach this one, best known."""
    if listening and listening not in ("0.0.0.0", "::"):  # noqa: S104 - compared, not bound
        return listening
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe, contextlib.suppress(OSError):
        # No packet is sent: connecting a datagram socket only asks the routing table. RFC 5737 documentation address.
        probe.connect(("192.0.2.1", 9))
        found: str = probe.getsockname()[0]
        return found
    return "127.0.0.1"


@contextlib.contextmanager
def lock_home(home: Path) -> Iterator[None]:
    """Hold the home for one driver.

    Raises:
        ConfigurationError: another driver holds it.
    """
    try:
        with file_lock(home / "driver" / "lock"):
            yield
    except LockHeldError as other:
        raise ConfigurationError(
            f"Another driver (process {other.holder or '?'}) runs with the home {home}: stop it, or give another --home"
        ) from None


def log_to(home: Path, name: str) -> logging.Handler:
    """Return a handler for ``<home>/logs/<name>.log``, rotated at 10 MB, five kept."""
    folder = home / "logs"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    handler = logging.handlers.RotatingFileHandler(
        folder / f"{name}.log", maxBytes=10_000_000, backupCount=5, encoding="utf-8"
    )
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    return handler


def _free(host: str, port: int, what: str, option: str) -> list[socket.socket]:
    from tornado.netutil import bind_sockets

    try:
        return bind_sockets(port, host or None, reuse_port=False)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise DriverError(f"Port {port} for {what} is in use: free it, or give another with {option}") from None
        raise DriverError(f"{what} cannot listen on {host or 'all addresses'}, port {port}: {error.strerror}") from None


def folder_of_sockets(folder: Path) -> Path:
    """Return where the driver of `folder` meets its scheduler: where one waits that has outlived a driver.

    It is elsewhere, as a Unix socket's path holds at most about 100 bytes.
    """
    way = folder / "sockets"
    with contextlib.suppress(OSError):
        found = way.readlink()
        if found.lstat().st_uid == os.getuid():
            return found
    made = Path(tempfile.mkdtemp(prefix="computemesh-"))
    way.unlink(missing_ok=True)
    way.symlink_to(made)
    return made


def create_driver(place: ListenConfig, now: datetime.datetime) -> Driver:
    """Return a driver of this home, not started; makes CA, identities and journal at the first time."""
    sandbox = choose_sandbox(
        configured_layer("driver.sandbox"), place.home, [place.dashboard.key] if place.dashboard else []
    )
    folder = place.home / "driver"
    journal = open_journal(place.home)
    authority = open_authority(folder, now)
    host = place.name or reachable_host(place.host)
    address = f"[{host}]:{place.port}" if ":" in host else f"{host}:{place.port}"
    hosts = sorted({host, "127.0.0.1", "localhost", socket.gethostname()})
    local = "127.0.0.1" if place.host in ("", "0.0.0.0", "::") else place.host  # noqa: S104 - compared, not bound
    wanted = (
        (folder, Role.DRIVER, "driver", address, hosts),
        (place.home / "admin", Role.ADMIN, "admin", f"{local}:{place.port}", ["localhost"]),
        # No real host name: browsers and Prometheus identify the driver by host name, not by role.
        (place.home / "scheduler", Role.SCHEDULER, "scheduler", address, ["scheduler.invalid"]),
    )

    def renew_own(now: datetime.datetime, valid: frozenset[str] | None) -> list[tuple[SignedCertificate, Role, str]]:
        """Sign the driver's own certificates anew where half of their life is over or they are not `valid`."""
        signed = []
        for place_of, role, name, reached, names in wanted:
            _, granted = ensure_identity(authority, place_of, role, name, reached, names, now, valid)
            if granted is not None:
                signed.append((granted, role, name))
        return signed

    first = renew_own(now, None)
    identity = load_identity(folder)
    beat = config.get_seconds("driver.heartbeat-interval")
    scheduler_log = logging.getLogger("computemesh.scheduler_log")
    scheduler_log.propagate = False
    if not scheduler_log.handlers:
        handler = log_to(place.home, "scheduler")
        handler.setFormatter(logging.Formatter("%(message)s"))
        scheduler_log.addHandler(handler)
        scheduler_log.setLevel(logging.INFO)
    sockets = folder_of_sockets(folder)
    listen = place.host or "0.0.0.0"  # noqa: S104 - what an administrator asked for; TLS with client certificates
    settings = DriverSettings(
        identity=identity,
        rights=AuthConfig(
            name=identity.name,
            address=identity.driver,
            authority=authority,
            certificate_lifetime=datetime.timedelta(seconds=config.get_seconds("driver.certificate-lifetime")),
            clock_skew=config.get_seconds("driver.max-clock-skew"),
            enrol_per_minute=config.get("driver.enrollments-per-minute"),
        ),
        child=SchedulerConfig(
            place.home / "scheduler",
            f"tls://{f'[{listen}]' if ':' in listen else listen}:{place.scheduler_port}",
            sockets / "scheduler",
            scheduler_log,
            sandbox,
            folder / STATE_FILE,
        ),
        patience=HeartbeatConfig(beat, config.get("driver.suspected-after"), config.get("driver.dead-after")),
        history=int(config.get_seconds("driver.metrics-retention")),
        ledger=place.home / "driver" / "ledger.sqlite",
        owner_rules=place.home / "driver" / "policy.toml",
    )
    driver = Driver(settings, journal, renew_own)
    driver.rights.took_over(first)
    return driver


async def serve(place: ListenConfig, ready: Callable[[Driver], None], stop: asyncio.Event) -> None:
    """Run a driver until `stop` is set; `ready` is called once it listens and its scheduler does.

    Raises:
        ComputeMeshError: it cannot start, with the reason.
    """
    if place.port == place.scheduler_port:
        raise ConfigurationError(
            f"The driver and the scheduler cannot both listen on port {place.port}: give another with --scheduler-port"
        )
    with lock_home(place.home):
        previous = SchedulerProcess.find(place.home / "driver" / STATE_FILE)
        if previous is None or not previous.running:
            # The scheduler's port is tried now for a clear message; the child binds it itself.
            for taken in _free(place.host, place.scheduler_port, "the scheduler", "--scheduler-port"):
                taken.close()
        sockets = _free(place.host, place.port, "the driver", "--port")
        page_sockets = _free(place.host, place.dashboard.port, "the page", "--ui-port") if place.dashboard else []
        driver = create_driver(place, datetime.datetime.now(datetime.UTC))
        feed = Feed(driver.lately, driver.limits, driver.child.request, Topics(driver).make)
        upgrades = UpgradeService(driver)
        websockets: list[Any] = [
            (r"/v1/agent", AgentSocket, {"driver": driver}),
            (r"/v1/feed", FeedSocket, {"driver": driver, "feed": feed}),
        ]
        pages = browser_routes(driver, feed, place.dashboard)
        application = web.Application(
            [*routes(driver), *lab_routes(driver), *version_routes(driver, upgrades), *websockets, *pages],
            log_function=_log_request,
            websocket_max_message_size=LARGEST_BODY,
            default_handler_class=Unknown,
            default_handler_args={"driver": driver},
        )
        context = driver.settings.identity.server_context(optional=True)
        server = httpserver.HTTPServer(
            application, ssl_options=context, max_body_size=LARGEST_BODY, max_header_size=65536
        )
        server.add_sockets(sockets)
        servers = [server]
        if place.dashboard is not None:
            servers.append(create_dashboard_server(place.dashboard, pages))
            servers[-1].add_sockets(page_sockets)
        await driver.start()
        announcing = contextlib.AsyncExitStack()
        if config.get("driver.announce"):
            pin = driver.settings.rights.authority.pin
            # A network such as Tailscale's carries no multicast: its address is told on the others.
            listening = "" if place.name else place.host
            await announcing.enter_async_context(announce(reachable_host(place.host), place.port, pin, listening))
        try:
            started = asyncio.create_task(driver.child.started.wait())
            stopped = asyncio.create_task(stop.wait())
            await asyncio.wait({started, stopped}, return_when=asyncio.FIRST_COMPLETED)
            if not stop.is_set():
                save_listen_config(place)
                ready(driver)
            await stopped
            started.cancel()
        finally:
            await announcing.aclose()
            for each in servers:
                each.stop()
            feed.stop()
            upgrades.stop()
            for each in servers:
                await each.close_all_connections()
            await driver.stop()
            driver.settings.child.socket.parent.rmdir()


def _log_request(handler: Any) -> None:
    if handler.get_status() >= 500:
        logger.error("%s %s: %d", handler.request.method, handler.request.path, handler.get_status())


def run(place: ListenConfig, ready: Callable[[Driver], None]) -> None:
    """Run a driver in the foreground until SIGINT or SIGTERM."""

    async def main() -> None:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            try:
                loop.add_signal_handler(number, stop.set)
            except NotImplementedError:  # Windows has no signal handlers on its loop
                signal.signal(number, lambda *_: loop.call_soon_threadsafe(stop.set))
        await serve(place, ready, stop)

    root = logging.getLogger("computemesh")
    root.addHandler(log_to(place.home, "driver"))
    config.apply_log_level()
    logging.getLogger("tornado").addHandler(log_to(place.home, "http"))
    asyncio.run(main())

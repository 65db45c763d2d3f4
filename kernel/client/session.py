"""This process's use of one cluster: starting it, holding its credentials and keeping its environment up to date."""

from __future__ import annotations

import logging
import os
import shutil
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from cryptography import x509

from computemesh.environments.capture import CapturedEnvironment, capture_environment, upload_wheels
from computemesh.environments.compatibility import merge_environments
from computemesh.environments.forwarding import EnvForwarding
from computemesh.exceptions import (
    AuthenticationError,
    ClusterStartError,
    ComputeMeshError,
    DriverError,
    DriverUnreachableError,
    RequestRejectedError,
)
from computemesh.kernel.client.named_environment import load_named_environment
from computemesh.kernel.client.renewal import CertificateRenewer
from computemesh.kernel.display.cluster import STATUS_DELAY, StatusLine, describe_wait
from computemesh.kernel.display.progress import RECONNECTING
from computemesh.kernel.workspace.export import ServerProcess, select_workspace
from computemesh.models.clusters import AllocationState, ClusterInfo, ClusterOptions, ClusterPhase, ClusterRequest
from computemesh.models.environment import EnvironmentSpec
from computemesh.net.api_client import DriverClient
from computemesh.net.reconnect import ReconnectState
from computemesh.net.resumable import ResumableComm
from computemesh.runtime.env_vars import EnvVars
from computemesh.security.credentials import Identity
from computemesh.security.dask_tls import ClusterSecurity, save_cluster_credentials
from computemesh.utils.errors import log_and_suppress
from computemesh.workspace.grants import grant

logger = logging.getLogger(__name__)

REQUEST_TIMEOUT = 30.0
"""Seconds to wait for a driver that has already responded once."""
STATUS_TIMEOUT = 2.0
"""Seconds to wait for a response that is only displayed."""
START_TIMEOUT = 180.0
"""Seconds for which a starting scheduler may report no progress."""
STALE_ERROR_TIMEOUT = 3.0
"""Seconds after a request in which a node's error can still be that of the previous build."""
RETRY_INTERVAL = 30.0
"""Seconds until added packages are sent again if the driver was unreachable."""
ALLOCATION_TIMEOUT, WORKER_TIMEOUT = 2.0, 30.0
"""Seconds for which a new client waits for the first allocation, and for workers that are starting."""
LONG_POLL = 0.5  # seconds
BUSY_POLL_INTERVAL, IDLE_POLL_INTERVAL = 1.0, 30.0  # seconds
MOVE_POLL_INTERVAL = 2.0
"""Seconds between requests for the address of a scheduler that can move to another driver."""
MISSING_WHEELS = 428
RESTART_WARNING = (
    "A package was upgraded, downgraded or replaced. Your cluster keeps its present packages. "
    "Restart the kernel to use the new ones."
)

_printed_notices: set[str] = set()


class ClusterSession:
    """The client's state for one cluster. If the cluster is stopped, `start` replaces it with a new one.

    Parameters
    ----------
    identity : Identity
    name : str
    options : ClusterOptions or None
        See `ClusterRequest`.
    environment : str, EnvironmentSpec or None
        A string is the name of a stored environment. None captures the environment of this interpreter, and follows
        its changes.
    timeout : float
        Seconds to wait for the first response of the driver.

    Attributes
    ----------
    info : ClusterInfo
        The driver's latest description of the cluster.
    security : ClusterSecurity
    """

    info: ClusterInfo
    security: ClusterSecurity

    def __init__(
        self,
        identity: Identity,
        name: str,
        options: ClusterOptions | None,
        environment: str | EnvironmentSpec | None,
        timeout: float,
    ) -> None:
        probe = DriverClient(identity, timeout=timeout)
        probe.status()  # Fails fast if the mesh is unreachable. The later requests can take longer.
        self.identity, self.name, self.timeout = probe.identity, name, timeout
        self._options = options
        if isinstance(environment, str):
            environment = load_named_environment(self.driver, environment)
        self._follows_interpreter = environment is None
        self._path_stamp = _stamp_search_path()
        self._environment = _capture() if environment is None else CapturedEnvironment(environment, {})
        self.workspace = select_workspace()
        self._file_server: ServerProcess | None = None
        self._next_update = 0.0
        self._reported: set[str] = set()
        self._interrupted: set[ResumableComm] = set()
        self._locations: dict[str, str] = {}
        """The `ClusterInfo.scheduler` for which each cluster's credentials were last fetched."""
        self.env_vars = EnvForwarding()
        self._lock = threading.RLock()
        self._directory = Path(tempfile.mkdtemp(prefix="computemesh-cluster-"))
        self._remove_directory = weakref.finalize(self, _remove_directory, self._directory, os.getpid())
        self._renew_at = float("inf")
        self._closed = threading.Event()
        self._renewer = CertificateRenewer(identity)
        self._status_lock = threading.Lock()
        self._status_line: StatusLine | None = None
        self._waiting_since: float | None = None
        self.info = ClusterInfo("", identity.name, name)
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        self._renewer.start()
        threading.Thread(target=self._monitor, name="computemesh-cluster", daemon=True).start()

    @property
    def driver(self) -> DriverClient:
        """A client of the driver's API."""
        return DriverClient(self.identity, timeout=max(self.timeout, REQUEST_TIMEOUT))

    @property
    def reconnecting(self) -> bool:
        """Whether a client is waiting for the network, in order to resume its connection to the scheduler."""
        return bool(self._interrupted)

    def start(self) -> None:
        """Start or reuse the cluster, wait for its scheduler and fetch credentials.

        Raises
        ------
        ClusterStartError
            If the environment cannot be built, or the scheduler does not start.
        DriverError
            If the driver is unreachable or refuses the cluster.
        """
        with self._lock, StatusLine() as line:
            if self.workspace is not None:
                grant(self.identity.name, self.workspace.spec)
            info = self._request(self._environment, self._options, line)
            info = self._wait_for_environment(self._environment, info, line)
            security, self._renew_at = self.fetch_credentials(info.id)
            self.info, self.security = info, security
            self._start_file_server()

    def _start_file_server(self) -> None:
        previous = self._file_server
        if self.workspace is None:
            return
        if previous is not None:
            if previous.running and previous.credentials == self.security.directory:
                return
            previous.stop()
        self._file_server = ServerProcess(self.workspace, self.security.directory)

    def share_workspace(self) -> None:
        """Wait until nodes can use this client's files, and say once which files these are."""
        if self.workspace is not None and self._file_server is not None:
            self._file_server.wait_until_connected()
            if (notice := self.workspace.describe()) not in _printed_notices:
                _printed_notices.add(notice)
                print(notice, file=sys.stderr)

    def _request(
        self, captured: CapturedEnvironment, options: ClusterOptions | None, line: StatusLine, cluster: str = ""
    ) -> ClusterInfo:
        workspace = None if self.workspace is None else self.workspace.spec
        request = ClusterRequest(captured.spec, self.name, options, cluster or self.info.id, workspace)
        try:
            return self.driver.start_cluster(request)
        except RequestRejectedError as error:
            if error.status != MISSING_WHEELS:
                raise
            if not self._follows_interpreter:
                raise ClusterStartError(
                    f"The environment needs wheels that the driver does not have ({error}). Remove these packages "
                    "from `environment`, or omit that argument to use the packages of this interpreter."
                ) from None
        upload_wheels(self.driver, captured, line.show)
        return self.driver.start_cluster(request)

    def _wait_for_environment(
        self, captured: CapturedEnvironment, requested: ClusterInfo, line: StatusLine
    ) -> ClusterInfo:
        """Wait until the scheduler has the packages of `captured`. `requested` is the response to their request.

        Another kernel can request packages at the same time. Its request can clear the error of this one, and its
        failure cancels this one. The request is therefore repeated until it succeeds, or fails twice.
        """
        failures = 0
        while True:
            info = self._wait_for_scheduler(requested, line)
            if not info.error and info.environment == requested.environment:
                return info
            failures += bool(info.error)
            if info.phase is ClusterPhase.FAILED or failures == 2:
                raise ClusterStartError(f"Cluster {info.id} cannot use your environment: {info.error}")
            requested = self._request(captured, None, line, info.id)

    def _wait_for_scheduler(self, info: ClusterInfo, line: StatusLine) -> ClusterInfo:
        """Wait until the scheduler runs with the requested packages, or the driver reports an error."""
        deadline = time.monotonic() + START_TIMEOUT
        # After a failed update, the two digests are equal again.
        while info.phase is not ClusterPhase.RUNNING or info.scheduler_environment != info.environment:
            if info.error:
                break
            if info.progress:
                deadline = time.monotonic() + START_TIMEOUT
            elif time.monotonic() > deadline:
                raise ClusterStartError(
                    f"The scheduler of cluster {info.id} did not start within {START_TIMEOUT:g} s. "
                    f"Run `mesh clusters logs {info.id}` to see why."
                )
            line.show(f"Building the environment: {info.progress}" if info.progress else "Starting your cluster")
            try:
                info = self.driver.cluster(info.id, wait=LONG_POLL)
            except DriverError as error:
                raise ClusterStartError(f"Cluster {info.id} did not finish starting: {error}") from None
        return info

    def wait_for_first_workers(self) -> None:
        """Wait for the workers that are starting, because calls such as ``Client.run`` use only existing workers.

        This waits for a build only while there is no worker at all, and never for slots that other users hold.
        """
        start = built_at = time.monotonic()
        with StatusLine() as line, log_and_suppress(DriverError):
            while True:
                info, now = self.refresh(), time.monotonic()
                states = {status.state for status in info.allocations.values()}
                if AllocationState.BUILDING in states and AllocationState.RUNNING not in states:
                    built_at = now
                elif states:
                    if AllocationState.STARTING not in states or now - built_at > WORKER_TIMEOUT:
                        break
                elif info.waiting_reason or now - start > ALLOCATION_TIMEOUT or not self._has_schedulable_node():
                    break
                line.show(describe_wait(info) or "Starting the workers")
                time.sleep(min(LONG_POLL, 0.05 + (now - start) / 50))
        self.report_failed_nodes()

    def _has_schedulable_node(self) -> bool:
        return any(not node["unschedulable_reasons"] for node in self.driver.nodes())

    def fetch_credentials(self, cluster: str) -> tuple[ClusterSecurity, float]:
        """Store new credentials for one of the user's clusters. Also return the Unix time at which to renew them."""
        credentials = self.driver.cluster_credentials(cluster)
        expires_at = x509.load_pem_x509_certificate(credentials.certificate.encode()).not_valid_after_utc.timestamp()
        directory = self._directory / cluster
        directory.mkdir(mode=0o700, exist_ok=True)
        save_cluster_credentials(directory, credentials)
        reconnect = ReconnectState(partial(self._explain_loss, cluster), self._interrupted, self._get_env_vars)
        return ClusterSecurity(directory, reconnect=reconnect), (time.time() + expires_at) / 2

    def _get_env_vars(self) -> EnvVars | None:
        return EnvVars(values) if (values := self.env_vars.collect()) else None

    def _follow_scheduler(self, info: ClusterInfo, is_unreachable: bool) -> None:
        """Store new credentials if the scheduler may have moved. All connections then use its new address."""
        location, is_running = info.scheduler, info.phase is ClusterPhase.RUNNING
        # With one driver, only new credentials show that the driver was restarted with another port.
        if self._locations.get(info.id, "") != location or (is_unreachable and not info.scheduler and is_running):
            with log_and_suppress(DriverError, OSError):
                self.fetch_credentials(info.id)
                self._locations[info.id] = location

    def refresh(self, timeout: float = REQUEST_TIMEOUT) -> ClusterInfo:
        """Fetch, store and return `info`."""
        info = DriverClient(self.identity, timeout=timeout).cluster(self.info.id)
        if info.id == self.info.id:  # Another thread may have replaced the cluster.
            self.info = info
        return info

    def try_refresh(self) -> ClusterInfo:
        """Like `refresh`, but return the previous description if the driver does not respond quickly."""
        with log_and_suppress(DriverError, OSError):  # OSError: a closed `LocalMesh` has removed the certificate.
            self.refresh(STATUS_TIMEOUT)
        return self.info

    def explain_stop(self, cluster: str) -> str:
        """Return why a cluster was stopped. The result is empty if it exists, or if the driver is unreachable."""
        try:
            DriverClient(self.identity, timeout=STATUS_TIMEOUT, rediscover=False).cluster(cluster)
        except (DriverError, OSError) as error:
            if isinstance(error, AuthenticationError) and "was revoked" in str(error):
                return f"Cluster {cluster} was stopped, because your credentials were revoked."
            if isinstance(error, RequestRejectedError) and error.status == 404:
                stopped = f"Cluster {cluster} was stopped"  # A restarted driver no longer knows the reason.
                return str(error) if str(error).startswith(stopped) else f"{stopped}."
        return ""

    def _explain_loss(self, cluster: str) -> str:
        """Like `explain_stop`, but also report a scheduler that the driver cannot restart."""
        try:
            info = DriverClient(self.identity, timeout=STATUS_TIMEOUT, rediscover=False).cluster(cluster)
        except DriverUnreachableError:
            return ""
        except (DriverError, OSError):
            return self.explain_stop(cluster)
        self._follow_scheduler(info, is_unreachable=True)
        return (
            f"The scheduler of cluster {cluster} has failed: {info.error}" if info.phase is ClusterPhase.FAILED else ""
        )

    def configure(self, options: ClusterOptions) -> None:
        """Replace the options of the cluster, and of any cluster that replaces it."""
        with self._lock:
            self.info = self.driver.configure_cluster(self.info.id, options)
            self._options = options

    def update_environment(self) -> None:
        """Install newly added packages on the cluster, and wait for that. Problems are printed once, not raised."""
        self._check_working_directory()
        if self._follows_interpreter and not self._closed.is_set() and time.monotonic() >= self._next_update:
            with self._lock:
                if (stamp := _stamp_search_path()) != self._path_stamp:
                    try:
                        self._apply(_capture())
                    except DriverUnreachableError as error:
                        self._next_update = time.monotonic() + RETRY_INTERVAL
                        self._report(f"The new packages are not on your cluster yet. {error}")
                        return
                    except ComputeMeshError as error:
                        self._report(f"The new packages were not installed. {error} Restart the kernel to try again.")
                    self._path_stamp = stamp
        self.report_failed_nodes()

    def _check_working_directory(self) -> None:
        if self.workspace is not None and self.workspace.get_changed_cwd():
            self._report(
                f"The working directory has changed. Dask tasks still run in {self.workspace.spec.cwd}, as on a "
                "LocalCluster. Call `mesh.connect()` to get a cluster for the new directory."
            )

    def _apply(self, captured: CapturedEnvironment) -> None:
        merged = merge_environments(self._environment.spec, captured.spec)
        if merged is None:
            self._report(RESTART_WARNING)
            return
        if merged is self._environment.spec:
            return  # No package was added.
        with StatusLine() as line:
            info = self._request(captured, None, line)
            if info.id != self.info.id:
                if not self.explain_stop(self.info.id):
                    # Another kernel has added a different version of the same package.
                    self._report(RESTART_WARNING)
                    return
            else:
                self.info = self._wait_for_environment(captured, info, line)
                self._wait_for_nodes(info, line)
            self._environment = captured

    def _wait_for_nodes(self, initial: ClusterInfo, line: StatusLine) -> None:
        """Wait until each worker can import the requested packages, or its node has failed to install them."""
        start = time.monotonic()
        while True:
            previous = initial if time.monotonic() - start < STALE_ERROR_TIMEOUT else None
            if not find_outdated_nodes(self.info, previous):
                break
            line.show(describe_wait(self.info) or "Installing the new packages on the nodes")
            time.sleep(min(LONG_POLL, 0.05 + (time.monotonic() - start) / 10))
            self.refresh()
        for node, status in self.info.allocations.items():
            if status.error and status.state is AllocationState.RUNNING:
                self._report(f"Node {node} could not install the new packages: {status.error}")

    def report_failed_nodes(self) -> None:
        """Print why nodes could not build the environment, once per node."""
        for node, reason in self.info.failed_nodes.items():
            self._report(f"Node {node} cannot run your tasks, because it could not build the environment: {reason}")

    def _report(self, message: str) -> None:
        if message not in self._reported:
            self._reported.add(message)
            print(message, file=sys.stderr)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Show a status line if this block takes long while the cluster cannot run any task."""
        self._waiting_since = time.monotonic()
        try:
            yield
        finally:
            with self._status_lock:
                if self._status_line is not None:
                    self._status_line.show("")
                self._waiting_since = self._status_line = None
        self.report_failed_nodes()

    def _monitor(self) -> None:
        """Renew the credentials, keep `info` recent and update the status line."""
        polled_at, followed_at, settled = 0.0, 0.0, False
        while not self._closed.wait(BUSY_POLL_INTERVAL):
            now, since = time.monotonic(), self._waiting_since
            if self.info.scheduler and now - followed_at >= MOVE_POLL_INTERVAL:
                followed_at = now
                self._follow_scheduler(self.try_refresh(), is_unreachable=False)
            if self.reconnecting:
                self._show_status(RECONNECTING)
                settled = False
                continue
            is_new_wait = since is not None and polled_at < since + STATUS_DELAY <= now
            if is_new_wait or not settled or now - polled_at >= IDLE_POLL_INTERVAL:
                polled_at, info = now, self.try_refresh()
                is_blocked = not any(s.state is AllocationState.RUNNING and s.slots for s in info.allocations.values())
                self._show_status(describe_wait(info) if is_blocked else "")
                is_starting = any(status.state in _STARTING_STATES for status in info.allocations.values())
                settled = not is_starting and not (is_blocked and since is not None)
            if time.time() >= self._renew_at:
                self._renew()

    def _show_status(self, text: str) -> None:
        with self._status_lock:
            if self._waiting_since is not None and time.monotonic() - self._waiting_since >= STATUS_DELAY:
                self._status_line = self._status_line or StatusLine(delay=0)
                self._status_line.show(text)

    def _renew(self) -> None:
        try:
            _, self._renew_at = self.fetch_credentials(self.info.id)
        except (DriverError, OSError) as error:
            # The certificate remains valid for the second half of its lifetime.
            self._renew_at = time.time() + RETRY_INTERVAL
            logger.info("Cannot renew the certificate for cluster %s, will retry: %s", self.info.id, error)

    def close(self) -> None:
        """Stop the background threads and delete the credentials. The cluster keeps running."""
        self._closed.set()
        self._renewer.stop()
        server, self._file_server = self._file_server, None
        if server is not None:
            server.stop()
        self._remove_directory()


_STARTING_STATES = frozenset({AllocationState.BUILDING, AllocationState.STARTING})


def find_outdated_nodes(info: ClusterInfo, previous: ClusterInfo | None = None) -> list[str]:
    """Return the nodes that have a worker and are still installing the requested environment.

    An error ends the installation, unless the node already had the same error in `previous`.
    """
    old_errors = {node: status.error for node, status in previous.allocations.items()} if previous else {}
    return [
        node
        for node, status in info.allocations.items()
        if status.state in (AllocationState.STARTING, AllocationState.RUNNING)
        and status.environment != info.environment
        and (status.progress or status.error in ("", old_errors.get(node)))
    ]


def _stamp_search_path() -> list[tuple[str, int]]:
    """Return a value that changes when a package is installed. This is cheap enough to do for each submission."""
    stamp = []
    for entry in sys.path:
        with suppress(OSError, TypeError):
            stamp.append((entry, os.stat(entry).st_mtime_ns))  # noqa: PTH116 - Path is several times slower
    return stamp


def _capture() -> CapturedEnvironment:
    captured = capture_environment()
    for warning in captured.warnings:
        if warning not in _printed_notices:
            _printed_notices.add(warning)
            print(warning, file=sys.stderr)
    return captured


def _remove_directory(directory: Path, owner: int) -> None:
    if os.getpid() == owner:  # A forked child inherits the finalizer.
        shutil.rmtree(directory, ignore_errors=True)

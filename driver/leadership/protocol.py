"""The calls between drivers.

Each call is one connection with mutual TLS to the callee's scheduler port, where the router passes `SERVER_NAME` to the
driver itself. After `PeerCredentials.authenticate`, the caller sends one request. The callee sends any number of
`Output`, `Running` and `KeepAlive` messages, and then one response. Each message is one line of JSON.
"""

from __future__ import annotations

from typing import Literal

from computemesh.driver.clusters.host import SchedulerExit
from computemesh.driver.state.model import CertificateInfo, DriverRecord
from computemesh.models.environment import EnvironmentSpec
from computemesh.protocol.base import Message

SERVER_NAME = "driver"
"""No cluster has this ID, because all IDs contain a hyphen."""
KEEPALIVE_INTERVAL, SILENCE_TIMEOUT = 2.0, 10.0  # seconds
MAX_LINE_SIZE = 16 * 2**20


class DriverHeartbeat(Message, frozen=True, kw_only=True, tag="driver-heartbeat"):
    """A follower's report to the leader. The first one adds the follower to the mesh."""

    driver: DriverRecord
    clusters: tuple[str, ...] = ()
    """The clusters that have files or a scheduler on the follower."""
    admin_serial: str
    admin_certificate: CertificateInfo
    """The certificate of the administrator on the follower's machine, which the leader adds to the allowlist."""


class HeartbeatResponse(Message, frozen=True, kw_only=True, tag="heartbeat-response"):
    """The response to `DriverHeartbeat`."""

    term: int
    addresses: tuple[str, ...]
    """The API addresses of all drivers."""
    stale_clusters: tuple[str, ...] = ()
    """The reported clusters that were stopped, or assigned to another driver."""
    admin_revoked: bool = False


class Command(Message, frozen=True, kw_only=True, tag="command"):
    """A request from the leader. A driver that knows a later term refuses it."""

    term: int


class PrepareScheduler(Command, frozen=True, kw_only=True, tag="prepare-scheduler"):
    """See `SchedulerHost.prepare`."""

    cluster: str
    user: str
    environment: EnvironmentSpec


class RunScheduler(Command, frozen=True, kw_only=True, tag="run-scheduler"):
    """See `SchedulerHost.run`."""

    cluster: str


class OpenTunnel(Command, frozen=True, kw_only=True, tag="open-tunnel"):
    """Connect to one of the `SchedulerSockets`. After `Done`, the connection carries that socket's bytes."""

    cluster: str
    socket: Literal["link", "plots"]


class KillScheduler(Command, frozen=True, kw_only=True, tag="kill-scheduler"):
    """See `SchedulerHost.kill`."""

    cluster: str
    reason: str


class RemoveScheduler(Command, frozen=True, kw_only=True, tag="remove-scheduler"):
    """See `SchedulerHost.remove`."""

    cluster: str
    graceful: bool


class ShutDown(Command, frozen=True, kw_only=True, tag="shut-down"):
    """Exit, because of ``mesh down``."""


class KeepAlive(Message, frozen=True, kw_only=True, tag="keep-alive"):
    """The call is still in progress."""


class Output(Message, frozen=True, kw_only=True, tag="output"):
    """A line from a build or a scheduler."""

    text: str


class Running(Message, frozen=True, kw_only=True, tag="running"):
    """The scheduler process exists."""


class Done(Message, frozen=True, kw_only=True, tag="done"):
    """The call has succeeded. `exit` is set in the response to `RunScheduler`."""

    exit: SchedulerExit | None = None


class Failed(Message, frozen=True, kw_only=True, tag="failed"):
    """The call has failed."""

    kind: Literal["build", "start", "refused"]
    text: str
    term: int = 0
    """The latest term that the callee knows."""


HostCommand = PrepareScheduler | RunScheduler | OpenTunnel | KillScheduler | RemoveScheduler | ShutDown
Request = DriverHeartbeat | HostCommand
Response = HeartbeatResponse | Done
Reply = KeepAlive | Output | Running | Failed | Response

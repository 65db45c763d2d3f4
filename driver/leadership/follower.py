"""A follower's heartbeats to the leader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from computemesh.driver.auth.ca import describe_certificate
from computemesh.driver.clusters.host import HostUnreachableError
from computemesh.driver.leadership.client import PeerClient
from computemesh.driver.leadership.membership import RESPONSIVE_AGE, LocalDriver
from computemesh.driver.leadership.protocol import DriverHeartbeat, HeartbeatResponse
from computemesh.security.credentials import Identity

logger = logging.getLogger(__name__)


class Follower:
    """Reports to the leader, and follows its instructions.

    Parameters
    ----------
    local : LocalDriver
    peers : PeerClient
    renew_identities : callable
        Renews this machine's certificates if they are due, or if its argument is true. Returns the administrator's.

    Attributes
    ----------
    addresses : tuple of str
        The API addresses of all drivers, as of the last response.
    """

    def __init__(self, local: LocalDriver, peers: PeerClient, renew_identities: Callable[[bool], Identity]) -> None:
        self._local, self._peers, self._renew_identities = local, peers, renew_identities
        self.addresses: tuple[str, ...] = ()
        self._admin_revoked = False
        self._error = ""

    async def send_heartbeat(self, router: str) -> bool:
        """Send one heartbeat to the leader's scheduler port. Return whether the leader has accepted it."""
        admin, self._admin_revoked = self._renew_identities(self._admin_revoked), False
        serial, certificate = describe_certificate(admin)
        heartbeat = DriverHeartbeat(
            driver=self._local.record,
            clusters=tuple(self._local.host.list_clusters()),
            admin_serial=str(serial),
            admin_certificate=certificate,
        )
        try:
            async with asyncio.timeout(RESPONSIVE_AGE):
                response = await self._peers.call(router, heartbeat)
        except (HostUnreachableError, TimeoutError) as error:
            previous, self._error = self._error, str(error) or f"{router} does not respond"
            if self._error != previous:
                logger.warning("The leader did not accept a heartbeat: %s", self._error)
            return False
        if not isinstance(response, HeartbeatResponse):
            return False
        self._error, self.addresses, self._admin_revoked = "", response.addresses, response.admin_revoked
        if self._peers.observe_term(response.term):
            # A replacement may be running. A graceful stop would close its workers and clients.
            for name in response.stale_clusters:
                self._local.host.start_removal(name, graceful=False)  # A slow removal must not delay heartbeats.
        return True

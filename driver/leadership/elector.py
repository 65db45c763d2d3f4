"""Takes part in the election of the leader."""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from computemesh.driver.state.election import Election
from computemesh.driver.state.model import DriverRecord
from computemesh.driver.state.store import StateStore
from computemesh.exceptions import ComputeMeshError
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

POLL_INTERVAL, RENEWAL_INTERVAL = 0.25, 0.5  # seconds
MAX_STALL = 30.0
"""Seconds without a call to `Elector.confirm_alive`, after which the lease is released."""


@dataclass(frozen=True, slots=True)
class ElectionStatus:
    """The result of the latest round. After an error, the leader is the last known one."""

    leader: str = ""
    """The API address of the lease's holder, or empty if there is none."""
    router: str = ""
    """The address of its scheduler port."""
    elected: bool = False
    """Whether this process is the holder."""
    valid_until: float = -math.inf
    """The monotonic time until which no other driver can acquire this process's lease."""
    term: int = 0
    """The term in the state store, read before the lease was acquired or renewed."""
    error: str = ""

    def holds_lease(self, now: float) -> bool:
        """Return whether this process has the lease at the monotonic time `now`."""
        return self.elected and now < self.valid_until


def name_candidate(record: DriverRecord) -> str:
    """Return the value under which a process holds the lease. It differs from that of a restarted process."""
    return f"{record.address} {record.router} {secrets.token_hex(8)}"


class Elector:
    """Acquires and renews the lease in a thread, so that a busy event loop does not cause an election.

    The lease only decides which driver tries to lead. Safety comes from the term, which the store checks on each write.

    Parameters
    ----------
    election : Election
    store : StateStore
        A driver that cannot read it does not compete, even if the election service works.
    candidate : str
        The result of `name_candidate` with which `election` was opened.
    lease : float
        Seconds.
    """

    def __init__(self, election: Election, store: StateStore, candidate: str, lease: float) -> None:
        self._election, self.store, self._candidate, self.lease = election, store, candidate, lease
        self.status = ElectionStatus()
        self._abstain_until = -math.inf
        self._alive_at = time.monotonic()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self, on_round: Callable[[], object]) -> None:
        """Start the thread, which calls `on_round` after each update of `status`."""
        self._thread = threading.Thread(target=self._run, args=(on_round,), name="elector", daemon=True)
        self._thread.start()

    def confirm_alive(self) -> None:
        """Show that the event loop is running."""
        self._alive_at = time.monotonic()

    def abstain(self, seconds: float) -> None:
        """Release the lease, and do not compete for this many seconds."""
        self._abstain_until = time.monotonic() + seconds

    def holds_lease(self) -> bool:
        """Return whether this process has the lease and wants to keep it."""
        now = time.monotonic()
        return self.status.holds_lease(now) and now >= self._abstain_until

    def close(self) -> None:
        """Stop the thread, and release the lease. This blocks."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()
        if self.status.elected:
            with log_and_suppress(ComputeMeshError):
                self._election.resign()
        self._election.close()
        self.store.close()

    def run_round(self) -> None:
        """Acquire, renew, release or observe the lease once, and update `status`. This blocks."""
        start = time.monotonic()
        try:
            # If the term were read later, a process that had lost the lease in between could start the next one.
            term = self.store.read_term()
            willing = start >= self._abstain_until and start - self._alive_at < MAX_STALL
            if willing and (self.status.elected or self.store.is_compatible()):
                holder = self._election.campaign()
            else:
                if self.status.elected:
                    self._election.resign()
                holder = self._election.observe()
        except ComputeMeshError as error:
            if not self.status.error:
                logger.warning("Cannot take part in the election: %s", error)
            if not self.status.elected:  # After an outage, the leader should get its lease back and keep its term.
                self._abstain_until = max(self._abstain_until, time.monotonic() + self.lease)
            self.status = replace(self.status, error=str(error))
            return
        leader, router, _ = holder.split(" ") if holder else ("", "", "")
        self.status = ElectionStatus(leader, router, holder == self._candidate, start + self.lease, term)

    def _run(self, on_round: Callable[[], object]) -> None:
        while not self._stopping.is_set():
            try:
                self.run_round()
            except Exception:
                logger.exception("An election round failed")
            on_round()
            self._stopping.wait(RENEWAL_INTERVAL if self.holds_lease() else POLL_INTERVAL)

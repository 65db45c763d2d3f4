"""Find the leader among the drivers of a mesh, and follow it when it changes.

Agents, clients and dashboards all use one `DriverGroup` for each identity. It learns the drivers' addresses only from
responses of a driver whose certificate it has verified, and verifies the certificate of each address that it tries.

A driver that is slow is never left only because of a timeout. It is left when another driver responds as the leader.
"""

from __future__ import annotations

import logging
import math
import random
import ssl
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TypeVar

from computemesh.exceptions import (
    AuthenticationError,
    ComputeMeshError,
    DriverError,
    DriverUnreachableError,
    NoLeaderError,
    OutcomeUnknownError,
    RequestRejectedError,
)
from computemesh.net.connection import Connection
from computemesh.security.certificates import Role
from computemesh.security.credentials import Identity, load_identity, save_identity_metadata
from computemesh.utils.concurrency import run_in_daemon_thread
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

T = TypeVar("T")

MAX_ELECTION_WAIT = 15.0
"""Seconds for which a request waits for a leader at most."""
STALL_TIME = 1.0
"""Seconds without progress on a connection after which the other drivers are asked for the leader."""
PROBE_TIMEOUT = 5.0
CLIENT_INTERVAL, NODE_INTERVAL = 0.15, 2.0
"""Mean seconds between rounds of questions. Nodes ask less often, because all of them search at the same time."""


class Effect(Enum):
    """The effect of a request, which decides whether it is repeated after an interruption."""

    NONE = auto()
    IDEMPOTENT_WRITE = auto()
    WRITE = auto()


@dataclass(frozen=True, slots=True)
class _Answer:
    address: str
    error: DriverError | None = None
    """None if this driver is the leader."""
    leader: str = ""
    """The leader that a follower named."""


class DriverGroup:
    """The known drivers of a mesh. All methods are thread-safe.

    Parameters
    ----------
    address : str
        The address that the user gave. It stays a candidate, because it may be the only one that is reachable.
    create_context : callable
        Returns the TLS context for a connection to a driver.
    interval : float
        Mean seconds between rounds of questions during a search.
    on_change : callable, optional
        Called with the group after its leader or its addresses have changed.
    """

    def __init__(
        self,
        address: str,
        create_context: Callable[[], ssl.SSLContext],
        interval: float = CLIENT_INTERVAL,
        on_change: Callable[[DriverGroup], None] = lambda group: None,
    ) -> None:
        self._address, self._create_context = address, create_context
        self._interval, self._on_change = interval, on_change
        self._contacted = False
        self.leader = address
        """The address of the last known leader."""
        self.addresses: tuple[str, ...] = ()
        """The addresses that the drivers advertise. Empty unless the mesh has a shared state store."""

    @property
    def has_followers(self) -> bool:
        """Whether another driver can replace the leader."""
        return len(self.addresses) > 1

    def apply(self, identity: Identity) -> Identity:
        """Return a copy of `identity` with the current addresses."""
        return replace(identity, drivers=self.addresses, leader="" if self.leader == identity.driver else self.leader)

    def set_addresses(self, addresses: Iterable[str] | None) -> None:
        """Replace the addresses with those that a verified driver has sent. None keeps them."""
        if addresses is not None and (ordered := tuple(sorted(addresses))) != self.addresses:
            self.addresses = ordered
            self._on_change(self)

    def call(self, exchange: Callable[[Connection], T], effect: Effect, timeout: float) -> T:
        """Return the result of `exchange` on a new connection to the leader. Wait for a leader if there is none.

        Parameters
        ----------
        exchange
            Sends one request. It must close or return the connection, unless it raises an exception.
        effect
            Unless this is `Effect.WRITE`, an interrupted request is repeated at the next leader.
        timeout
            The socket timeout in seconds. It also limits the wait for a leader.

        Raises
        ------
        OutcomeUnknownError
            If a write may have been processed.
        DriverError
            If no leader responds, or if it rejects the request.
        """
        deadline, interrupted, connect_timeout = math.inf, False, STALL_TIME
        while True:
            address, connection = self.leader, None
            try:
                connection = self._connect(address, min(timeout, connect_timeout) if self.has_followers else timeout)
                connection.set_timeout(timeout)
                return self._run(exchange, connection)
            except (DriverUnreachableError, AuthenticationError) as error:
                if isinstance(error, AuthenticationError) and connection is not None:
                    raise
                failure: DriverError = error
            refused = isinstance(failure, NoLeaderError)
            interrupted |= connection is not None and not refused and effect is not Effect.NONE
            repeatable = (refused or self.has_followers) and not (interrupted and effect is Effect.WRITE)
            if repeatable and time.monotonic() < deadline:
                if deadline < math.inf:
                    time.sleep(self._interval)
                deadline = min(deadline, time.monotonic() + min(timeout, MAX_ELECTION_WAIT))
                connect_timeout = PROBE_TIMEOUT
                try:
                    self.find_leader(deadline - time.monotonic(), first=connection.leader if connection else "")
                    continue
                except DriverError as error:
                    failure = failure if refused and not isinstance(error, NoLeaderError) else error
            if interrupted:
                advice = "The outcome of the request is unknown. Check whether it took effect before you repeat it."
                raise OutcomeUnknownError(f"{failure} {advice}") from failure
            raise failure

    def _connect(self, address: str, timeout: float) -> Connection:
        # A new context picks up a renewed certificate, and takes less than a millisecond to create.
        connection = Connection(address, self._create_context(), timeout)
        if self.has_followers:
            threading.Thread(target=self._watch, args=(connection,), name="leader-watch", daemon=True).start()
        return connection

    def _run(self, exchange: Callable[[Connection], T], connection: Connection) -> T:
        try:
            return exchange(connection)
        except BaseException:
            connection.close()
            raise
        finally:
            self.set_addresses(connection.drivers)

    def _watch(self, connection: Connection) -> None:
        """Abort a connection that is stalled while another driver is the leader."""

        def is_stalled() -> bool:
            since = connection.waiting_since
            return since is not None and time.monotonic() - since >= STALL_TIME

        while not connection.closed:
            time.sleep(STALL_TIME / 4)
            if is_stalled() and self.find_successor(connection.address, lambda: not is_stalled()):
                connection.abort()
                return

    def find_successor(self, address: str, cancelled: Callable[[], bool]) -> bool:
        """Return True as soon as a driver other than `address` is the leader, or False once `cancelled` is true."""
        while not cancelled():
            with log_and_suppress(DriverError):
                # An address that no driver advertises, such as a DNS alias, may belong to the driver that was found.
                if self._search(math.inf, cancelled, exclude=address) and (
                    address in self.addresses or self._ask(address, STALL_TIME).error
                ):
                    return not cancelled()
            time.sleep(NODE_INTERVAL)
        return False

    def find_leader(self, timeout: float, first: str = "") -> str:
        """Ask the drivers until one responds as the leader, and return its address. `first` is asked first.

        Raises
        ------
        NoLeaderError
            If only followers respond within `timeout` seconds. The message has their explanation.
        DriverError
            If no driver responds. This is raised as soon as all of them have failed.
        """
        self._search(time.monotonic() + timeout, lambda: False, first)
        return self.leader

    async def locate(self, first: str = "", for_agent: bool = False) -> str:
        """Like `find_leader`, for an event loop.

        With `for_agent`, the last leader also counts if it knows no leader, since it may still admit agents. A new
        leader that a follower names counts without a request to it.
        """
        done, deadline = threading.Event(), time.monotonic() + MAX_ELECTION_WAIT
        try:
            await run_in_daemon_thread(lambda: self._search(deadline, done.is_set, first, "", for_agent))
        finally:
            done.set()
        return self.leader

    async def resolve(self) -> str:
        """Return the leader's address, for a connection that `call` does not open. See `find_leader` for errors."""
        return await self.locate(self.leader) if self.has_followers or not self._contacted else self.leader

    def _search(
        self,
        deadline: float,
        cancelled: Callable[[], bool],
        first: str = "",
        exclude: str = "",
        for_agent: bool = False,
    ) -> bool:
        """Run rounds of questions. A round ends early if a follower names a leader. Return False if cancelled."""
        answers: SimpleQueue[_Answer] = SimpleQueue()
        latest: dict[str, _Answer] = {}
        pending: set[str] = set()
        asked, queue = {exclude}, self._list_candidates(first, exclude)
        start = next_step = time.monotonic()
        while not cancelled():
            if (now := time.monotonic()) >= deadline:
                raise self._explain(latest)
            if now >= next_step:
                if not queue:
                    asked, queue = {exclude}, self._list_candidates("", exclude)
                if queue and (address := queue.pop(0)) not in pending:
                    pending.add(address)
                    asked.add(address)
                    threading.Thread(target=self._ask_into, args=(address, answers), daemon=True).start()
                elif queue:
                    continue
                # A long search slows down. A driver that does not answer delays the next question by one interval.
                interval = max(self._interval, min((now - start) / 20, NODE_INTERVAL))
                next_step = now + interval * random.uniform(0.5, 1.5)
            try:
                answer = answers.get(timeout=max(0.0, min(next_step, deadline) - now))
            except Empty:
                continue
            expired = answer.address == self.leader and isinstance(answer.error, NoLeaderError) and not answer.leader
            if for_agent and answer.leader not in ("", self.leader):  # This saves the new leader one handshake.
                self._set_leader(answer.leader)
                return True
            if answer.error is None or (expired and for_agent):
                self._set_leader(answer.address)
                return True
            pending.discard(answer.address)
            latest[answer.address] = answer
            if answer.leader:
                queue = [] if answer.leader in asked else [answer.leader]
            failed = {address for address, known in latest.items() if not isinstance(known.error, NoLeaderError)}
            if queue:
                next_step = 0.0
            elif failed.issuperset([*latest, *self._list_candidates("", exclude)]):
                raise self._explain(latest)
        return False

    def _list_candidates(self, first: str, exclude: str) -> list[str]:
        # The order is random, which spreads the nodes over the followers. The leader that has failed comes late.
        others = [address for address in self.addresses if address != self.leader]
        random.shuffle(others)
        # While a connection is open, another address of its driver must not count as a successor.
        fallback = () if exclude else (self._address,)
        ordered = dict.fromkeys([first, *others, self.leader, *fallback])
        return [address for address in ordered if address and address != exclude]

    def _ask_into(self, address: str, answers: SimpleQueue[_Answer]) -> None:
        answers.put(self._ask(address, PROBE_TIMEOUT))

    def _ask(self, address: str, timeout: float) -> _Answer:
        try:
            connection = Connection(address, self._create_context(), timeout)
        except DriverError as error:
            return _Answer(address, error)
        except OSError as error:
            return _Answer(address, AuthenticationError(f"Cannot load this machine's certificate: {error}"))
        try:
            # Unlike /readyz, this makes a follower name the leader, or explain why there is none.
            with connection:
                connection.send("GET", "/v1/status")
        except DriverUnreachableError as error:
            return _Answer(address, error, connection.leader)
        except (AuthenticationError, RequestRejectedError):
            logger.debug("The driver at %s rejects this caller", address, exc_info=True)
        finally:
            self.set_addresses(connection.drivers)
        return _Answer(address)

    def _set_leader(self, address: str) -> None:
        self._contacted = True
        if address != self.leader:
            logger.info("The leader is the driver at %s", address)
            self.leader = address
            self._on_change(self)

    def _explain(self, answers: dict[str, _Answer]) -> DriverError:
        """Return the most useful error of a failed search."""
        for answer in answers.values():
            if isinstance(answer.error, NoLeaderError):
                if not answer.leader:
                    return answer.error
                named = answers.get(answer.leader)
                return NoLeaderError(f"{answer.error} {named.error if named else 'The leader does not respond.'}")
        known = answers.get(self.leader)
        error = known.error if known else None
        error = error or DriverUnreachableError(f"The request to {self.leader} timed out. Check any firewall.")
        if others := [address for address in self.addresses if address != self.leader]:
            return type(error)(f"{error} The other drivers ({', '.join(others)}) cannot be reached either.")
        return error


_groups: dict[tuple[Path, str, bool], DriverGroup] = {}
_saving = threading.Lock()


def get_drivers(identity: Identity) -> DriverGroup:
    """Return this process's group for an identity. It saves its changes in the identity's directory."""
    key = (identity.directory, identity.driver, identity.address_overridden)
    if key not in _groups:
        interval = NODE_INTERVAL if identity.role is Role.NODE else CLIENT_INTERVAL
        create_context = partial(identity.client_context, (Role.DRIVER,))
        group = DriverGroup(identity.driver, create_context, interval, partial(_save, identity))
        group.addresses, group.leader = identity.drivers, identity.leader or identity.driver
        _groups.setdefault(key, group)
    return _groups[key]


def _save(identity: Identity, group: DriverGroup) -> None:
    # The timeout covers a fork, which can inherit a held lock.
    if not identity.address_overridden and _saving.acquire(timeout=1):
        try:
            with log_and_suppress(OSError, ComputeMeshError):  # The directory may be read-only, or deleted.
                stored = load_identity(identity.directory)
                if (updated := group.apply(stored)) != stored:
                    save_identity_metadata(updated)
        finally:
            _saving.release()

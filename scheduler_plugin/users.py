"""Mapping of clients and tasks to users, and delegation of user credentials to running tasks."""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable
from typing import Any

from dask.typing import Key
from distributed.comm import Comm
from distributed.scheduler import Scheduler, TaskState

from computemesh.exceptions import ComputeMeshError
from computemesh.protocol.dask_extensions import SECEDE_OP
from computemesh.runtime.output import output_topic
from computemesh.security.certificates import Peer, Role, get_comm_peer

MAX_VISITED_TASKS = 10_000
"""Maximum number of tasks visited in the search for a task's users."""
MAX_BRANCHES = 10
"""Maximum number of dependents followed per task if finding one user is enough."""

CertificateIssuer = Callable[[str, str, str, str], Awaitable[dict[str, Any]]]
"""Takes a user, node, task key and signing request. Returns ``certificate`` and ``serial``."""


def notify_clients(scheduler: Scheduler, ts: TaskState, text: str) -> None:
    """Show a message about a task in the clients that hold its future."""
    for client in ts.who_wants or ():
        scheduler.log_event(output_topic(client.client_key), {"task_key": str(ts.key), "text": text})


class ClientUsers:
    """Maps clients to authenticated users. On a cluster without certificates, all users are unknown."""

    def __init__(self) -> None:
        self._peers: dict[str, Peer] = {}
        self.get_submitter: Callable[[TaskState], str] = lambda ts: ""
        """Fallback for tasks that no client wants, such as those of a job kept with `mesh.keep`."""

    def register(self, client: str, peer: Peer, scheduler: Scheduler) -> None:
        """Associate a new client with the peer that opened its connection."""
        if len(self._peers) > 2 * len(scheduler.clients) + 100:  # forget closed clients, but not on every call
            self._peers = {key: client_peer for key, client_peer in self._peers.items() if key in scheduler.clients}
        existing = self._peers.get(client)
        if existing is not None and existing.name != peer.name and client in scheduler.clients:
            # Another user must not take over a connected client.
            return
        self._peers[client] = peer

    def get_client_user(self, client: str) -> str:
        """Return the user name of a client, or an empty string if it is unknown."""
        peer = self._peers.get(client)
        return peer.name if peer is not None and peer.role in (Role.USER, Role.ADMIN) else ""

    def find_all_users(self, ts: TaskState) -> frozenset[str]:
        """Return all users who want the result of `ts` or of a downstream task."""
        seen, stack = {ts}, [ts]
        users: set[str] = set()
        while stack and len(seen) < MAX_VISITED_TASKS:
            current = stack.pop()
            users |= {name for client in current.who_wants or () if (name := self.get_client_user(client.client_key))}
            unvisited = set(current.dependents) - seen
            seen |= unvisited
            stack += unvisited
        return frozenset(users or filter(None, [self.get_submitter(ts)]))

    def find_direct_users(self, ts: TaskState) -> frozenset[str]:
        """Return the users who want the result of `ts` itself. Fall back to `find_task_user`."""
        direct = {name for client in ts.who_wants or () if (name := self.get_client_user(client.client_key))}
        return frozenset(direct or filter(None, [self.find_task_user(ts)]))

    def find_task_user(self, ts: TaskState) -> str:
        """Return the first user found for `ts` or a downstream task. This is cheaper than `find_all_users`."""
        seen, stack = {ts}, [ts]
        while stack and len(seen) < MAX_VISITED_TASKS:
            current = stack.pop()
            for client in current.who_wants or ():
                if name := self.get_client_user(client.client_key):
                    return name
            unvisited = [
                dependent for dependent in itertools.islice(current.dependents, MAX_BRANCHES) if dependent not in seen
            ]
            seen.update(unvisited)
            stack += unvisited
        return self.get_submitter(ts)


class DelegationHandler:
    """Serves ``mesh_delegate``, which gives a running task a certificate of its user."""

    def __init__(self, scheduler: Scheduler, users: ClientUsers, issue_certificate: CertificateIssuer) -> None:
        self._scheduler, self._users, self._issue_certificate = scheduler, users, issue_certificate
        self._tasks: dict[int, Key] = {}
        """Task keys by the serial number of their delegated certificate."""

    def on_client(self, client: str, peer: Peer) -> None:
        """Register a client. If a running task opened it, that task secedes to free its slot."""
        self._users.register(client, peer, self._scheduler)
        ts = self._scheduler.tasks.get(self._tasks[peer.serial]) if peer.serial in self._tasks else None
        if ts is not None and (ws := ts.processing_on) is not None:
            self._scheduler.stream_comms[ws.address].send({"op": SECEDE_OP, "key": ts.key})

    async def delegate(self, comm: Comm, key: Key, request: str) -> dict[str, Any]:
        """Answer a signing request with ``user`` and ``certificate``, or with an ``error`` message."""
        try:
            node = get_comm_peer(comm)
            if not isinstance(request, str):
                raise ComputeMeshError("The signing request must be a string")  # noqa: TRY301 - returned to the node
            user = self._authorize(key, node)
            response = await self._issue_certificate(user, node.name if node is not None else "", str(key), request)
        except ComputeMeshError as error:
            return {"error": str(error)}
        existing = self._scheduler.tasks
        self._tasks = {serial: task for serial, task in self._tasks.items() if task in existing}
        self._tasks[int(response["serial"])] = key
        return {"user": user, "certificate": response["certificate"], "error": ""}

    def _authorize(self, key: Key, node: Peer | None) -> str:
        """Return the task's user. Raise unless the task runs on `node` and has exactly one user."""
        ts = self._scheduler.tasks.get(key)
        ws = ts.processing_on if ts is not None else None
        if ts is None or node is None or node.role is not Role.NODE or ws is None or str(ws.name) != node.name:
            raise ComputeMeshError(f"{key} does not run on this node")
        users = self._users.find_all_users(ts)
        if len(users) > 1:
            raise ComputeMeshError(f"Cannot issue credentials to {key}: it is shared by {' and '.join(sorted(users))}")
        if not users:
            raise ComputeMeshError(f"Cannot issue credentials to {key}: its user is unknown")
        (user,) = users
        return user

"""Who is behind Dask's clients, and so for whom a task runs."""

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

LOOKED_AT = 10_000
"""Tasks that are looked through for somebody who wants the one that is asked about."""
BRANCHES = 10
"""Dependents of one task that are followed where any of them will do."""


def notify_clients(scheduler: Scheduler, ts: TaskState, text: str) -> None:
    """Say something of a task in the notebooks that want its result."""
    for client in ts.who_wants or ():
        scheduler.log_event(output_topic(client.client_key), {"task_key": str(ts.key), "text": text})


class ClientUsers:
    """The people of one scheduler's clients; nobody is known where there are no certificates."""

    def __init__(self) -> None:
        self._behind: dict[str, Peer] = {}
        self.get_submitter: Callable[[TaskState], str] = lambda ts: ""
        """Returns who sent a task, asked where nobody wants it: the notebook of a job that is kept may have ended."""

    def register(self, client: str, peer: Peer, scheduler: Scheduler) -> None:
        """A client is being registered by `peer`."""
        if len(self._behind) > 2 * len(scheduler.clients) + 100:
            self._behind = {key: who for key, who in self._behind.items() if key in scheduler.clients}
        known = self._behind.get(client)
        if known is not None and known.name != peer.name and client in scheduler.clients:
            # Whose a client is does not change while it is there.
            return
        self._behind[client] = peer

    def get_client_user(self, client: str) -> str:
        """Return the name of the person behind a client; empty when nobody is known."""
        peer = self._behind.get(client)
        return peer.name if peer is not None and peer.role in (Role.USER, Role.ADMIN) else ""

    def find_all_users(self, ts: TaskState) -> frozenset[str]:
        """Return the names of those who want the task's result or one that depends on it."""
        seen, waiting = {ts}, [ts]
        found: set[str] = set()
        while waiting and len(seen) < LOOKED_AT:
            wanted = waiting.pop()
            found |= {name for client in wanted.who_wants or () if (name := self.get_client_user(client.client_key))}
            further = set(wanted.dependents) - seen
            seen |= further
            waiting += further
        return frozenset(found or filter(None, [self.get_submitter(ts)]))

    def find_direct_users(self, ts: TaskState) -> frozenset[str]:
        """Return the names of those who want the task's own result; where nobody does, of one who wants a later one."""
        direct = {name for client in ts.who_wants or () if (name := self.get_client_user(client.client_key))}
        return frozenset(direct or filter(None, [self.find_task_user(ts)]))

    def find_task_user(self, ts: TaskState) -> str:
        """Return the name of one who wants what the task leads to; the nearest is found in a few steps."""
        seen, waiting = {ts}, [ts]
        while waiting and len(seen) < LOOKED_AT:
            wanted = waiting.pop()
            for client in wanted.who_wants or ():
                if name := self.get_client_user(client.client_key):
                    return name
            further = [each for each in itertools.islice(wanted.dependents, BRANCHES) if each not in seen]
            seen.update(further)
            waiting += further
        return self.get_submitter(ts)


# Lets a node ask for its running task's right to use the mesh, and makes room for others while the task waits.


Grant = Callable[[str, str, str, str], Awaitable[dict[str, Any]]]
"""Called with user, node, key and signing request; returns `certificate` and `serial`."""


class DelegationHandler:
    """Scheduler handler ``mesh_delegate``."""

    def __init__(self, scheduler: Scheduler, people: ClientUsers, grant: Grant) -> None:
        self._scheduler, self._people, self._grant = scheduler, people, grant
        self._tasks: dict[int, Key] = {}
        """Keys of running tasks that were granted a certificate, by its serial number."""

    def on_client(self, client: str, peer: Peer) -> None:
        """A client is being registered by `peer`; one of a running task gives that task's slot to others."""
        self._people.register(client, peer, self._scheduler)
        ts = self._scheduler.tasks.get(self._tasks[peer.serial]) if peer.serial in self._tasks else None
        if ts is not None and (ws := ts.processing_on) is not None:
            self._scheduler.stream_comms[ws.address].send({"op": SECEDE_OP, "key": ts.key})

    async def delegate(self, comm: Comm, key: Key, request: str) -> dict[str, Any]:
        """Answer a node: the user's name and a certificate for the key in `request`, or ``error`` in words."""
        try:
            node = get_comm_peer(comm)
            if not isinstance(request, str):
                raise ComputeMeshError("A signing request is text")  # noqa: TRY301 - answered like all refusals
            user = self._user_of(key, node)
            granted = await self._grant(user, node.name if node is not None else "", str(key), request)
        except ComputeMeshError as refusal:
            return {"error": str(refusal)}
        known = self._scheduler.tasks
        self._tasks = {serial: task for serial, task in self._tasks.items() if task in known}
        self._tasks[int(granted["serial"])] = key
        return {"user": user, "certificate": granted["certificate"], "error": ""}

    def _user_of(self, key: Key, node: Peer | None) -> str:
        """Return for whom `node` runs the task.

        Raises:
            ComputeMeshError: it does not run it, or nobody wants it.
        """
        ts = self._scheduler.tasks.get(key)
        ws = ts.processing_on if ts is not None else None
        if ts is None or node is None or node.role is not Role.NODE or ws is None or str(ws.name) != node.name:
            raise ComputeMeshError(f"{key} does not run on this node")
        people = self._people.find_all_users(ts)
        if len(people) > 1:
            raise ComputeMeshError(f"{key} runs for {' and '.join(sorted(people))}: it can borrow the name of one only")
        if not people:
            raise ComputeMeshError(f"Nobody is known for whom {key} runs")
        (user,) = people
        return user

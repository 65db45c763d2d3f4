"""The role guard: what each role may say on a Dask connection.

Dask has no roles: whoever holds a certificate of the mesh's CA could run code in the scheduler. The guard reads the
role from the peer's certificate and lets each role say only what it needs. It is installed on one scheduler or worker
object. `computemesh.security.peer_verification` has verified the certificate by then.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from computemesh.security.certificates import Peer, Role, get_comm_peer

NODE_TO_SCHEDULER = frozenset(
    {
        "add_keys", "close-client", "gather", "get_task_status", "get_worker_service_addr",
        "heartbeat_worker", "identity", "log_event", "mesh_checkpoint_told", "mesh_checkpoints", "mesh_delegate",
        "mesh_image", "mesh_still_wanted", "missing_workers", "ping", "register-worker",
        "shuffle_barrier", "shuffle_get", "shuffle_get_or_create", "shuffle_restrict_task",
        "unregister", "versions", "who_has", "worker-status-change", "worker_status_change",
    }
)  # fmt: skip
"""Operations that a node's certificate may open at the scheduler."""

NODE_STREAM = frozenset(
    {
        "add-keys", "close-stream", "keep-alive", "log-event", "long-running", "mesh-process-started",
        "release-worker-data",
        "request-refresh-who-has", "reschedule", "steal-response", "task-erred", "task-finished",
        "worker-status-change",
    }
)  # fmt: skip
"""What a node's worker may say on its stream once it is registered: nothing of a client's."""

WORKER_ONLY_STREAM = NODE_STREAM - {"close-stream", "keep-alive", "log-event"}
"""What only a worker may stream: a person's client could forge results with it."""

DENIED_TO_USERS = frozenset(
    {
        "connection_stream", "mesh_checkpoint_told", "mesh_checkpoints", "mesh_delegate", "mesh_image",
        "mesh_still_wanted", "register-worker", "heartbeat_worker", "register_nanny", "unregister", "unregister_nanny",
        "run_function", "register_scheduler_plugin", "unregister_scheduler_plugin", "register_nanny_plugin",
        "unregister_nanny_plugin", "terminate", "restart", "restart_workers", "retire_workers",
        "worker_status_change", "set_restrictions", "workers_to_close", "adaptive_target", "dump_state",
        "dump_cluster_state_to_url", "start_task_metadata", "stop_task_metadata", "amm_handler", "reschedule",
    }
)  # fmt: skip
"""Scheduler operations that a user's certificate may not open; an administrator's may open all but a node's own."""

PEER_TO_WORKER = frozenset({"get_data", "identity", "ping", "shuffle_receive", "versions"})
"""Operations that nodes and users may open at a worker; the scheduler's own connections may open all."""

NODE_TO_WORKER = PEER_TO_WORKER | {"mesh_checkpoint_piece"}
"""Operations that only a node may: no user reads another's checkpoints."""


def may_open(side: str, role: Role, op: object) -> bool:
    """Return whether a peer of `role` may say `op` to a ``scheduler`` or ``worker``."""
    # "close" ends the peer's own connection and nothing else.
    if op == "close":
        return True
    if side == "worker":
        return role is Role.SCHEDULER or op in (NODE_TO_WORKER if role is Role.NODE else PEER_TO_WORKER)
    if role is Role.NODE:
        return op in NODE_TO_SCHEDULER
    if role is Role.USER:
        return op not in DENIED_TO_USERS
    return role is Role.ADMIN and op not in {"register-worker", "heartbeat_worker", "register_nanny"}


def may_stream(side: str, role: Role, op: object) -> bool:
    """Return whether a peer of `role` may say `op` in the stream of messages that follows its registration."""
    if side == "worker":
        return True
    return op in NODE_STREAM if role is Role.NODE else op not in WORKER_ONLY_STREAM


@dataclass
class RpcAuthorizer:
    """The guard of one Dask server.

    `report` is called with (kind, peer name, text) for what was turned away.
    """

    side: str
    report: Callable[[str, str, str], None]
    on_client: Callable[[str, Peer], None] = lambda client, peer: None
    """Called with each Dask client that registers, and whom its certificate names."""

    def install(self, server: Any) -> None:
        """Put the guard before `server.handle_comm`; call it before the server starts to listen."""
        from distributed.utils import NoOpAwaitable

        original = server.handle_comm

        def handle_comm(comm: Any) -> Any:
            peer = get_comm_peer(comm)
            if peer is None:
                comm.abort()
                return NoOpAwaitable()
            self._wrap_read(comm, peer)
            return original(comm)

        server.handle_comm = handle_comm

    def _wrap_read(self, comm: Any, peer: Peer) -> None:
        from distributed.comm.core import CommClosedError

        original_read = comm.read
        opened = False

        async def read(*args: Any, **kwargs: Any) -> Any:
            nonlocal opened
            message = await original_read(*args, **kwargs)
            op = message.get("op") if isinstance(message, dict) else None
            if op is None and opened:
                self._check_stream(comm, peer, message)
                return message
            if not may_open(self.side, peer.role, op) or not _uses_own_name(op, message, peer):
                self.report("operation-rejected", peer.name, f"a {peer.role} certificate may not {op!r}")
                comm.abort()
                raise CommClosedError(f"a {peer.role} certificate may not {op!r} here")
            opened = True
            if op == "register-client":
                self.on_client(str(message.get("client")), peer)
            return message

        comm.read = read

    def _check_stream(self, comm: Any, peer: Peer, messages: Any) -> None:
        from distributed.comm.core import CommClosedError

        for message in messages if isinstance(messages, list | tuple) else ():
            op = message.get("op") if isinstance(message, dict) else None
            if op is not None and not may_stream(self.side, peer.role, op):
                self.report("operation-rejected", peer.name, f"a {peer.role} certificate may not stream {op!r}")
                comm.abort()
                raise CommClosedError(f"a {peer.role} certificate may not stream {op!r} here")


def _uses_own_name(op: object, message: Any, peer: Peer) -> bool:
    """A node registers a worker under its own name only."""
    return op != "register-worker" or message.get("name") == peer.name

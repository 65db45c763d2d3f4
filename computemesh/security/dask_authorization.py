"""Role-based authorization of Dask RPCs.

Dask has no roles, so any holder of a mesh certificate could otherwise run code on the scheduler. The role comes from
the peer's certificate, which `computemesh.security.peer_verification` verifies before the first message is read.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from computemesh.security.certificates import Peer, Role, get_comm_peer

NODE_TO_SCHEDULER = frozenset(
    {
        "add_keys", "close-client", "gather", "get_task_status", "get_worker_service_addr",
        "heartbeat_worker", "identity", "log_event", "mesh_checkpoint_status", "mesh_checkpoints", "mesh_delegate",
        "mesh_restore_snapshot", "mesh_can_reattach", "missing_workers", "ping", "register-worker",
        "shuffle_barrier", "shuffle_get", "shuffle_get_or_create", "shuffle_restrict_task",
        "unregister", "versions", "who_has", "worker-status-change", "worker_status_change",
    }
)  # fmt: skip
"""Scheduler RPCs that a node may call."""

NODE_STREAM = frozenset(
    {
        "add-keys", "close-stream", "keep-alive", "log-event", "long-running", "mesh-process-started",
        "release-worker-data",
        "request-refresh-who-has", "reschedule", "steal-response", "task-erred", "task-finished",
        "worker-status-change",
    }
)  # fmt: skip
"""Stream messages that a registered worker may send."""

WORKER_ONLY_STREAM = NODE_STREAM - {"close-stream", "keep-alive", "log-event"}
"""Stream messages that clients may not send, because they could forge results with them."""

DENIED_TO_USERS = frozenset(
    {
        "connection_stream", "mesh_checkpoint_status", "mesh_checkpoints", "mesh_delegate", "mesh_restore_snapshot",
        "mesh_can_reattach", "register-worker", "heartbeat_worker", "register_nanny", "unregister", "unregister_nanny",
        "run_function", "register_scheduler_plugin", "unregister_scheduler_plugin", "register_nanny_plugin",
        "unregister_nanny_plugin", "terminate", "restart", "restart_workers", "retire_workers",
        "worker_status_change", "set_restrictions", "workers_to_close", "adaptive_target", "dump_state",
        "dump_cluster_state_to_url", "start_task_metadata", "stop_task_metadata", "amm_handler", "reschedule",
    }
)  # fmt: skip
"""Scheduler RPCs that a user may not call. Administrators may call all except worker registration and heartbeats."""

PEER_TO_WORKER = frozenset({"get_data", "identity", "ping", "shuffle_receive", "versions"})
"""Worker RPCs that any peer may call. The scheduler may call all RPCs."""

NODE_TO_WORKER = PEER_TO_WORKER | {"mesh_checkpoint_chunk"}
"""Worker RPCs that a node may call. Users must not read each other's checkpoints."""


def may_call(side: str, role: Role, op: object) -> bool:
    """Return whether `role` may call the RPC `op` on `side`, which is ``scheduler`` or ``worker``."""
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
    """Return whether `role` may send `op` on the batched stream that follows its registration."""
    if side == "worker":
        return True  # Only the scheduler can open a stream to a worker.
    return op in NODE_STREAM if role is Role.NODE else op not in WORKER_ONLY_STREAM


@dataclass
class RpcAuthorizer:
    """Authorizes the incoming messages of one Dask scheduler or worker.

    `report` is called with the event kind, the peer's name and the reason for each rejection.
    """

    side: str  # ``scheduler`` or ``worker``.
    report: Callable[[str, str, str], None]
    on_client: Callable[[str, Peer], None] = lambda client, peer: None
    """Called with the ID and the identity of each Dask client that registers."""

    def install(self, server: Any) -> None:
        """Wrap ``server.handle_comm``. Call this before the server starts listening."""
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
        rpc_accepted = False

        async def read(*args: Any, **kwargs: Any) -> Any:
            nonlocal rpc_accepted
            message = await original_read(*args, **kwargs)
            op = message.get("op") if isinstance(message, dict) else None
            if op is None and rpc_accepted:  # A batch of stream messages, or a reply within the RPC.
                self._check_stream(comm, peer, message)
                return message
            if not may_call(self.side, peer.role, op) or not _uses_own_name(op, message, peer):
                self.report("operation-rejected", peer.name, f"a {peer.role} certificate may not call {op!r}")
                comm.abort()
                raise CommClosedError(f"a {peer.role} certificate may not call {op!r}")
            rpc_accepted = True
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
    """Return False if a node tries to register a worker under another node's name."""
    return op != "register-worker" or message.get("name") == peer.name

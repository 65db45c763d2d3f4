"""Private and untyped members of Dask's client. `MeshClient` and `MeshFuture` also override private methods."""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING, Any

from dask._expr import Expr, LLGExpr
from distributed.client import _get_global_client

from computemesh.net.failover import ClientFailover
from computemesh.net.resumable import ResumableComm

if TYPE_CHECKING:
    from distributed import Client


def send_to_scheduler(client: Client, message: dict[str, object]) -> None:
    """Send a message on the client's batched stream, after the graphs that it has submitted."""
    client._send_to_scheduler(message)


def remove_event_handler(client: Client, topic: str) -> None:
    """Remove the local handler of a topic, which `Client.unsubscribe_topic` leaves in place."""
    client._event_handlers.pop(topic, None)


def set_reconnect_timeout(client: Client, seconds: float) -> None:
    """Set how long a connected client tries to reconnect."""
    client._timeout = seconds


def get_loss_reason(client: Client) -> str:
    """Return why the client's stream could not be resumed, or an empty string if that is unknown."""
    comm = client.scheduler_comm.comm if client.scheduler_comm is not None else None
    return comm.loss_reason if isinstance(comm, ClientFailover | ResumableComm) else ""


def cancel_futures(client: Client, message: str) -> None:
    """Cancel all futures as Dask does when it loses the scheduler, but with another message."""
    for state in list(client.futures.values()):
        state.cancel(reason="scheduler-connection-lost", msg=message)
    client.futures.clear()


def get_default_client() -> Client | None:
    """Return Dask's default client, if any."""
    return _get_global_client()


def inherit_default_config(old: Client | None, new: Client) -> None:
    """Make the default client `new` restore the Dask settings from before the default client `old`.

    Only the client that closes last restores its settings. If those name another client, they are no longer valid.
    """
    if old is None or not hasattr(old, "_set_config") or not hasattr(new, "_set_config"):
        return
    if any(saved == "dask.distributed" for *_, saved in new._set_config._record):
        new._set_config = old._set_config


def materialize_parquet_reads(expr: Expr) -> Expr:
    """Build the graph of an expression here if it reads Parquet files.

    Dask builds graphs on the scheduler, and can read the files' metadata for that. The scheduler has neither the
    workspace nor the user's credentials.
    """
    if (parquet := sys.modules.get("dask.dataframe.dask_expr.io.parquet")) is None:
        return expr
    seen: set[str] = set()
    pending: list[object] = [expr]
    while pending:  # `Expr.walk` does not enter fused expressions.
        item = pending.pop()
        if isinstance(item, parquet.ReadParquet) and not expr.__dask_annotations__():
            return LLGExpr(expr.__dask_graph__())
        if isinstance(item, Expr) and item._name not in seen:
            seen.add(item._name)
            pending += item.operands
        elif isinstance(item, list) and item and isinstance(item[0], Expr):
            pending += item
    return expr


def call_scheduler(client: Client, operation: str, /, **kwargs: object) -> Any:
    """Call an RPC handler of the scheduler and wait for its response."""

    async def call() -> object:
        return await getattr(client.scheduler, operation)(**kwargs)

    return client.sync(call)


def poll_scheduler(client: Client, operation: str, timeout: float, /, **kwargs: object) -> object:
    """Like `call_scheduler`, but from any thread and without `Client.sync`. `timeout` is in seconds."""

    async def call() -> object:
        return await getattr(client.scheduler, operation)(**kwargs)

    future = asyncio.run_coroutine_threadsafe(call(), client.loop.asyncio_loop)  # type: ignore[union-attr]
    try:
        return future.result(timeout)
    finally:
        future.cancel()


def get_scheduler_address(client: Client) -> str:
    """Return the scheduler's address, or ``closed`` for a closed client."""
    return str(client.scheduler.address) if client.scheduler else "closed"

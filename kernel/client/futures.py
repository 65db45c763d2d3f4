"""A Dask future with clearer errors and a live notebook display."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from html import escape
from pathlib import Path
from typing import Any, TypeVar

from dask.utils import key_split, typename
from distributed import CancelledError, Client, Future

from computemesh.exceptions import TaskInterruptedError
from computemesh.kernel.client.dask_client import MeshClient
from computemesh.kernel.display.progress import format_panel_link
from computemesh.kernel.display.renderers import show_live
from computemesh.net.resumable import SchedulerLostError

T = TypeVar("T")

LIVE_DISPLAY_DURATION = 3600.0
"""Seconds for which a notebook updates the display of a future or job."""


class MeshFuture(Future[T]):
    """The pending result of a task, as returned by `submit` and `map`.

    It has all methods of `distributed.Future`, and can be passed to other tasks, to Dask and to ``%%mesh`` cells.
    ``result`` raises `TaskInterruptedError` if the task was cancelled or the scheduler was restarted.

    Examples
    --------
    >>> future = mesh.submit(pow, 2, 3)  # doctest: +SKIP
    >>> mesh.submit(pow, future, 2).result(timeout=60)  # doctest: +SKIP
    64
    """

    async def _result(self, raiseit: bool = True) -> Any:
        with translate_errors(self.client):
            return await super()._result(raiseit)  # type: ignore[no-untyped-call]

    def __reduce__(self) -> tuple[Any, ...]:
        # Workers receive a plain future, so they do not import this module.
        return Future, (self.key,)

    def __repr__(self) -> str:
        return f"<MeshFuture: {self.status}, key: {self.key}>"

    def _repr_html_(self) -> str:
        type_name = typename(self.type) if self.type else ""
        parts = [f"<b>{escape(str(self.status))}</b>", escape(type_name), f"<code>{escape(str(self.key))}</code>"]
        link = format_panel_link(key_split(self.key)) if self.status == "pending" else ""
        return f"<div role='status'>{' · '.join(filter(None, parts))}{link}</div>"

    def _ipython_display_(self) -> None:
        show_live(self, lambda: self, lambda future: future.status == "pending", LIVE_DISPLAY_DURATION)


def as_mesh_future(future: Future[T]) -> MeshFuture[T]:
    """Return a `MeshFuture` for the same task."""
    return MeshFuture(future.key, future.client)


def scheduler_lost_error(error: BaseException, client: Client) -> TaskInterruptedError | None:
    """Return the error to raise if a lost scheduler connection caused `error`, or else None."""
    # Dask's error for one future has a `reason` attribute. Its error for several has the reason only in the message.
    reasons = f"{getattr(error, 'reason', '')} {error}"
    is_lost = isinstance(error, CancelledError) and "scheduler-connection-lost" in reasons
    if not is_lost and not isinstance(error, SchedulerLostError):
        return None
    disconnected_at = client.disconnected_at if isinstance(client, MeshClient) else None
    timestamp = time.strftime(" at %H:%M:%S", time.localtime(disconnected_at)) if disconnected_at else ""
    if isinstance(client, MeshClient) and (reason := client.explain_stop()):
        return TaskInterruptedError(f"{reason} Its results are lost. Submit the tasks again to start a new cluster.")
    if isinstance(error, SchedulerLostError):
        return TaskInterruptedError(str(error))
    if isinstance(client, MeshClient) and client.loss_reason:
        return TaskInterruptedError(client.loss_reason)
    return TaskInterruptedError(
        f"The scheduler was restarted{timestamp}, or the connection to it was lost. Submit the tasks again."
    )


@contextmanager
def translate_errors(client: Client) -> Iterator[None]:
    """Raise `TaskInterruptedError` for cancelled tasks, and suggest `upload` for files that are missing on a node."""
    try:
        yield
    except (CancelledError, SchedulerLostError) as error:
        lost = scheduler_lost_error(error, client)
        raise lost or TaskInterruptedError(f"The task {getattr(error, 'key', '')} was cancelled.") from None
    except FileNotFoundError as error:
        name = error.filename
        if isinstance(name, str) and Path(name).exists() and not getattr(error, "__notes__", None):
            error.add_note(f"The file exists on this machine, but not on the node. Call `mesh.upload({name!r})` first.")
        raise

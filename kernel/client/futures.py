"""The mesh's future: Dask's, with one clear error when the scheduler that knew it is gone."""

from __future__ import annotations

import time
from collections.abc import Sequence
from html import escape
from pathlib import Path
from typing import Any

from dask.utils import key_split, typename
from distributed import CancelledError, Future

from computemesh.exceptions import TaskInterruptedError
from computemesh.kernel.display.progress import format_panel_link

LIVE_SECONDS = 3600.0
"""For which the output that shows a future, or a job, follows it."""


class MeshFuture(Future):  # type: ignore[type-arg]
    """A result to come. It is a Dask future and can be passed to other tasks, to Dask and to `%%mesh` cells."""

    async def _result(self, raiseit: bool = True) -> Any:
        try:
            return await super()._result(raiseit)  # type: ignore[no-untyped-call]
        except CancelledError as error:
            raise _clear(error, getattr(self.client, "disconnected_at", None)) from None
        except FileNotFoundError as error:
            note_file(error)
            raise

    def __reduce__(self) -> tuple[Any, ...]:
        # On the nodes it is Dask's own: they need not know this class.
        return Future, (self.key,)

    def __repr__(self) -> str:
        return f"<MeshFuture: {self.status}, key: {self.key}>"

    def _repr_html_(self) -> str:
        ended = self.status != "pending"
        kind = typename(self.type) if self.type else ""
        parts = [f"<b>{escape(str(self.status))}</b>", escape(kind), f"<code>{escape(str(self.key))}</code>"]
        link = "" if ended else format_panel_link(key_split(self.key))
        return f"<div role='status'>{' · '.join(filter(None, parts))}{link}</div>"

    def _ipython_display_(self) -> None:
        from computemesh.kernel.display.renderers import show_live

        show_live(self, lambda: self, lambda future: future.status == "pending", LIVE_SECONDS)


def as_mesh_future(future: Any) -> MeshFuture:
    """Return a `MeshFuture` for the same result."""
    return MeshFuture(future.key, future.client)


def scheduler_lost_error(error: BaseException, disconnected_at: float | None) -> TaskInterruptedError | None:
    """Return the one error for a result that was lost with its scheduler; None when `error` says something else."""
    # A single future's error names its reason, the one for several only in its text.
    reasons = f"{getattr(error, 'reason', '')} {error}"
    if not isinstance(error, CancelledError) or "scheduler-connection-lost" not in reasons:
        return None
    when = time.strftime("%H:%M:%S", time.localtime(disconnected_at)) if disconnected_at else "a moment ago"
    return TaskInterruptedError(
        f"The mesh's scheduler was restarted at {when} (or the connection to it was lost), and what was running "
        "there is lost: submit again"
    )


def _clear(error: CancelledError, disconnected_at: float | None) -> BaseException:
    return scheduler_lost_error(error, disconnected_at) or TaskInterruptedError(
        f"The task {getattr(error, 'key', '')} was cancelled"
    )


def note_file(error: FileNotFoundError) -> None:
    """Note on an error from a node what to do when the file exists here."""
    name = error.filename
    if isinstance(name, str) and Path(name).exists() and not getattr(error, "__notes__", None):
        error.add_note(f"The file exists here, not on the node: `mesh.upload({name!r})` sends it along with all runs")


def gather_all(client: Any, futures: Any, errors: str = "raise") -> Any:
    """Return the results of nested futures, as Dask's `gather`, with our error for a lost scheduler."""
    try:
        return client.gather(futures, errors=errors)
    except CancelledError as error:
        raise _clear(error, getattr(client, "disconnected_at", None)) from None
    except FileNotFoundError as error:
        note_file(error)
        raise


def flat(futures: Any) -> Sequence[Any]:
    """Return the futures in a nested list, tuple, set or dict."""
    from distributed.client import futures_of

    found: Sequence[Any] = futures_of(futures)
    return found

"""Compares two results by their user's function, on a worker that has one of them, in a process of its own."""

from __future__ import annotations

import asyncio
import pickle
from typing import Any

from distributed.diagnostics.plugin import WorkerPlugin

BUSY_SECONDS = 0.1
"""Between two questions to a worker that sends as much as it can already."""


class AgreePlugin(WorkerPlugin):
    """Answers ``mesh_agree``, which the scheduler alone may ask (`computemesh.security.dask_authorization`)."""

    name = "computemesh-agree"

    def setup(self, worker: Any) -> None:
        """Called by Dask with the worker."""
        self._worker = worker
        worker.handlers["mesh_agree"] = self.agree

    async def agree(self, key: Any, other: str, function: bytes, seconds: float) -> dict[str, Any]:
        """Compare the result of `key` here with that at the worker `other`.

        Returns:
            ``agree``: whether they do. ``error``: why the function cannot say, in words. Nothing: one result cannot be
            had.
        """
        key = tuple(key) if isinstance(key, list) else key
        try:
            async with asyncio.timeout(seconds):
                theirs = await self._fetched(key, other)
                return await self._judged(key, function, self._worker.data[key], theirs)
        except TimeoutError:
            return {"error": f"it took more than {seconds:g} s"}
        except (OSError, KeyError):
            return {}
        except Exception as error:  # of the user's objects while they are read; the scheduler is told in words only
            return {"error": f"a result cannot be read: {type(error).__name__}: {error}"}

    async def _fetched(self, key: Any, other: str) -> Any:
        from distributed.worker import get_data_from_worker

        while True:
            answer = await get_data_from_worker(self._worker.rpc, [key], other, who=self._worker.address)
            if answer["status"] == "OK":
                return answer["data"][key]
            await asyncio.sleep(BUSY_SECONDS)

    async def _judged(self, key: Any, function: bytes, mine: Any, theirs: Any) -> dict[str, Any]:
        capsules = self._worker.executors.get("process")
        if capsules is None:
            return await asyncio.to_thread(judged, function, mine, theirs)
        from dask._task_spec import Task, TaskRef

        name = f"agree-{key}-{id(theirs)}"
        task = Task(name, judged, function, TaskRef("mine"), TaskRef("theirs"))
        running = capsules.submit(None, task, {"mine": mine, "theirs": theirs}, 0.0)
        try:
            message = await asyncio.wrap_future(running)
        finally:
            # Out of time, or nobody waits any more: it ends at once, also in compiled code.
            capsules.cancel(name)
        if message["op"] == "task-finished":
            found: dict[str, Any] = message["result"]
            return found
        return {"error": message["exception_text"]}


def judged(function: bytes, mine: Any, theirs: Any) -> dict[str, Any]:
    """Call a user's function on two results; as the answer of `AgreePlugin.agree`.

    One that raises may have met a result that is none: those do not agree. Where it cannot compare either result even
    with itself, the fault is its own.
    """
    try:
        agree = pickle.loads(function)  # noqa: S301 - sent by the task's own user, as the task is
    except Exception as error:  # whatever the user's function needs
        return {"error": f"it cannot be read here: {type(error).__name__}: {error}"}
    try:
        return {"agree": bool(agree(mine, theirs))}
    except Exception as error:  # the user's own
        if _works(agree, mine) or _works(agree, theirs):
            return {"agree": False}
        return {"error": f"it raised {type(error).__name__}: {error}"}


def _works(agree: Any, result: Any) -> bool:
    try:
        bool(agree(result, result))
    except Exception:  # the user's own
        return False
    return True


# Lets a worker say what a result of its is, without showing it: the mesh compares digests of several machines.


class DigestPlugin(WorkerPlugin):
    """Answers ``mesh_digest``, which the scheduler alone may ask (`computemesh.security.dask_authorization`)."""

    name = "computemesh-digests"

    def setup(self, worker: Any) -> None:
        """Called by Dask with the worker."""
        self._data = worker.data
        worker.handlers["mesh_digest"] = self.digest

    async def digest(self, key: Any) -> dict[str, str]:
        """Return the digest of the result of `key`: equal for equal contents, on whichever machine they were made.

        Raises:
            KeyError: the result is not here any more.
        """
        return {"digest": await asyncio.to_thread(_digest, self._data[key])}


def _digest(value: Any) -> str:
    from dask.base import tokenize

    return str(tokenize(value))

"""Worker RPCs that let the scheduler compare the results of replicas without deserializing them.

*Replicas* are runs of one task on several nodes. The task's ``quorum`` option says how many results must agree.
"""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Callable
from typing import TypedDict, cast

from dask.base import tokenize
from dask.typing import Key
from distributed import Worker, WorkerPlugin
from distributed.worker import get_data_from_worker

from computemesh.node_agent.executors.process.executor import EXECUTOR_NAME, ProcessExecutor
from computemesh.node_agent.worker.dask_compat import execute_task, make_task
from computemesh.utils.errors import log_and_suppress

BUSY_RETRY_DELAY = 0.1
"""Seconds between requests to a worker that has reached its transfer limit."""


class ComparisonReply(TypedDict, total=False):
    """Whether two results agree, or why the comparison failed. Empty if a result is unavailable."""

    agree: bool
    error: str


class DigestPlugin(WorkerPlugin):
    """Serves ``mesh_digest``, for exact comparisons."""

    name = "computemesh-digests"

    def setup(self, worker: Worker) -> None:
        """Register the RPC handler."""
        self._data = worker.data
        worker.handlers["mesh_digest"] = self.digest

    async def digest(self, key: Key) -> dict[str, str]:
        """Return a digest of the result that does not depend on the node. Raise KeyError if it was released."""
        return {"digest": await asyncio.to_thread(tokenize, self._data[key])}


class ComparisonPlugin(WorkerPlugin):
    """Serves ``mesh_agree``, which runs the user's comparison function, in a task process if possible."""

    name = "computemesh-comparison"

    def setup(self, worker: Worker) -> None:
        """Register the RPC handler."""
        self._worker = worker
        worker.handlers["mesh_agree"] = self.compare

    async def compare(self, key: Key, other: str, function: bytes, seconds: float) -> ComparisonReply:
        """Compare the local result of `key` with the one on the worker `other`, with a timeout of `seconds`."""
        key = tuple(key) if isinstance(key, list | tuple) else key
        try:
            async with asyncio.timeout(seconds):
                remote = await self._fetch(key, other)
                return await self._run_comparison(key, function, self._worker.data[key], remote)
        except TimeoutError:
            return {"error": f"it took more than {seconds:g} s"}
        except (OSError, KeyError):
            return {}
        except Exception as error:  # unpickling runs user code, so the scheduler gets the error only as text
            return {"error": f"a result cannot be deserialized: {type(error).__name__}: {error}"}

    async def _fetch(self, key: Key, address: str) -> object:
        while True:
            response = await get_data_from_worker(self._worker.rpc, [key], address, who=self._worker.address)
            if response["status"] == "OK":
                return response["data"][key]
            await asyncio.sleep(BUSY_RETRY_DELAY)

    async def _run_comparison(self, key: Key, function: bytes, local: object, remote: object) -> ComparisonReply:
        executor = cast(ProcessExecutor | None, self._worker.executors.get(EXECUTOR_NAME))
        if executor is None:
            return await asyncio.to_thread(compare_results, function, local, remote)
        name = f"agree-{key}-{id(remote)}"
        arguments = {"function": function, "local": local, "remote": remote}
        future = executor.submit(execute_task, make_task(name, compare_results, arguments), arguments, 0.0)
        try:
            message = await asyncio.wrap_future(future)
        finally:
            # After a timeout or cancellation this kills the process, even if it is in compiled code.
            executor.cancel(name)
        if message["op"] == "task-finished":
            return cast(ComparisonReply, message["result"])
        return {"error": message["exception_text"]}


def compare_results(function: bytes, local: object, remote: object) -> ComparisonReply:
    """Call the user's pickled comparison function on two results.

    An exception counts as a mismatch, because one result may be corrupt. It counts as an error in the function only
    if neither result can be compared with itself.
    """
    try:
        agree = pickle.loads(function)  # noqa: S301 - comes from the same user as the task
    except Exception as error:
        return {"error": f"it cannot be deserialized on the worker: {type(error).__name__}: {error}"}
    try:
        return {"agree": bool(agree(local, remote))}
    except Exception as error:
        if _is_comparable(agree, local) or _is_comparable(agree, remote):
            return {"agree": False}
        return {"error": f"it raised {type(error).__name__}: {error}"}


def _is_comparable(agree: Callable[[object, object], object], result: object) -> bool:
    with log_and_suppress(Exception):
        bool(agree(result, result))
        return True
    return False

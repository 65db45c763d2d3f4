"""A `concurrent.futures` executor that runs calls on the mesh."""

from __future__ import annotations

import concurrent.futures
import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar, Unpack

from computemesh.kernel.client.futures import MeshFuture
from computemesh.kernel.client.options import TaskKeywords, validate_options
from computemesh.kernel.client.submit import submit_calls

T = TypeVar("T")


class Executor(concurrent.futures.Executor):
    """A `concurrent.futures.Executor` that runs calls on the mesh.

    Its futures work with `concurrent.futures.wait` and `concurrent.futures.as_completed`. They can be cancelled until
    they are done, with the same effect as `computemesh.cancel`.

    Parameters
    ----------
    **options
        Options of `task`, which apply to every call.

    Raises
    ------
    InvalidRequirementError
        If an option is unknown or invalid.

    Examples
    --------
    >>> with mesh.Executor(cpu=1, retries=1) as executor:  # doctest: +SKIP
    ...     list(executor.map(abs, [-1, -2]))
    [1, 2]
    """

    def __init__(self, **options: Unpack[TaskKeywords]) -> None:
        self._options = validate_options(options)
        self._lock = threading.Lock()
        self._pending: dict[concurrent.futures.Future[Any], MeshFuture[Any]] = {}
        self._closed = False

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> concurrent.futures.Future[T]:
        """Run ``fn(*args, **kwargs)`` on the mesh.

        Parameters
        ----------
        fn : callable
            The function to run.
        *args, **kwargs
            Arguments of `fn`. Futures of this executor are replaced by their results on the node.

        Returns
        -------
        concurrent.futures.Future

        Raises
        ------
        RuntimeError
            If the executor has been shut down.
        SerializationError
            If the function or an argument cannot be serialized.

        Examples
        --------
        >>> mesh.Executor().submit(pow, 2, 10).result()  # doctest: +SKIP
        1024
        """
        with self._lock:
            if self._closed:
                raise RuntimeError("This mesh.Executor has been shut down. Create a new one.")
        row = [_unwrap_future(value) for value in args]
        kwargs = {name: _unwrap_future(value) for name, value in kwargs.items()}
        (remote,) = submit_calls(fn, self._options, [row], call_kwargs=kwargs)
        future: concurrent.futures.Future[T] = concurrent.futures.Future()
        future.mesh_future = remote  # type: ignore[attr-defined]
        with self._lock:
            self._pending[future] = remote
        future.add_done_callback(self._on_done)
        remote.add_done_callback(lambda remote: _copy_outcome(future, remote))  # type: ignore[no-untyped-call]
        return future

    def map(
        self, fn: Callable[..., T], *iterables: Iterable[object], timeout: float | None = None, chunksize: int = 1
    ) -> Iterator[T]:
        """Submit a call for each item, and iterate over the results in order.

        Parameters
        ----------
        fn : callable
            The function to run. Only the executor's options apply, not those of a `task` decorator.
        *iterables : iterable
            One iterable per positional argument. The shortest determines the number of calls.
        timeout : float, optional
            Seconds from this call within which all results must be available.
        chunksize : int, default 1
            Calls per task. A larger value reduces the overhead of short calls.

        Returns
        -------
        iterator

        Raises
        ------
        TimeoutError
            During iteration, if `timeout` expires. The remaining calls are cancelled.

        Examples
        --------
        >>> list(mesh.Executor().map(pow, [2, 3], [2, 2]))  # doctest: +SKIP
        [4, 9]
        """
        if chunksize < 1:
            raise ValueError(f"Invalid value chunksize={chunksize!r}. Expected at least 1.")
        rows = list(zip(*iterables, strict=False))
        chunks = [rows[start : start + chunksize] for start in range(0, len(rows), chunksize)]
        deadline = None if timeout is None else time.monotonic() + timeout
        futures = [self.submit(_run_chunk, fn, chunk) for chunk in chunks]
        return itertools.chain.from_iterable(_iter_results(futures, deadline))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls.

        Parameters
        ----------
        wait : bool, default True
            Wait until all calls have finished or are cancelled.
        cancel_futures : bool, default False
            Cancel all unfinished calls.

        Examples
        --------
        >>> executor = mesh.Executor()
        >>> executor.shutdown(cancel_futures=True)
        """
        with self._lock:
            self._closed = True
            pending = list(self._pending)
        if cancel_futures:
            for future in pending:
                future.cancel()
        if wait:
            concurrent.futures.wait(pending)

    def _on_done(self, future: concurrent.futures.Future[Any]) -> None:
        with self._lock:
            remote = self._pending.pop(future, None)
        if future.cancelled():
            # This wakes up `wait` and `as_completed`.
            future.set_running_or_notify_cancel()
            if remote is not None:
                # This callback can run in any thread and must not block.
                client = remote.client
                client.loop.add_callback(client.cancel, [remote], force=True, asynchronous=True)


def _unwrap_future(value: object) -> object:
    return getattr(value, "mesh_future", value) if isinstance(value, concurrent.futures.Future) else value


def _copy_outcome(future: concurrent.futures.Future[T], remote: MeshFuture[T]) -> None:
    if future.cancelled():
        return
    # Another thread can still cancel the future. `_on_done` then notifies the waiters, which must happen only once.
    with contextlib.suppress(concurrent.futures.InvalidStateError):
        try:
            result = remote.result()
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(result)


def _run_chunk(fn: Callable[..., T], rows: list[tuple[object, ...]]) -> list[T]:
    return [fn(*row) for row in rows]


def _iter_results(futures: list[concurrent.futures.Future[T]], deadline: float | None) -> Iterator[T]:
    try:
        for future in futures:
            yield future.result(None if deadline is None else deadline - time.monotonic())
    finally:
        for future in futures:
            future.cancel()

"""Poll a condition until it holds, with a timeout."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from computemesh.exceptions import ComputeMeshError

T = TypeVar("T")

DEFAULT_TIMEOUT = 90.0
"""Seconds. The timeout only bounds a failing wait, so it is long enough for a heavily loaded machine."""


class WaitTimeoutError(ComputeMeshError, TimeoutError):
    """A condition did not hold within its timeout."""


def wait_for(condition: Callable[[], T | None], description: str = "", timeout: float = DEFAULT_TIMEOUT) -> T:
    """Call `condition` until it returns a true value.

    Wait for a state that lasts, such as a recorded event. Polling can miss a short-lived state.

    Parameters
    ----------
    condition : callable
        Takes no arguments. A `ComputeMeshError`, such as an unreachable driver, counts as a false result.
        Any other exception ends the wait.
    description : str, optional
        The expected state, for the error message.
    timeout : float, default 90
        Seconds to wait.

    Returns
    -------
    object
        The first true value that `condition` returned.

    Raises
    ------
    WaitTimeoutError
        If the timeout expires. The message includes the last result.

    Examples
    --------
    >>> wait_for(lambda: 42, "the answer")
    42
    """
    backoff = _Backoff(description, timeout)
    while True:
        try:
            result = condition()
        except ComputeMeshError as error:
            time.sleep(backoff.next_delay(error))
            continue
        if result:
            return result
        time.sleep(backoff.next_delay(result))


async def async_wait_for(
    condition: Callable[[], T | Awaitable[T | None] | None], description: str = "", timeout: float = DEFAULT_TIMEOUT
) -> T:
    """Like `wait_for`, without blocking the event loop. `condition` may be a coroutine function."""
    backoff = _Backoff(description, timeout)
    while True:
        try:
            # Not `isawaitable`: Dask's futures, workers and clients are awaitable, and are valid results.
            returned = condition()
            result: T | None = await returned if inspect.iscoroutine(returned) else returned  # type: ignore[assignment]
        except ComputeMeshError as error:
            await asyncio.sleep(backoff.next_delay(error))
            continue
        if result:
            return result
        await asyncio.sleep(backoff.next_delay(result))


class _Backoff:
    """Delays that grow with the elapsed time, so that short waits end promptly and long waits use little CPU."""

    def __init__(self, description: str, timeout: float) -> None:
        self._description = description or "a condition"
        self._timeout = timeout
        self._start = time.monotonic()

    def next_delay(self, last_result: object) -> float:
        elapsed = time.monotonic() - self._start
        if elapsed >= self._timeout:
            raise WaitTimeoutError(
                f"Timed out after {self._timeout:g} s waiting for {self._description}. Last result: {last_result!r}"
            )
        return min(max(elapsed / 20, 0.005), 0.1)  # 5 % of the elapsed time, from 5 ms to 100 ms

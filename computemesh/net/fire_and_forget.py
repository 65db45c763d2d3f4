"""Delays the end of a client until the scheduler has stored its `distributed.fire_and_forget` tasks.

Until then, only the client could submit these tasks to a new scheduler.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import threading
import time
import warnings
from collections.abc import Callable, Mapping, Sized
from concurrent.futures import thread  # noqa: F401 - must register its exit handler before `install` does
from contextlib import suppress
from functools import wraps
from typing import Any
from weakref import WeakValueDictionary

from dask.typing import no_default
from distributed import Client
from distributed.utils import sync

from computemesh.protocol.failover import STORE_OP
from computemesh.utils.formatting import format_count

CLOSE_TIMEOUT = 30.0
"""Seconds for which a closing client waits. This covers the replacement of its scheduler."""
REQUEST_DELAY = 0.25
"""Seconds for which calls of ``fire_and_forget`` share one request."""
POLL_INTERVAL = 0.02  # seconds

_guards: WeakValueDictionary[tuple[int, int], CloseGuard] = WeakValueDictionary()
"""By the process ID and the client's `id`. A fork inherits the clients, but not their event loops."""


class CloseGuard:
    """Tracks whether a client's tasks are stored. Use it only on the client's event loop, except for `wait_blocking`.

    `write` sends a message to the scheduler. `unfinished` contains the client's unfinished fire-and-forget tasks.
    """

    def __init__(self, client: Client, write: Callable[[Mapping[str, Any]], None], unfinished: Sized) -> None:
        self._client: Any = client
        self._write, self._unfinished = write, unfinished
        self._calls = self._settled = 0
        """The numbers of all calls, and of those whose tasks are stored or have caused a warning."""
        self._error, self._is_urgent = "", False
        self._timer: asyncio.TimerHandle | None = None
        self._client._stream_handlers[STORE_OP] = self._handle_reply
        _guards[os.getpid(), id(client)] = self
        # Exit handlers run in reverse order, and the earlier ones close clients and remove credentials.
        atexit.unregister(_wait_at_exit)
        atexit.register(_wait_at_exit)

    def record_call(self) -> None:
        """Record a call of ``fire_and_forget``."""
        self._calls += 1
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(REQUEST_DELAY, self.request)

    def request(self) -> None:
        """Ask the scheduler to confirm the calls so far."""
        self._timer = None
        if self._is_needed():
            self._write({"op": STORE_OP, "number": self._calls, "urgent": self._is_urgent})

    def _handle_reply(self, number: int, error: str) -> None:
        self._error = error
        if not error:
            self._settled = max(self._settled, number)

    def _is_needed(self) -> bool:
        return self._settled < self._calls and len(self._unfinished) > 0

    def _is_open(self) -> bool:
        return self._client.status == "running" and not self._client.scheduler_comm.closed()

    async def wait(self, timeout: float) -> None:
        """Wait up to `timeout` seconds until the tasks are stored or finished, and warn if they are not."""
        await asyncio.sleep(0)  # Dask sends messages from callbacks.
        if not self._is_needed() or not self._is_open():
            return
        self._error, self._is_urgent, deadline = "", True, time.monotonic() + timeout
        self.request()
        while self._is_needed() and self._is_open() and not self._error and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL)
        is_unsafe, self._settled, self._is_urgent = self._is_needed(), self._calls, False
        if is_unsafe:
            problem = self._error or "The scheduler has not confirmed them in time."
            warnings.warn(
                f"This client is closing with {format_count(len(self._unfinished), 'unfinished fire_and_forget task')} "
                f"that may not be stored. {problem} Such tasks are lost if the scheduler is restarted. Check that "
                "they have run, or submit them again.",
                RuntimeWarning,
                stacklevel=1,
            )

    def wait_blocking(self, timeout: float) -> None:
        """Call `wait` from another thread."""
        if self._client.status == "running" and self._client.loop.asyncio_loop.is_running():
            with suppress(TimeoutError):  # The event loop is blocked.
                sync(self._client.loop, self.wait, timeout, callback_timeout=timeout + 5)


def _wait_at_exit() -> None:
    for (pid, _), guard in list(_guards.items()):
        if pid == os.getpid():
            guard.wait_blocking(CLOSE_TIMEOUT)


def install() -> None:
    """Make Dask's clients and the interpreter wait for each `CloseGuard`. Call this once."""
    original_close, original_aclose = Client.close, Client._close

    # `Client.close` marks the client as closing at once, and such a client does not follow a new scheduler.
    @wraps(original_close)
    def close(client: Client, timeout: Any = no_default) -> Any:
        guard = _guards.get((os.getpid(), id(client)))
        if guard is None or client.status != "running" or client._is_finalizing():
            return original_close(client, timeout)  # type: ignore[no-untyped-call]
        limit = min(timeout, CLOSE_TIMEOUT) if isinstance(timeout, int | float) else CLOSE_TIMEOUT

        async def close_later() -> None:
            try:
                await guard.wait(limit)
            finally:
                await original_close(client, timeout)  # type: ignore[no-untyped-call]

        if client.asynchronous:
            return close_later()
        try:
            guard.wait_blocking(limit)
        finally:
            original_close(client, timeout)  # type: ignore[no-untyped-call]
        return None

    @wraps(original_aclose)
    async def aclose(client: Client, fast: bool = False) -> None:  # ``async with`` bypasses `Client.close`.
        try:
            if client.status == "running" and (guard := _guards.get((os.getpid(), id(client)))) is not None:
                await guard.wait(CLOSE_TIMEOUT)
        finally:
            await original_aclose(client, fast)

    Client.close, Client._close = close, aclose  # type: ignore[method-assign, assignment]
    # A new connection needs thread pools, and Python shuts them down before it runs the handlers of `atexit`.
    with suppress(RuntimeError):  # The interpreter is already exiting.
        threading._register_atexit(_wait_at_exit)  # type: ignore[attr-defined]

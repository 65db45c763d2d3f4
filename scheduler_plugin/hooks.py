"""Typed callback lists, through which a component notifies components that depend on it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Generic, ParamSpec

P = ParamSpec("P")


class Hook(Generic[P]):
    """A callable that calls its listeners in the order in which they were connected."""

    def __init__(self) -> None:
        self._listeners: list[Callable[P, object]] = []

    def connect(self, listener: Callable[P, object]) -> None:
        """Append a listener."""
        self._listeners.append(listener)

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call the listeners."""
        for listener in self._listeners:
            listener(*args, **kwargs)


class DeferredHook(Hook[[]]):
    """A hook that calls its listeners in the next iteration of the event loop. Calls until then are coalesced.

    Dask notifies plugins in the middle of a transition, where they must not start another transition.
    """

    def __init__(self) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._pending = False

    def __call__(self) -> None:
        """Schedule a call of the listeners, unless one is pending."""
        if not self._pending:
            self._pending = True
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        self._pending = False
        super().__call__()

    def close(self) -> None:
        """Disconnect all listeners, so that a pending call has no effect."""
        self._listeners.clear()

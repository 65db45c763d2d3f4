"""Wraps the unpickler of `distributed.protocol.core`, which Dask calls even on connections that do not deserialize."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any


class PickleRefusedError(Exception):
    """A message that was read inside `refuse_pickles` contained a pickle."""


_refusing: ContextVar[bool] = ContextVar("computemesh_refusing_pickles", default=False)
unpickle_error_handler: ContextVar[Callable[[Exception], Any] | None] = ContextVar(
    "computemesh_instead_of_unreadable", default=None
)
"""Returns what stands for a pickle that cannot be read here, given why; None: the connection that it came by ends."""
PARTIAL_IMPORT_MESSAGE = "partially initialized module"
"""So Python calls it in the errors that follow."""
RETRY_DELAYS = (0.01, 0.05, 0.25, 1.0)
"""Seconds between attempts; a module that imports itself in a circle stays an error after them."""


def retry_partial_import(read: Callable[[], Any], sleep: Callable[[float], None] = time.sleep) -> Any:
    """Return what `read` returns, and ask it again while another thread is importing what it needs.

    Of two threads that import parts of one package, and wait for each other, Python shows one of them half a module.
    """
    for delay in RETRY_DELAYS:
        try:
            return read()
        except (ImportError, AttributeError) as error:
            if PARTIAL_IMPORT_MESSAGE not in str(error):
                raise
        sleep(delay)
    return read()


def install_unpickler() -> None:
    """Install the wrapper in this process. Further calls do nothing."""
    import distributed.protocol.core as core

    if getattr(core.pickle, "guarded", False):
        return
    original = core.pickle

    def loads(data: Any, *, buffers: Any = ()) -> Any:
        if _refusing.get():
            raise PickleRefusedError("this message may not contain a pickle")
        try:
            return retry_partial_import(lambda: original.loads(data, buffers=buffers))
        except Exception as error:  # whatever the user's objects raise on being read
            handler = unpickle_error_handler.get()
            if handler is None:
                raise
            return handler(error)

    core.pickle = SimpleNamespace(loads=loads, dumps=original.dumps, guarded=True)  # type: ignore[assignment]


@contextmanager
def refuse_pickles() -> Iterator[None]:
    """Make the wrapper raise `PickleRefusedError` in the current asyncio task."""
    token = _refusing.set(True)
    try:
        yield
    finally:
        _refusing.reset(token)

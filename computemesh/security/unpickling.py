"""Wrap Dask's unpickler to recover from unpickling errors."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, TypeVar

T = TypeVar("T")

unpickle_error_handler: ContextVar[Callable[[Exception], object] | None] = ContextVar(
    "computemesh_unpickle_error_handler", default=None
)
"""Returns a placeholder for a value that fails to unpickle. Without a handler, the error closes the connection."""
PARTIAL_IMPORT_MESSAGE = "partially initialized module"
RETRY_DELAYS = (0.01, 0.05, 0.25, 1.0)
"""Seconds between attempts. A real circular import still fails after the last one."""


def retry_partial_import(read: Callable[[], T], sleep: Callable[[float], None] = time.sleep) -> T:
    """Call `read`, and retry if it fails on a module that another thread is still importing.

    Python resolves an import deadlock between two threads by giving one of them a partially initialized module.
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

    def loads(data: bytes, *, buffers: Any = ()) -> object:
        try:
            return retry_partial_import(lambda: original.loads(data, buffers=buffers))
        except Exception as error:  # Unpickling runs user code, which can raise anything.
            handler = unpickle_error_handler.get()
            if handler is None:
                raise
            return handler(error)

    core.pickle = SimpleNamespace(loads=loads, dumps=original.dumps, guarded=True)  # type: ignore[assignment]

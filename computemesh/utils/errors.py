"""Handling of errors that the caller can ignore."""

from __future__ import annotations

import logging
from types import TracebackType


class log_and_suppress:  # noqa: N801 - named like contextlib.suppress
    """Suppress exceptions and log them at debug level, with their traceback.

    The record goes to the logger of the module that contains the ``with`` statement. Use `contextlib.suppress` instead
    if the exception is normal control flow, such as a cancellation, or if logging is unsafe, as in a signal handler.

    Parameters
    ----------
    *exceptions : type of BaseException
        Exception classes to suppress.

    Examples
    --------
    >>> with log_and_suppress(ValueError):
    ...     int("many")
    """

    def __init__(self, *exceptions: type[BaseException]) -> None:
        self._exceptions = exceptions

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> bool:
        if traceback is None or not isinstance(error, self._exceptions):
            return False
        frame = traceback.tb_frame
        # A module that runs with ``python -m`` has its import name only in its spec.
        logger = logging.getLogger(getattr(frame.f_globals.get("__spec__"), "name", "computemesh"))
        logger.debug("Ignored %s in %s", type(error).__name__, frame.f_code.co_qualname, exc_info=error, stacklevel=2)
        return True

"""The time of day as it was when this process began, and as many seconds more as have passed since.

Dask and tornado go by the time of day where they mean seconds that pass. When a machine's clock is set, a task has run
for an hour; and when it is set back, a worker says nothing more for an hour, and its tasks never end. What a worker's
clock differs from the scheduler's by, Dask finds out by itself.
"""

from __future__ import annotations

import re
import sys
import time

_BEGAN = time.time() - time.monotonic()


def steady_time() -> float:
    """Return seconds since the epoch, whatever happens to the machine's clock."""
    return _BEGAN + time.monotonic()


def install_steady_clock() -> None:
    """Have Dask and tornado go by `steady_time` in this process; call it before they begin to work."""
    import distributed.metrics
    from tornado.ioloop import IOLoop

    setattr(IOLoop, "time", lambda loop: steady_time())  # noqa: B010 - mypy knows no other way
    usual = distributed.metrics.time
    for name, module in list(sys.modules.items()):
        # Each has taken it under this name.
        if name.startswith("distributed.") and getattr(module, "time", None) is usual:
            module.time = steady_time  # type: ignore[attr-defined]


# Reads durations as people write them, in configuration, policies and tasks alike.


_MINUTES = re.compile(r"(?<![a-z])mins?(?![a-z])")


def parse_duration(text: str | float) -> float:
    """Return the seconds of ``30``, ``"30 s"``, ``"10 min"``, ``"2h"``, ``"1 day"`` or whatever else Dask reads.

    Raises:
        ValueError: it is no duration.
    """
    from dask.utils import parse_timedelta

    if isinstance(text, bool) or not isinstance(text, str | int | float):
        raise ValueError(f"{text!r} is no duration")  # noqa: TRY004 - whoever asks catches one error
    if not isinstance(text, str):
        return float(text)
    try:
        # Dask knows minutes as m, or in full.
        return float(parse_timedelta(_MINUTES.sub("m", text)))
    except (TypeError, ValueError, KeyError):
        raise ValueError(f"{text!r} is no duration") from None

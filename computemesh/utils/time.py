"""Duration parsing, and a clock that is unaffected by changes to the system time."""

from __future__ import annotations

import re
import sys
import time

_MONOTONIC_OFFSET = time.time() - time.monotonic()

_UNITS = (
    (1e-9, "ns|nanoseconds?"),
    (1e-6, "us|microseconds?"),
    (1e-3, "ms|milliseconds?"),
    (1, "|s|seconds?"),  # A number without a unit means seconds.
    (60, "m|mins?|minutes?"),
    (3600, "h|hours?"),
    (86400, "d|days?"),
    (7 * 86400, "w|weeks?"),
)


def parse_duration(value: object) -> float:
    """Convert a duration such as ``30``, ``"10 min"`` or ``"2h"`` to seconds, or raise ValueError.

    The units are Dask's, plus ``min``. This does not call Dask, whose import fails if a configuration file is
    malformed, because ``mesh pause 2h`` must always work.
    """
    if isinstance(value, int | float) and not isinstance(value, bool):
        return float(value)
    if isinstance(value, str) and (match := re.fullmatch(r"([\d.][\d.e_+-]*)?\s*([a-z]*)", value.strip().lower())):
        for seconds, names in _UNITS:
            if match[0] and re.fullmatch(names, match[2]):
                return float(match[1] or 1) * seconds  # As in Dask, "h" means one hour.
    raise ValueError(f"Invalid duration {value!r}. Use a value such as '30 s' or '5 min'.")


def steady_time() -> float:
    """Return the Unix time at which this module was imported plus the monotonic time since then."""
    return _MONOTONIC_OFFSET + time.monotonic()


def install_steady_clock() -> None:
    """Make Dask and Tornado use `steady_time` in this process. Call this before starting them.

    Both measure intervals with the system time. Setting it forward would inflate task durations, and setting it back
    would stall the worker's heartbeats. Dask already corrects for an offset between worker and scheduler clocks.
    """
    import distributed.metrics
    from tornado.ioloop import IOLoop

    setattr(IOLoop, "time", lambda loop: steady_time())  # noqa: B010 - mypy forbids assigning to a method
    original = distributed.metrics.time
    for name, module in list(sys.modules.items()):
        # These modules hold their own reference, from `from distributed.metrics import time`.
        if name.startswith("distributed.") and getattr(module, "time", None) is original:
            vars(module)["time"] = steady_time

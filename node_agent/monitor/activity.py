"""Detects that the owner is using the machine, by input or by passive activity such as watching a video."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence

from computemesh.node_agent.platforms.base import ActivitySource, Desktop, InputSource
from computemesh.node_agent.platforms.linux.desktop import LinuxDesktop
from computemesh.node_agent.platforms.macos import MacDesktop
from computemesh.node_agent.platforms.windows import WindowsDesktop
from computemesh.utils.errors import log_and_suppress

POLL_INTERVAL = 2.0


def get_desktop(displays: tuple[str, ...] | None = None) -> Desktop:
    """Return this operating system's `Desktop`."""
    backends: dict[str, type[Desktop]] = {"win32": WindowsDesktop, "darwin": MacDesktop}
    return backends.get(sys.platform, LinuxDesktop)(displays)


def min_input_age(sources: Iterable[InputSource]) -> float | None:
    """Return the seconds since the last input on any source, or None if no source knows. See `InputSource`."""
    ages = (source() for source in sources)
    return min((age for age in ages if age is not None), default=None)


class ActivityMonitor:
    """Polls activity sources and caches the result for `POLL_INTERVAL` seconds. See `ActivitySource`."""

    def __init__(self, sources: Sequence[ActivitySource], clock: Callable[[], float] = time.monotonic) -> None:
        self._sources, self._clock = sources, clock
        self._next_poll = float("-inf")
        self.last_activity = ""

    def __call__(self) -> str:
        """Describe the owner's current activity. Return an empty string if there is none."""
        if self._clock() >= self._next_poll:
            self._next_poll = self._clock() + POLL_INTERVAL
            self.last_activity = self._poll()
        return self.last_activity

    def _poll(self) -> str:
        for source in self._sources:
            # A bus or display can disappear at any time.
            with log_and_suppress(
                OSError, ValueError, KeyError, AttributeError, ImportError, subprocess.TimeoutExpired
            ):
                if activity := source():
                    return activity
        return ""

"""The interfaces that each operating system implements.

`processes` selects a `ProcessBackend`, `monitor.activity` a `Desktop`, and `services` a function that returns a
`ServiceDefinition`. Task processes import this module, so third-party packages are imported on demand.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

InputSource = Callable[[], float | None]
"""Returns the seconds since the last user input, or None if unknown."""
ActivitySource = Callable[[], str]
"""Describes user activity other than input, such as a video call. Returns an empty string if there is none."""

SCREEN_KEPT_ON = "a video, call or presentation is keeping the screen on"
DEDICATED_NICE, SHARED_NICE = 5, 19  # A dedicated machine has no interactive owner to yield to.

# The agent repeats a suspension with every sample, which would flood the log.
_warn_once = lru_cache(logging.getLogger(__name__).warning)


@contextlib.contextmanager
def warn_on_failure(action: str, other_error: type[Exception] = OSError) -> Iterator[None]:
    """Log a warning instead of raising `OSError` or `other_error`."""
    try:
        yield
    except (OSError, other_error) as error:
        _warn_once(f"Cannot {action}: {error}")


@dataclass(frozen=True, slots=True)
class ProcessStats:
    """A process's CPU seconds including reaped children, its RSS in bytes, and its process group ID."""

    cpu: float
    memory: int
    group: int


class ProcessBackend:
    """Process operations that differ between operating systems. The defaults work on POSIX, including macOS."""

    def set_parent_death_signal(self, signum: int) -> None:
        """Request a signal when the thread that started this process exits, if supported."""

    def become_subreaper(self) -> None:
        """Become the parent of orphaned descendants, if supported."""

    def lower_own_priority(self, dedicated: bool) -> None:
        """Lower the priority of this process and its future children: slightly if `dedicated`, else to the minimum."""
        nice = DEDICATED_NICE if dedicated else SHARED_NICE
        with warn_on_failure("lower the CPU priority"):
            os.setpriority(os.PRIO_PROCESS, 0, max(nice, os.getpriority(os.PRIO_PROCESS, 0)))

    def set_suspended(self, pid: int, suspended: bool) -> None:
        """Suspend or resume a process, unless it has exited."""
        action = "suspend" if suspended else "resume"
        with warn_on_failure(f"{action} process {pid}"), contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP if suspended else signal.SIGCONT)

    def list_children(self, pid: int) -> list[int]:
        """Return the children of a process, including zombies. The list is empty if the process has exited."""
        import psutil

        with contextlib.suppress(psutil.Error):
            return [child.pid for child in psutil.Process(pid).children()]
        return []

    def get_usage(self, pid: int) -> ProcessStats | None:
        """Return the resource usage of a process, or None if it has exited."""
        import psutil

        try:
            process = psutil.Process(pid)
            times = process.cpu_times()
            cpu = times.user + times.system + times.children_user + times.children_system
            return ProcessStats(cpu, process.memory_info().rss, os.getpgid(pid) if hasattr(os, "getpgid") else pid)
        except (psutil.Error, OSError):
            return None

    def get_peak_memory(self, pid: int | str = "self") -> int:
        """Return the peak RSS in bytes, or 0 if unknown. macOS reports the current RSS."""
        import psutil

        with contextlib.suppress(psutil.Error):
            info = psutil.Process(None if pid == "self" else int(pid)).memory_info()
            return int(getattr(info, "peak_wset", info.rss))
        return 0

    def reset_peak_memory(self) -> None:
        """Reset this process's peak RSS, if supported."""


class Desktop(ABC):
    """Detects a user at this machine. `displays` lists the X displays to monitor, or is None for all."""

    def __init__(self, displays: tuple[str, ...] | None = None) -> None:
        self.displays = displays

    def is_present(self) -> bool:
        """Return whether a desktop session may exist, even if its input cannot be read."""
        return self.displays is None or bool(self.displays)

    @abstractmethod
    def open_input_sources(self) -> list[InputSource]:
        """Return the available sources of keyboard, mouse and terminal input."""

    @abstractmethod
    def open_activity_sources(self) -> list[ActivitySource]:
        """Return the sources that detect fullscreen windows and idle inhibitors."""


def _list_login_terminals() -> list[Path]:
    import psutil

    # A name with a colon is an X display, not a device.
    return [Path("/dev", user.terminal) for user in psutil.users() if user.terminal and ":" not in user.terminal]


def make_terminal_source(
    devices: Callable[[], Iterable[Path]] = _list_login_terminals, clock: Callable[[], float] = time.time
) -> InputSource:
    """Return an input source that reads the access times of POSIX terminals, which lag by up to 8 s."""

    def get_age() -> float | None:
        ages = []
        for device in devices():
            with contextlib.suppress(OSError):
                ages.append(max(0.0, clock() - device.stat().st_atime))
        return min(ages, default=None)

    return get_age


@dataclass(frozen=True, slots=True)
class ServiceConfig:
    """How a service starts the agent."""

    python: str
    home: Path
    system: bool = False
    """Whether the service is system-wide and runs as `user`. Requires systemd."""
    user: str = ""
    launcher: str = ""
    """The ``mesh`` script of a managed installation (see `deploy.install`). Overrides `python`."""

    @property
    def command(self) -> list[str]:
        """The agent's command line."""
        from computemesh.utils.cli_options import log_level_arguments

        program = [self.launcher] if self.launcher else [self.python, "-m", "computemesh"]
        return [*program, "join", "--plain-logs", "--home", str(self.home), *log_level_arguments()]

"""Save and restore process-wide state, so that one process can run several tasks in sequence."""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

SIGNALS = tuple(
    getattr(signal, name)
    for name in ("SIGTERM", "SIGALRM", "SIGUSR1", "SIGUSR2", "SIGHUP", "SIGCHLD", "SIGPIPE")
    if hasattr(signal, name)
)
"""Signals whose handlers are restored after a task. The executor handles SIGINT itself."""
INTERNAL_THREAD_PREFIX = "computemesh-"
"""Name prefix of ComputeMesh's own threads, which may briefly outlive a task."""


@dataclass(frozen=True, slots=True)
class SavedProcessState:
    """The state of this process at the time of construction."""

    cwd: str = field(default_factory=lambda: str(Path.cwd()))
    environment: dict[str, str] = field(default_factory=lambda: dict(os.environ))
    raw_environment: dict[Any, Any] = field(default_factory=lambda: dict(_raw_environment()))
    threads: int = field(default_factory=lambda: _count_user_threads())
    umask: int = field(default_factory=lambda: _get_umask())
    handlers: dict[int, Any] = field(default_factory=lambda: {number: signal.getsignal(number) for number in SIGNALS})

    def restore(self) -> None:
        """Restore the working directory, umask, signal handlers and environment variables."""
        with contextlib.suppress(OSError):
            os.chdir(self.cwd)
        os.umask(self.umask)
        if threading.current_thread() is threading.main_thread():
            signal.setitimer(signal.ITIMER_REAL, 0)  # Cancel an alarm that the task left pending.
            for number, handler in self.handlers.items():
                if signal.getsignal(number) is not handler:
                    signal.signal(number, handler if handler is not None else signal.SIG_DFL)
        if _raw_environment() != self.raw_environment:
            os.environ.clear()
            os.environ.update(self.environment)

    def is_clean(self) -> bool:
        """Return whether the task leaked no threads or child processes."""
        if _count_user_threads() > self.threads:
            return False
        if not hasattr(os, "waitid"):  # macOS before Python 3.13
            import psutil

            return not psutil.Process().children()
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:  # There are no children. The call above neither blocks nor reaps one.
            return True
        return False


def _raw_environment() -> dict[Any, Any]:
    """Return the undecoded environment. Decoding it for a comparison takes as long as a short task."""
    data: dict[Any, Any] = vars(os.environ)["_data"]
    return data


def _get_umask() -> int:
    """Return the umask, which can only be read by setting it."""
    mask = os.umask(0o077)
    os.umask(mask)
    return mask


def _count_user_threads() -> int:
    return sum(not thread.name.startswith(INTERNAL_THREAD_PREFIX) for thread in threading.enumerate())

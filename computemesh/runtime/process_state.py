"""Save and restore process-wide state, so that one process can run several tasks in sequence."""

from __future__ import annotations

import concurrent.futures.thread
import contextlib
import os
import random
import signal
import struct
import sys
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
_POOL_LOOP = vars(concurrent.futures.thread)["_worker"].__code__
_NUMPY_SEED = struct.Struct("4I")


@dataclass(frozen=True, slots=True)
class SavedProcessState:
    """The state of this process at the time of construction."""

    cwd: str = field(default_factory=lambda: str(Path.cwd()))
    environment: dict[str, str] = field(default_factory=lambda: dict(os.environ))
    raw_environment: dict[Any, Any] = field(default_factory=lambda: dict(_raw_environment()))
    threads: int = field(default_factory=lambda: _count_user_threads())
    umask: int = field(default_factory=lambda: _get_umask())
    handlers: dict[int, Any] = field(default_factory=lambda: {number: signal.getsignal(number) for number in SIGNALS})
    streams: tuple[Any, ...] = field(default_factory=lambda: (sys.stdin, sys.stdout, sys.stderr))

    def restore(self) -> None:
        """Restore the working directory, umask, signal handlers, standard streams and environment variables.

        Also reseed the global random generators, and reset the state of some libraries.
        """
        sys.stdin, sys.stdout, sys.stderr = self.streams
        _reseed_global_generators()
        _reset_libraries()
        if _get_cwd() != self.cwd:  # On a workspace mount, changing the directory is slow.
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


def _reseed_global_generators() -> None:
    """Give the next task its own random stream, even after a fork or after an earlier task has set a seed."""
    random.seed(int.from_bytes(os.urandom(16)))
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed(_NUMPY_SEED.unpack(os.urandom(_NUMPY_SEED.size)))  # ten times as fast as seed()
    if (torch_random := sys.modules.get("torch.random")) is not None:
        torch_random.seed()


def _reset_libraries() -> None:
    if (multiprocessing := sys.modules.get("multiprocessing")) is not None:
        multiprocessing.set_start_method(None, force=True)  # A second call by a task would raise an error.
    if (pyplot := sys.modules.get("matplotlib.pyplot")) is not None and pyplot.get_fignums():
        pyplot.close("all")  # The next task would draw into an open figure.


def _get_cwd() -> str:
    try:
        return os.getcwd()  # noqa: PTH109 - this runs for each task
    except OSError:  # The task has removed its directory.
        return ""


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
    threads = (thread for thread in threading.enumerate() if not thread.name.startswith(INTERNAL_THREAD_PREFIX))
    return sum(not _is_idle_helper(thread) for thread in threads)


def _is_idle_helper(thread: threading.Thread) -> bool:
    """Return whether a library keeps this thread for later calls: tqdm's monitor, fsspec's loop or an idle pool."""
    if thread is threading.main_thread():
        return False
    if thread.name == "fsspecIO" or type(thread).__module__.startswith("tqdm."):
        return True
    frame = sys._current_frames().get(thread.ident or 0)
    # `WorkItem.run` in the same module is the innermost frame while a pool runs a C function.
    return frame is not None and frame.f_code is _POOL_LOOP

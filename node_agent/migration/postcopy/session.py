"""The helper's subprocesses for post-copy: the page server on the source and the fault handler on the target.

A *userfaultfd* (uffd) is a descriptor through which one process handles the page faults of another.
When a userfaultfd is closed, the kernel fills missing pages with zeros, which would corrupt results. The helper
therefore holds duplicates of the handler's descriptors. If the handler dies, the task blocks until it is killed.

See `computemesh.node_agent.migration` for the terms *helper* and *post-copy*.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import resource
import socket
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.criu.runner import extract_error
from computemesh.node_agent.migration.postcopy.fault_handler import COMPLETE, SOCKET_NAME
from computemesh.utils.errors import log_and_suppress

START_TIMEOUT = 10.0
HANDLER_NICE = 10
"""The handler is CPU-bound and must not starve the task."""
STOP_TIMEOUT = 10.0
SOURCE_LOST = "the source node did not deliver the task's memory"
DISCONNECT_ERRORS = ("EOFError", "BrokenPipeError", "ConnectionResetError")
PIPE_SIZE = 4 << 20
"""CRIU's page server keeps memory in pipes of this many bytes, and fails with smaller ones."""
RESERVED_FDS = 1000
"""Descriptors that CRIU may need in addition to the pipes."""
PIPE_LIMIT_FILE = Path("/proc/sys/fs/pipe-max-size")
SYSCTL_FILE = Path("/etc/sysctl.d/60-computemesh.conf")
_PIDFD_GETFD = 438  # The system call number of pidfd_getfd(2).


class FaultHandlerProcess:
    """A running `fault_handler`. `images` may be empty at first, and must exist until `wait_for_pages` returns."""

    def __init__(self, command: Sequence[str], images: Path) -> None:
        pages, self._page_socket = socket.socketpair()
        status, self._status_socket = socket.socketpair()
        self._socket_path, self._log_path = images / SOCKET_NAME, images / "fault-handler.log"
        self.failure_reason = explain_failure("")
        """Valid after `wait_for_pages` has returned False."""
        with pages, status, self._log_path.open("wb") as log:
            self._process = subprocess.Popen(
                [*command, str(pages.fileno())],
                cwd=images,
                stdin=status.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=log,
                pass_fds=[pages.fileno()],
            )
        self.pid = self._process.pid
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, self.pid, HANDLER_NICE)
        self._lock = threading.Lock()
        self._complete: bool | None = None
        self._uffds: dict[int, int] = {}
        """Duplicated userfaultfds, by their number in the handler."""

    def detach_page_socket(self) -> int:
        """Hand over the socket on which the handler requests pages. Closing it early makes the handler fail."""
        return self._page_socket.detach()

    def wait_until_ready(self) -> None:
        """Wait until the handler listens for ``criu restore``, or raise `MigrationError`."""
        deadline = time.monotonic() + START_TIMEOUT
        while not self._socket_path.exists():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise MigrationError("the page fault handler did not start")
            time.sleep(0.001)

    def retain_uffds(self) -> None:
        """Duplicate the handler's userfaultfds. Call this after the restore and before resuming the task."""
        syscall = ctypes.CDLL(None, use_errno=True).syscall
        pidfd = os.pidfd_open(self._process.pid)
        try:
            for descriptor in Path(f"/proc/{self._process.pid}/fd").iterdir():
                with suppress(OSError):
                    if "userfaultfd" in str(descriptor.readlink()):
                        uffd = int(syscall(_PIDFD_GETFD, pidfd, int(descriptor.name), 0))
                        if uffd >= 0:
                            self._uffds[int(descriptor.name)] = uffd
                        elif ctypes.get_errno() != errno.EBADF:  # EBADF means that the handler is done with it.
                            raise MigrationError(f"cannot duplicate a userfaultfd: {os.strerror(ctypes.get_errno())}")
        finally:
            os.close(pidfd)

    def is_healthy(self) -> bool:
        """Return whether the handler is running or has succeeded."""
        return not self._process.poll()

    def wait_for_pages(self) -> bool:
        """Wait for the handler's outcome and return whether all pages were loaded."""
        with self._lock:
            if self._complete is None:
                self._complete = self._status_socket.recv(1) == COMPLETE
                if not self._complete:
                    with log_and_suppress(OSError):
                        self.failure_reason = explain_failure(self._log_path.read_text("utf-8", "replace"))
            return self._complete

    def kill(self) -> None:
        """Kill the handler. The task must have exited already."""
        self._process.kill()
        self.close()

    def close(self) -> None:
        """Wait for the handler and close the userfaultfds, so that the kernel handles faults again."""
        self._process.wait()
        self._page_socket.close()
        with suppress(KeyError):  # Two threads may close the handler at once, and `popitem` is atomic.
            while True:
                os.close(self._uffds.popitem()[1])


def explain_failure(log: str) -> str:
    """Derive a reason for the user from the fault handler's stderr."""
    last = log.strip().rpartition("\n")[2]
    if last.startswith(DISCONNECT_ERRORS):
        return SOURCE_LOST
    return f"the page fault handler failed: {last or 'it was killed'}"


class PageServer:
    """A ``criu dump --lazy-pages`` process, which serves a task's memory on the socket `pages`.

    The constructor returns when everything else is dumped, or raises `MigrationError`. If CRIU fails later, it resumes
    the task unless the task has received SIGSTOP.
    """

    def __init__(self, dump_command: list[str], images: Path, pages: socket.socket) -> None:
        self._pages = pages
        read_fd, write_fd = os.pipe()
        try:
            options = ["--lazy-pages", "--ps-socket", str(pages.fileno()), "--status-fd", str(write_fd)]
            self._criu = subprocess.Popen(
                [*dump_command, *options],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=[pages.fileno(), write_fd],
                # Keep SIGPIPE ignored. CRIU must survive a disconnect to detach from the task.
                restore_signals=False,
            )
        finally:
            os.close(write_fd)
        with os.fdopen(read_fd, "rb") as ready:
            if not ready.read(1):
                self.close()
                raise MigrationError(f"`criu dump` failed: {extract_error(images / 'dump.log')}")
        threading.Thread(target=self._shutdown_on_exit, daemon=True).start()

    def _shutdown_on_exit(self) -> None:
        """Signal EOF when CRIU exits. Its exit alone does not, because this process shares the socket."""
        self._criu.wait()
        self._shutdown()

    def _shutdown(self) -> None:
        with suppress(OSError):
            self._pages.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Stop serving pages and wait for CRIU to detach from the task."""
        self._shutdown()
        try:
            self._criu.wait(STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._criu.kill()
            self._criu.wait()
        self._pages.close()


def supports_post_copy(memory: int) -> bool:
    """Return whether the pipe and descriptor limits let CRIU serve `memory` bytes."""
    _, max_fds = resource.getrlimit(resource.RLIMIT_NOFILE)
    # CRIU fills three quarters of each pipe, and a pipe has two descriptors.
    required_fds = 2 * memory // (PIPE_SIZE * 3 // 4) + RESERVED_FDS
    return has_large_pipes() and (max_fds == resource.RLIM_INFINITY or required_fds < max_fds)


def has_large_pipes() -> bool:
    """Return whether this process may create pipes of `PIPE_SIZE`."""
    fds = os.pipe()
    try:
        return fcntl.fcntl(fds[0], fcntl.F_SETPIPE_SZ, PIPE_SIZE) >= PIPE_SIZE
    except OSError:
        return False
    finally:
        for fd in fds:
            os.close(fd)


@contextmanager
def large_pipes() -> Iterator[None]:
    """Temporarily raise the system-wide pipe size limit. Requires root."""
    before = PIPE_LIMIT_FILE.read_text("ascii")
    PIPE_LIMIT_FILE.write_text(str(max(PIPE_SIZE, int(before))), "ascii")
    try:
        yield
    finally:
        PIPE_LIMIT_FILE.write_text(before, "ascii")


def enable_large_pipes() -> None:
    """Permanently raise the system-wide pipe size limit. Requires root."""
    PIPE_LIMIT_FILE.write_text(str(PIPE_SIZE), "ascii")
    SYSCTL_FILE.parent.mkdir(exist_ok=True)
    comment = "# Required for post-copy migration in ComputeMesh."
    SYSCTL_FILE.write_text(f"{comment}\nfs.pipe-max-size = {PIPE_SIZE}\n", "utf-8")


def check_pipe_limit(install: bool) -> str:
    """Return a sentence for ``mesh doctor`` on post-copy support. With `install`, raise the limit if necessary."""
    if install and not has_large_pipes():
        try:
            enable_large_pipes()
        except OSError as error:
            return f"Post-copy migration is unavailable: cannot raise fs.pipe-max-size ({error})."
        return f"Enabled post-copy migration by setting fs.pipe-max-size to {PIPE_SIZE} in {SYSCTL_FILE}."
    if has_large_pipes():
        return "Post-copy migration is available: large tasks resume while their memory is transferred."
    return "Large tasks pause for seconds when they migrate. Run `sudo mesh doctor --install` to enable post-copy."

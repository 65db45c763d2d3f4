"""Lets a capsule run before it has its memory: what it touches first is given first, the rest behind that.

A program answers the capsule's page faults (`pager`): from images on the same machine, or it asks CRIU on the machine
that the capsule left, which keeps them (`MemoryKept`). Were it to end before it is done, the kernel would give the
capsule empty pages, and it would compute nonsense. So we hold the other end too: then it waits for pages that never
come, until it is ended.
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
from typing import cast

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.criu.runner import extract_error
from computemesh.node_agent.migration.postcopy.fault_handler import COMPLETE, SOCKET_NAME

START_TIMEOUT = 10.0
HANDLER_NICE = 10
"""Its priority: it never sleeps until it is done, and is not to take the capsule's turns."""
STOP_TIMEOUT = 10.0
SOURCE_LOST = "the machine that it left did not give it its memory"
DISCONNECT_ERRORS = ("EOFError", "BrokenPipeError", "ConnectionResetError")
"""By which the program that gives memory notices that."""
_PIDFD_GETFD = 438


class FaultHandlerProcess:
    """The memory of a capsule that was made anew here. Its images must stay until `done`."""

    def __init__(self, command: Sequence[str], images: Path) -> None:
        """Start the program by the command `pager`. It takes a moment, and there need not be any images yet."""
        pages, self._page_socket = socket.socketpair()
        status, self._status_socket = socket.socketpair()
        self._socket_path, self._log_path = images / SOCKET_NAME, images / "pager.err"
        self.failure_reason = explain_failure("")
        """Why the capsule will never have all of its memory, once that is known."""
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
        self._lock, self._complete = threading.Lock(), cast(bool | None, None)
        self._uffds: dict[int, int] = {}
        """What page faults go to, by its number at the program."""

    def detach_page_socket(self) -> int:
        """Return a descriptor that leads to the program: who takes it is asked for what is not in the images.

        Its end is the program's and the capsule's, until all is there.
        """
        return self._page_socket.detach()

    def wait_until_ready(self) -> None:
        """Wait until the capsule can be made.

        Raises:
            MigrationError: the program does not start.
        """
        deadline = time.monotonic() + START_TIMEOUT
        while not self._socket_path.exists():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise MigrationError("the program that gives a process its memory does not start")
            time.sleep(0.001)

    def retain_uffds(self) -> None:
        """Hold what the capsule's page faults go to; it has been made, and does not run yet."""
        syscall = ctypes.CDLL(None, use_errno=True).syscall
        pidfd = os.pidfd_open(self._process.pid)
        try:
            for descriptor in Path(f"/proc/{self._process.pid}/fd").iterdir():
                with suppress(OSError):
                    if "userfaultfd" in str(descriptor.readlink()):
                        uffd = int(syscall(_PIDFD_GETFD, pidfd, int(descriptor.name), 0))
                        if uffd >= 0:
                            self._uffds[int(descriptor.name)] = uffd
                        elif ctypes.get_errno() != errno.EBADF:  # then this one has all of its memory already
                            raise MigrationError("this kernel does not let its memory be guarded")
        finally:
            os.close(pidfd)

    def is_healthy(self) -> bool:
        """Return whether the program still runs, or has given all."""
        return not self._process.poll()

    def wait_for_pages(self) -> bool:
        """Wait until the capsule has all of its memory, or never will; return whether it has."""
        with self._lock:
            if self._complete is None:
                self._complete = self._status_socket.recv(1) == COMPLETE
                if not self._complete:
                    with suppress(OSError):
                        self.failure_reason = explain_failure(self._log_path.read_text("utf-8", "replace"))
            return self._complete

    def kill(self) -> None:
        """End it, now that its capsule has ended."""
        self._process.kill()
        self.close()

    def close(self) -> None:
        """Hold its page faults no longer: from now on new pages are empty, as they should be."""
        self._process.wait()
        self._page_socket.close()
        with suppress(KeyError):
            while True:
                os.close(self._uffds.popitem()[1])


def explain_failure(log: str) -> str:
    """Return why a capsule gets no more memory, from what the program that gives it has said at last."""
    last = log.strip().rpartition("\n")[2]
    if last.startswith(DISCONNECT_ERRORS):
        return SOURCE_LOST
    return f"it did not get its memory here: {last or 'the program that gives it was ended'}"


class PageServer:
    """The memory of a capsule that leaves without it: its copy here stands still, and CRIU gives away page by page."""

    def __init__(self, dump_command: list[str], images: Path, pages: socket.socket) -> None:
        """Have the capsule saved but for its memory by the command `dump`; CRIU is asked for the rest by `pages`.

        The copy stands still while CRIU has it, and if that fails goes on unless somebody else has stopped it.

        Raises:
            MigrationError: with CRIU's own reason.
        """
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
                # The end of who asks must be an error to it, not its end: it has yet to let go of the copy.
                restore_signals=False,
            )
        finally:
            os.close(write_fd)
        with os.fdopen(read_fd, "rb") as ready:
            if not ready.read(1):
                self.close()
                raise MigrationError(f"CRIU cannot dump it: {extract_error(images / 'dump.log')}")
        threading.Thread(target=self._shutdown_on_exit, daemon=True).start()

    def _shutdown_on_exit(self) -> None:
        """Let whoever asks for pages know when there are no more: we hold CRIU's end too."""
        self._criu.wait()
        self._shutdown()

    def _shutdown(self) -> None:
        with suppress(OSError):
            self._pages.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Have CRIU let go of the copy; nobody asks for more."""
        self._shutdown()
        try:
            self._criu.wait(STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._criu.kill()
            self._criu.wait()
        self._pages.close()


# How much memory the kernel lets pipes hold.  CRIU keeps the memory of a process that leaves without it in pipes of 4
# MB, and cannot do with smaller ones.


PIPE_SIZE = 4 << 20
RESERVED_FDS = 1000
"""Files that it may have open beside them."""
PIPE_LIMIT_FILE = Path("/proc/sys/fs/pipe-max-size")
SYSCTL_FILE = Path("/etc/sysctl.d/60-computemesh.conf")


def supports_post_copy(memory: int) -> bool:
    """Return whether CRIU gets pipes for so many bytes, started by this process."""
    _, max_fds = resource.getrlimit(resource.RLIMIT_NOFILE)
    # It fills three quarters of each, and each has two ends.
    return has_large_pipes() and (
        max_fds == resource.RLIM_INFINITY or 2 * memory // (PIPE_SIZE * 3 // 4) + RESERVED_FDS < max_fds
    )


def has_large_pipes() -> bool:
    """Return whether this process gets pipes of that size."""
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
    """Let every process of this machine have them for a while.

    Raises:
        OSError: this needs root.
    """
    before = PIPE_LIMIT_FILE.read_text("ascii")
    PIPE_LIMIT_FILE.write_text(str(max(PIPE_SIZE, int(before))), "ascii")
    try:
        yield
    finally:
        PIPE_LIMIT_FILE.write_text(before, "ascii")


def enable_large_pipes() -> None:
    """Let them have them from now on, and after each start.

    Raises:
        OSError: this needs root.
    """
    PIPE_LIMIT_FILE.write_text(str(PIPE_SIZE), "ascii")
    SYSCTL_FILE.parent.mkdir(exist_ok=True)
    comment = "# ComputeMesh: through such pipes the memory of a running task follows it to another machine."
    SYSCTL_FILE.write_text(f"{comment}\nfs.pipe-max-size = {PIPE_SIZE}\n", "utf-8")


def check_pipe_limit(install: bool) -> str:
    """Say whether the memory of tasks that leave this machine can follow them; see to it that it can if `install`."""
    if install and not has_large_pipes():
        try:
            enable_large_pipes()
        except OSError as error:
            return f"Large tasks stand still for seconds when they leave: {error}, and `fs.pipe-max-size` is too small."
        return f"Large tasks leave quickly now: fs.pipe-max-size is {PIPE_SIZE}, here and in {SYSCTL_FILE}."
    if has_large_pipes():
        return "Large tasks leave quickly: their memory follows while they run."
    return "Large tasks stand still for seconds when they leave: `mesh doctor --install` lets their memory follow."

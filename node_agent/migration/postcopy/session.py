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
from computemesh.node_agent.migration.criu.runner import reason_in
from computemesh.node_agent.migration.postcopy.fault_handler import LISTENS, WHOLE

START_SECONDS = 10.0
PATIENT = 10
"""Its priority: it never sleeps until it is done, and is not to take the capsule's turns."""
END_SECONDS = 10.0
NO_MEMORY = "the machine that it left did not give it its memory"
GONE = ("EOFError", "BrokenPipeError", "ConnectionResetError")
"""By which the program that gives memory notices that."""
_PIDFD_GETFD = 438


class MemoryLater:
    """The memory of a capsule that was made anew here. Its images must stay until `done`."""

    def __init__(self, pager: Sequence[str], images: Path) -> None:
        """Start the program by the command `pager`. It takes a moment, and there need not be any images yet."""
        pages, self._keeper = socket.socketpair()
        tells, self._hears = socket.socketpair()
        self._listens, self._errors = images / LISTENS, images / "pager.err"
        self.why = why_none("")
        """Why the capsule will never have all of its memory, once that is known."""
        with pages, tells, self._errors.open("wb") as errors:
            self._pager = subprocess.Popen(
                [*pager, str(pages.fileno())],
                cwd=images,
                stdin=tells.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=errors,
                pass_fds=[pages.fileno()],
            )
        self.pid = self._pager.pid
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, self.pid, PATIENT)
        self._asked, self._whole = threading.Lock(), cast(bool | None, None)
        self._held: dict[int, int] = {}
        """What page faults go to, by its number at the program."""

    def asks(self) -> int:
        """Return a descriptor that leads to the program: who takes it is asked for what is not in the images.

        Its end is the program's and the capsule's, until all is there.
        """
        return self._keeper.detach()

    def wait(self) -> None:
        """Wait until the capsule can be made.

        Raises:
            MigrationError: the program does not start.
        """
        deadline = time.monotonic() + START_SECONDS
        while not self._listens.exists():
            if self._pager.poll() is not None or time.monotonic() > deadline:
                self.give_up()
                raise MigrationError("the program that gives a process its memory does not start")
            time.sleep(0.001)

    def hold(self) -> None:
        """Hold what the capsule's page faults go to; it has been made, and does not run yet."""
        call = ctypes.CDLL(None, use_errno=True).syscall
        process = os.pidfd_open(self._pager.pid)
        try:
            for descriptor in Path(f"/proc/{self._pager.pid}/fd").iterdir():
                with suppress(OSError):
                    if "userfaultfd" in str(descriptor.readlink()):
                        held = int(call(_PIDFD_GETFD, process, int(descriptor.name), 0))
                        if held >= 0:
                            self._held[int(descriptor.name)] = held
                        elif ctypes.get_errno() != errno.EBADF:  # then this one has all of its memory already
                            raise MigrationError("this kernel does not let its memory be guarded")
        finally:
            os.close(process)

    def gives(self) -> bool:
        """Return whether the program still runs, or has given all."""
        return not self._pager.poll()

    def done(self) -> bool:
        """Wait until the capsule has all of its memory, or never will; return whether it has."""
        with self._asked:
            if self._whole is None:
                self._whole = self._hears.recv(1) == WHOLE
                if not self._whole:
                    with suppress(OSError):
                        self.why = why_none(self._errors.read_text("utf-8", "replace"))
            return self._whole

    def give_up(self) -> None:
        """End it, now that its capsule has ended."""
        self._pager.kill()
        self.let_go()

    def let_go(self) -> None:
        """Hold its page faults no longer: from now on new pages are empty, as they should be."""
        self._pager.wait()
        self._keeper.close()
        with suppress(KeyError):
            while True:
                os.close(self._held.popitem()[1])


def why_none(errors: str) -> str:
    """Return why a capsule gets no more memory, from what the program that gives it has said at last."""
    last = errors.strip().rpartition("\n")[2]
    if last.startswith(GONE):
        return NO_MEMORY
    return f"it did not get its memory here: {last or 'the program that gives it was ended'}"


class MemoryKept:
    """The memory of a capsule that leaves without it: its copy here stands still, and CRIU gives away page by page."""

    def __init__(self, dump: list[str], images: Path, pages: socket.socket) -> None:
        """Have the capsule saved but for its memory by the command `dump`; CRIU is asked for the rest by `pages`.

        The copy stands still while CRIU has it, and if that fails goes on unless somebody else has stopped it.

        Raises:
            MigrationError: with CRIU's own reason.
        """
        self._pages = pages
        hears, says = os.pipe()
        try:
            given = ["--lazy-pages", "--ps-socket", str(pages.fileno()), "--status-fd", str(says)]
            self._criu = subprocess.Popen(
                [*dump, *given],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=[pages.fileno(), says],
                # The end of who asks must be an error to it, not its end: it has yet to let go of the copy.
                restore_signals=False,
            )
        finally:
            os.close(says)
        with os.fdopen(hears, "rb") as ready:
            if not ready.read(1):
                self.end()
                raise MigrationError(f"CRIU cannot dump it: {reason_in(images / 'dump.log')}")
        threading.Thread(target=self._tell_end, daemon=True).start()

    def _tell_end(self) -> None:
        """Let whoever asks for pages know when there are no more: we hold CRIU's end too."""
        self._criu.wait()
        self._hang_up()

    def _hang_up(self) -> None:
        with suppress(OSError):
            self._pages.shutdown(socket.SHUT_RDWR)

    def end(self) -> None:
        """Have CRIU let go of the copy; nobody asks for more."""
        self._hang_up()
        try:
            self._criu.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            self._criu.kill()
            self._criu.wait()
        self._pages.close()


# How much memory the kernel lets pipes hold.  CRIU keeps the memory of a process that leaves without it in pipes of 4
# MB, and cannot do with smaller ones.


SIZE = 4 << 20
OTHERS = 1000
"""Files that it may have open beside them."""
LIMIT = Path("/proc/sys/fs/pipe-max-size")
LASTING = Path("/etc/sysctl.d/60-computemesh.conf")


def can_hold(memory: int) -> bool:
    """Return whether CRIU gets pipes for so many bytes, started by this process."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    # It fills three quarters of each, and each has two ends.
    return are_wide() and (most == resource.RLIM_INFINITY or 2 * memory // (SIZE * 3 // 4) + OTHERS < most)


def are_wide() -> bool:
    """Return whether this process gets pipes of that size."""
    ends = os.pipe()
    try:
        return fcntl.fcntl(ends[0], fcntl.F_SETPIPE_SZ, SIZE) >= SIZE
    except OSError:
        return False
    finally:
        for end in ends:
            os.close(end)


@contextmanager
def wide() -> Iterator[None]:
    """Let every process of this machine have them for a while.

    Raises:
        OSError: this needs root.
    """
    before = LIMIT.read_text("ascii")
    LIMIT.write_text(str(max(SIZE, int(before))), "ascii")
    try:
        yield
    finally:
        LIMIT.write_text(before, "ascii")


def widen() -> None:
    """Let them have them from now on, and after each start.

    Raises:
        OSError: this needs root.
    """
    LIMIT.write_text(str(SIZE), "ascii")
    LASTING.parent.mkdir(exist_ok=True)
    why = "# ComputeMesh: through such pipes the memory of a running task follows it to another machine."
    LASTING.write_text(f"{why}\nfs.pipe-max-size = {SIZE}\n", "utf-8")


def about(install: bool) -> str:
    """Say whether the memory of tasks that leave this machine can follow them; see to it that it can if `install`."""
    if install and not are_wide():
        try:
            widen()
        except OSError as error:
            return f"Large tasks stand still for seconds when they leave: {error}, and `fs.pipe-max-size` is too small."
        return f"Large tasks leave quickly now: fs.pipe-max-size is {SIZE}, here and in {LASTING}."
    if are_wide():
        return "Large tasks leave quickly: their memory follows while they run."
    return "Large tasks stand still for seconds when they leave: `mesh doctor --install` lets their memory follow."

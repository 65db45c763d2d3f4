"""Linux process operations, using /proc and prctl(2)."""

from __future__ import annotations

import contextlib
import ctypes
import os
from pathlib import Path

from computemesh.node_agent.platforms.base import (
    DEDICATED_NICE,
    SHARED_NICE,
    ProcessBackend,
    ProcessStats,
    warn_on_failure,
)

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_IOPRIO_WHO_PROCESS, _IOPRIO_IDLE = 1, 3 << 13  # see ioprio_set(2)
_IOPRIO_SYSCALL = {"x86_64": 251, "aarch64": 30, "riscv64": 30, "ppc64le": 273, "s390x": 282}


class LinuxProcessBackend(ProcessBackend):
    """Reads /proc directly, which is faster than psutil. `ProcessBackend` documents the methods."""

    def set_parent_death_signal(self, signum: int) -> None:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signum, 0, 0, 0)

    def become_subreaper(self) -> None:
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)

    def lower_own_priority(self, dedicated: bool) -> None:
        super().lower_own_priority(dedicated)
        # With autogrouping, nice and SCHED_IDLE apply only within a session, so lower the session's priority too.
        with warn_on_failure("lower the session's CPU priority"), contextlib.suppress(FileNotFoundError):
            Path("/proc/self/autogroup").write_text(str(DEDICATED_NICE if dedicated else SHARED_NICE), "ascii")
        if dedicated:  # No interactive owner needs the machine.
            return
        with warn_on_failure("switch to idle CPU priority"):
            os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
        ioprio_set = _IOPRIO_SYSCALL.get(os.uname().machine)
        with warn_on_failure("switch to idle I/O priority"):
            if ioprio_set and ctypes.CDLL(None, use_errno=True).syscall(
                ioprio_set, _IOPRIO_WHO_PROCESS, 0, _IOPRIO_IDLE
            ):
                raise OSError(os.strerror(ctypes.get_errno()))

    def list_children(self, pid: int) -> list[int]:
        children: list[int] = []
        with contextlib.suppress(OSError):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with contextlib.suppress(OSError):
                    children.extend(map(int, (thread / "children").read_bytes().split()))
        return children

    def get_usage(self, pid: int) -> ProcessStats | None:
        try:
            line = Path(f"/proc/{pid}/stat").read_bytes()
        except OSError:
            return None
        # Skip the command name, which may contain spaces and parentheses.
        fields = line[line.rindex(b")") + 2 :].split()
        cpu = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")  # utime, stime, cutime, cstime in proc(5)
        return ProcessStats(cpu, memory=int(fields[21]) * os.sysconf("SC_PAGE_SIZE"), group=int(fields[2]))

    def get_peak_memory(self, pid: int | str = "self") -> int:
        # getrusage() would include the parent's peak from before the fork.
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{pid}/status").read_bytes().splitlines():
                if line.startswith(b"VmHWM:"):
                    return int(line.split()[1]) * 1024
        return 0

    def reset_peak_memory(self) -> None:
        with contextlib.suppress(OSError):
            Path("/proc/self/clear_refs").write_text("5", "ascii")  # 5 resets VmHWM

"""Process operations, user activity detection and the agent service on Windows."""

from __future__ import annotations

import contextlib
import ctypes
import subprocess
import sys
from pathlib import Path

from computemesh.node_agent.platforms.base import (
    ActivitySource,
    Desktop,
    InputSource,
    ProcessBackend,
    ServiceConfig,
    warn_on_failure,
)
from computemesh.utils.services import ServiceDefinition

TASK = "ComputeMesh agent"
NOTIFICATION_STATES = {
    2: "a fullscreen window is open",
    3: "a fullscreen game is running",
    4: "presentation mode is on",
}
"""Values of QUERY_USER_NOTIFICATION_STATE in shellapi.h."""


class WindowsProcessBackend(ProcessBackend):
    """Uses psutil instead of nice values and signals. `ProcessBackend` documents the methods."""

    def lower_own_priority(self, dedicated: bool) -> None:
        import psutil

        if sys.platform == "win32":  # for the type checker
            psutil.Process().nice(psutil.BELOW_NORMAL_PRIORITY_CLASS if dedicated else psutil.IDLE_PRIORITY_CLASS)

    def set_suspended(self, pid: int, suspended: bool) -> None:
        import psutil

        action = "suspend" if suspended else "resume"
        with warn_on_failure(f"{action} process {pid}", psutil.Error), contextlib.suppress(psutil.NoSuchProcess):
            getattr(psutil.Process(pid), action)()


class WindowsDesktop(Desktop):
    """Monitors the session that this process belongs to. `platforms.base` defines input and activity sources."""

    def open_input_sources(self) -> list[InputSource]:
        return [_get_input_age]

    def open_activity_sources(self) -> list[ActivitySource]:
        return [_get_notification_state]


class _LastInputInfo(ctypes.Structure):
    _fields_ = (("size", ctypes.c_uint), ("time", ctypes.c_uint))


def _get_input_age() -> float | None:
    libraries = ctypes.windll  # type: ignore[attr-defined,unused-ignore]
    info = _LastInputInfo(ctypes.sizeof(_LastInputInfo), 0)
    if not libraries.user32.GetLastInputInfo(ctypes.byref(info)):
        return None
    # Both are 32-bit millisecond counters, which wrap every 49 days.
    return float((libraries.kernel32.GetTickCount() - info.time) & 0xFFFFFFFF) / 1000


def _get_notification_state() -> str:
    libraries = ctypes.windll  # type: ignore[attr-defined,unused-ignore]
    state = ctypes.c_int()
    if libraries.shell32.SHQueryUserNotificationState(ctypes.byref(state)):
        return ""
    return NOTIFICATION_STATES.get(state.value, "")


def define_service(service: ServiceConfig, user_home: Path) -> ServiceDefinition:
    """Define a logon task. A Windows service would run in its own session and could not detect the owner's input."""
    command = subprocess.list2cmdline(service.command)
    create = ("schtasks", "/Create", "/TN", TASK, "/TR", command, "/SC", "ONLOGON", "/RL", "LIMITED", "/F")
    return ServiceDefinition(
        install=(create, ("schtasks", "/Run", "/TN", TASK)),
        uninstall=(("schtasks", "/End", "/TN", TASK), ("schtasks", "/Delete", "/TN", TASK, "/F")),
        status=("schtasks", "/Query", "/TN", TASK),
    )

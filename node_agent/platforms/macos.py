"""User activity detection and the agent service on macOS. `platforms.base` defines input and activity sources."""

from __future__ import annotations

import ctypes
import os
import plistlib
import subprocess
from pathlib import Path

from computemesh.node_agent.platforms.base import (
    SCREEN_KEPT_ON,
    ActivitySource,
    Desktop,
    InputSource,
    ServiceConfig,
    make_terminal_source,
)
from computemesh.utils.errors import log_and_suppress
from computemesh.utils.services import ServiceDefinition

LABEL = "org.computemesh.agent"


class MacDesktop(Desktop):
    """Monitors the HID system, terminals and power assertions."""

    def open_input_sources(self) -> list[InputSource]:
        with log_and_suppress(OSError, AttributeError):
            return [_open_hid_source(), make_terminal_source()]
        return [make_terminal_source()]

    def open_activity_sources(self) -> list[ActivitySource]:
        return [_read_assertions]


def _open_hid_source() -> InputSource:
    framework = "/System/Library/Frameworks/ApplicationServices.framework/ApplicationServices"
    seconds = ctypes.CDLL(framework).CGEventSourceSecondsSinceLastEventType
    seconds.restype = ctypes.c_double
    seconds.argtypes = [ctypes.c_int32, ctypes.c_uint32]
    return lambda: float(seconds(1, 0xFFFFFFFF))  # kCGEventSourceStateHIDSystemState, kCGAnyInputEventType


def _read_assertions() -> str:
    command = ["/usr/bin/pmset", "-g", "assertions"]
    return parse_assertions(subprocess.run(command, capture_output=True, text=True, timeout=5, check=False).stdout)


def parse_assertions(output: str) -> str:
    """Return a description if the output of ``pmset -g assertions`` shows that display sleep is prevented."""
    for fields in map(str.split, output.splitlines()):
        if fields[:1] == ["PreventUserIdleDisplaySleep"]:
            return SCREEN_KEPT_ON if fields[-1] == "1" else ""
    return ""


def define_service(service: ServiceConfig, user_home: Path) -> ServiceDefinition:
    """Define a launchd agent in the owner's GUI session. See launchd.plist(5)."""
    file = user_home / "Library" / "LaunchAgents" / f"{LABEL}.plist"
    domain = f"gui/{os.getuid()}"
    properties = {
        "Label": LABEL,
        "ProgramArguments": service.command,
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ProcessType": "Background",
        "StandardErrorPath": str(service.home / "logs" / "launchd.log"),
    }
    return ServiceDefinition(
        file=file,
        content=plistlib.dumps(properties),
        install=(("launchctl", "bootstrap", domain, str(file)),),
        uninstall=(("launchctl", "bootout", f"{domain}/{LABEL}"),),
        status=("launchctl", "print", f"{domain}/{LABEL}"),
    )

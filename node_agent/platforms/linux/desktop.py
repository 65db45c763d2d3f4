"""User activity detection on Linux. `platforms.base` defines input and activity sources."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from computemesh.node_agent.platforms.base import (
    SCREEN_KEPT_ON,
    ActivitySource,
    Desktop,
    InputSource,
    make_terminal_source,
)
from computemesh.node_agent.platforms.linux.dbus import DBusClient
from computemesh.node_agent.platforms.linux.evdev import InputDevices
from computemesh.node_agent.platforms.linux.x11 import DisplayMonitor, is_wayland_running, list_displays
from computemesh.utils.errors import log_and_suppress

RECONNECT_INTERVAL = 30.0
LOGIND_POLL_INTERVAL = 5.0
"""Seconds. A D-Bus round trip costs more than the rest of a sample."""
LOGIND = "org.freedesktop.login1"
LOGIND_PATH, LOGIND_MANAGER = "/org/freedesktop/login1", f"{LOGIND}.Manager"


@dataclass(frozen=True, slots=True)
class InhibitorApi:
    """A desktop's D-Bus method that reports whether an application keeps the screen on."""

    name: str
    path: str
    method: str
    flag: int
    """The method's argument that selects screen inhibitors."""


GNOME = InhibitorApi("org.gnome.SessionManager", "/org/gnome/SessionManager", "IsInhibited", 8)
PLASMA = InhibitorApi(
    "org.kde.Solid.PowerManagement.PolicyAgent", "/org/kde/Solid/PowerManagement/PolicyAgent", "HasInhibition", 4
)


class LinuxDesktop(Desktop):
    """Monitors X servers, event devices, logind, terminals and the idle inhibitors of GNOME and Plasma."""

    def __init__(self, displays: tuple[str, ...] | None = None) -> None:
        super().__init__(displays)
        self._x11 = DisplayMonitor(displays)

    def is_present(self) -> bool:
        if self.displays is not None:
            return bool(self.displays)
        return bool(os.getenv("DISPLAY") or os.getenv("WAYLAND_DISPLAY") or list_displays()) or is_wayland_running()

    def open_input_sources(self) -> list[InputSource]:
        self._x11.connect()
        sources: list[InputSource] = [self._x11]
        with log_and_suppress(OSError):
            sources.append(InputDevices(counts_from_start=self.is_present()))
        with log_and_suppress(OSError, ImportError):
            sources.append(LogindSource())
        return [*sources, make_terminal_source()]

    def open_activity_sources(self) -> list[ActivitySource]:
        return [
            self._x11.detect_fullscreen,
            *(ReconnectingSource(partial(open_session_inhibitors, api)) for api in (GNOME, PLASMA)),
            ReconnectingSource(_open_logind_inhibitors),
        ]


class LogindSource:
    """Input source for logind's idle hint, which covers Wayland, X11 and consoles. Raises `OSError` without logind.

    The hint is set only after the desktop's own idle delay, so it errs in the owner's favor.
    """

    def __init__(self, bus: str = "SYSTEM", clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._client = DBusClient(bus, LOGIND)
        self._last_input: float | None = None
        try:
            self._poll()
        except BaseException:
            self.close()
            raise

    def __call__(self) -> float | None:
        """Return the seconds since the last input."""
        if time.monotonic() >= self._next_poll:
            self._last_input = None
            with log_and_suppress(OSError):
                self._poll()
        return None if self._last_input is None else max(0.0, self._clock() - self._last_input)

    def _poll(self) -> None:
        self._next_poll: float = time.monotonic() + LOGIND_POLL_INTERVAL
        try:
            idle = self._client.get_property(LOGIND_PATH, LOGIND_MANAGER, "IdleHint")
            idle_since = self._client.get_property(LOGIND_PATH, LOGIND_MANAGER, "IdleSinceHint")
        except OSError as error:
            raise OSError(f"Cannot query logind: {error}") from error
        if not idle:
            self._last_input = self._clock()
        elif idle_since:  # 0 if nobody has logged in since boot
            self._last_input = idle_since / 1e6

    def close(self) -> None:
        """Close the D-Bus connection."""
        self._client.close()


class ReconnectingSource:
    """An activity source that reconnects after errors, because a desktop can start or restart after the agent."""

    def __init__(self, connect: Callable[[], ActivitySource], clock: Callable[[], float] = time.monotonic) -> None:
        self._connect, self._clock = connect, clock
        self._source: ActivitySource | None = None
        self._next_attempt = float("-inf")

    def __call__(self) -> str:
        """Query the source. Return an empty string between connection attempts."""
        if self._source is None:
            if self._clock() < self._next_attempt:
                return ""
            self._next_attempt = self._clock() + RECONNECT_INTERVAL
            self._source = self._connect()
        try:
            return self._source()
        except Exception:
            self._source = None
            raise


def open_session_inhibitors(api: InhibitorApi, bus: str = "") -> ActivitySource:
    """Return an activity source for a desktop's idle inhibitors. `bus` defaults to the session bus."""
    # A service that starts before the session does not inherit the variable.
    bus = bus or os.getenv("DBUS_SESSION_BUS_ADDRESS") or f"unix:path=/run/user/{os.getuid()}/bus"
    client = DBusClient(bus, api.name)
    return lambda: SCREEN_KEPT_ON if _call_or_close(client, api.path, api.name, api.method, "u", api.flag) else ""


def _open_logind_inhibitors() -> ActivitySource:
    client = DBusClient("SYSTEM", LOGIND)
    return lambda: describe_inhibitors(_call_or_close(client, LOGIND_PATH, LOGIND_MANAGER, "ListInhibitors"))


def _call_or_close(client: DBusClient, *arguments: Any) -> Any:
    try:
        return client.call(*arguments)
    except BaseException:
        client.close()
        raise


def describe_inhibitors(inhibitors: Iterable[Sequence[object]]) -> str:
    """Describe the first blocking idle inhibitor in the result of logind's ``ListInhibitors``, if any."""
    for locks, application, reason, mode, *_ in inhibitors:
        if mode == "block" and "idle" in str(locks).split(":"):
            return f"{application} is keeping the screen on{f' ({reason})' if reason else ''}"
    return ""

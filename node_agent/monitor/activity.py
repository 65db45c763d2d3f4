"""Signs that somebody uses the machine without touching it: a film, a call, a presentation.

Programs that show something for long ask the desktop not to go idle, or fill the screen; that is what is looked at.
Each source returns what it saw in words, empty when nothing, and is asked every `LOOK_SECONDS`.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from computemesh.node_agent.platforms.linux.evdev import InputDevices
from computemesh.node_agent.platforms.linux.x11 import DisplayMonitor, list_displays, is_wayland_running

LOOK_SECONDS = 2.0
AGAIN_SECONDS = 30.0
"""How often it is looked for a source that is not there."""
SignalSource = Callable[[], str]


class ActivityMonitor:
    """Asks all sources now and then, and remembers what they said."""

    def __init__(self, sources: Sequence[SignalSource], clock: Callable[[], float] = time.monotonic) -> None:
        self._sources, self._clock = sources, clock
        self._due = float("-inf")
        self.last_activity = ""
        """What the last look said."""

    def __call__(self) -> str:
        """Return what shows that the machine is used; empty when nothing does."""
        if self._clock() >= self._due:
            self._due = self._clock() + LOOK_SECONDS
            self.last_activity = next((seen for source in self._sources if (seen := _asked(source))), "")
        return self.last_activity


def _asked(source: SignalSource) -> str:
    try:
        return source()
    except (OSError, ValueError, KeyError, AttributeError, ImportError):
        # A bus or a display that goes away says nothing any more.
        return ""


class ReconnectingSource:
    """A source that may come after the agent, as a desktop after a service, and come back after it went."""

    def __init__(self, connect: Callable[[], SignalSource], clock: Callable[[], float] = time.monotonic) -> None:
        self._connect, self._clock = connect, clock
        self._source: SignalSource | None = None
        self._due = float("-inf")

    def __call__(self) -> str:
        """Return what it says; empty while it is not there."""
        if self._source is None:
            if self._clock() < self._due:
                return ""
            self._due = self._clock() + AGAIN_SECONDS
            self._source = self._connect()
        try:
            return self._source()
        except Exception:
            self._source = None
            raise


# ---------------------------------------------------------------- the login manager and the desktop's session


class LogindInhibitors:
    """Who keeps the login manager from calling the session idle (``ListInhibitors`` of org.freedesktop.login1)."""

    def __init__(self, bus: str = "SYSTEM") -> None:
        """Connect to the bus; `bus` may be an address.

        Raises:
            OSError: there is no bus, or no login manager on it.
        """
        self._ask = _caller(bus, "/org/freedesktop/login1", "org.freedesktop.login1", "org.freedesktop.login1.Manager")
        self()

    def __call__(self) -> str:
        """Return who it is."""
        return describe_inhibitors(self._ask("ListInhibitors")[0])


def describe_inhibitors(inhibitors: Iterable[Sequence[Any]]) -> str:
    """Return which of the inhibitors (what, who, why, mode, user, process) means that somebody looks at the screen."""
    for what, who, why, mode, *_ in inhibitors:
        if mode == "block" and "idle" in str(what).split(":"):
            return f"{who} keeps it awake{f' ({why})' if why else ''}"
    return ""


@dataclass(frozen=True, slots=True)
class InhibitorApi:
    """Whom a desktop's session is asked whether a program keeps its screen on. All have one object and interface."""

    name: str
    path: str
    method: str
    flag: int
    """The kind of wish that counts, as its own interface numbers them."""


GNOME = InhibitorApi("org.gnome.SessionManager", "/org/gnome/SessionManager", "IsInhibited", 8)
PLASMA = InhibitorApi(
    "org.kde.Solid.PowerManagement.PolicyAgent", "/org/kde/Solid/PowerManagement/PolicyAgent", "HasInhibition", 4
)


class SessionInhibitors:
    """Whether a program keeps the session's screen on, as `desktop` tells."""

    def __init__(self, desktop: InhibitorApi, bus: str = "") -> None:
        """Connect to the session's bus, or to the one at the address `bus`.

        Raises:
            OSError: there is none, or this desktop does not run there.
        """
        self._desktop = desktop
        self._ask = _caller(bus or session_bus(), desktop.path, desktop.name, desktop.name)
        self()

    def __call__(self) -> str:
        """Return whether one does."""
        kept = self._ask(self._desktop.method, "u", (self._desktop.flag,))[0]
        return "a film, call or presentation keeps it awake" if kept else ""


def session_bus() -> str:
    """Return the address of this user's bus; a service that starts before its session is not told of it."""
    known = os.environ.get("DBUS_SESSION_BUS_ADDRESS", "")
    return known or f"unix:path=/run/user/{os.getuid()}/bus"


def _caller(bus: str, path: str, name: str, interface: str) -> Callable[..., Any]:
    """Return what asks one object on a bus. Whatever goes wrong closes the connection: it is made anew then."""
    from jeepney import DBusAddress, new_method_call
    from jeepney.io.blocking import open_dbus_connection
    from jeepney.low_level import MessageType

    try:
        connection = open_dbus_connection(bus)
    except (KeyError, ValueError) as error:
        raise OSError(f"no bus: {error}") from None
    address = DBusAddress(path, bus_name=name, interface=interface)

    def ask(method: str, signature: str | None = None, body: tuple[Any, ...] = ()) -> Any:
        try:
            reply = connection.send_and_get_reply(new_method_call(address, method, signature, body), timeout=1)
        except BaseException:
            connection.close()
            raise
        if reply.header.message_type is not MessageType.method_return:
            connection.close()
            raise OSError(f"{name}: {reply.body[0] if reply.body else 'error'}")
        return reply.body

    return ask


# ---------------------------------------------------------------- Windows and macOS

QUNS = {2: "something fills its screen", 3: "a game fills its screen", 4: "it gives a presentation"}
"""QUERY_USER_NOTIFICATION_STATE of shellapi.h: busy, Direct3D in full screen, presentation mode."""


def windows_notification_state() -> str:
    """Return what SHQueryUserNotificationState says."""
    libraries: Any = ctypes.windll  # type: ignore[attr-defined,unused-ignore]
    state = ctypes.c_int()
    if libraries.shell32.SHQueryUserNotificationState(ctypes.byref(state)):
        return ""
    return QUNS.get(state.value, "")


def macos_assertions() -> str:
    """Return whether a power assertion keeps the display awake, as ``pmset -g assertions`` tells."""
    command = ["/usr/bin/pmset", "-g", "assertions"]
    said = subprocess.run(command, capture_output=True, text=True, timeout=5, check=False).stdout
    return parse_assertions(said)


def parse_assertions(said: str) -> str:
    """Return what ``pmset -g assertions`` means for us: its summary has a line of name and 0 or 1 each."""
    for line in said.splitlines():
        words = line.split()
        if words[:1] == ["PreventUserIdleDisplaySleep"]:
            return "a film, call or presentation keeps it awake" if words[-1] == "1" else ""
    return ""


def find_signs(activity: Iterable[object]) -> list[SignalSource]:
    """Return what to ask on this machine; `activity` are its sources of input, whose displays are asked too."""
    if sys.platform == "win32":
        return [windows_notification_state]
    if sys.platform == "darwin":
        return [macos_assertions]
    return [
        *(source.detect_fullscreen for source in activity if isinstance(source, DisplayMonitor)),
        *(ReconnectingSource(partial(SessionInhibitors, desktop)) for desktop in (GNOME, PLASMA)),
        ReconnectingSource(LogindInhibitors),
    ]


# How long ago somebody last used this machine's keyboard, mouse or terminal.  Several sources are asked, and the
# least age counts: one that sees the owner is right, one that does not may be blind. None means that no source
# answers.


InputSource = Callable[[], float | None]
"""Returns seconds since the last input, or None when it cannot say now."""

LOGIND_SECONDS = 5.0
"""How often logind is asked: a round trip on the bus costs more than all else in a sample."""


class LogindSource:
    """The login manager's hint, which Wayland and X11 desktops set and which covers text consoles.

    It says *active* for as long as the desktop's own idle delay has not passed, so it is coarse in the owner's favour.
    """

    def __init__(self, bus: str = "SYSTEM", clock: Callable[[], float] = time.time) -> None:
        """Connect to the bus; `bus` may be an address.

        Raises:
            OSError: there is no bus, or no login manager on it.
        """
        from jeepney.io.blocking import open_dbus_connection

        self._clock = clock
        try:
            self._connection = open_dbus_connection(bus)
        except (KeyError, ValueError) as error:
            raise OSError(f"no bus: {error}") from None
        self._next = 0.0
        self._since: float | None = None
        try:
            self._look()
        except BaseException:
            self.close()
            raise

    def __call__(self) -> float | None:
        """Return the age of the last input; asks the bus at most every `LOGIND_SECONDS`."""
        if time.monotonic() >= self._next:
            try:
                self._look()
            except OSError:
                self._since = None
        return None if self._since is None else max(0.0, self._clock() - self._since)

    def _look(self) -> None:
        self._next = time.monotonic() + LOGIND_SECONDS
        idle, since = self._property("IdleHint"), self._property("IdleSinceHint")
        if not idle:
            self._since = self._clock()
        else:
            # Zero: nobody has been logged in since the machine started.
            self._since = since / 1e6 if since else None

    def _property(self, name: str) -> Any:
        from jeepney import DBusAddress, new_method_call
        from jeepney.low_level import MessageType

        address = DBusAddress(
            "/org/freedesktop/login1",
            bus_name="org.freedesktop.login1",
            interface="org.freedesktop.DBus.Properties",
        )
        call = new_method_call(address, "Get", "ss", ("org.freedesktop.login1.Manager", name))
        reply = self._connection.send_and_get_reply(call, timeout=1)
        if reply.header.message_type is not MessageType.method_return:
            raise OSError(f"logind: {reply.body[0] if reply.body else 'error'}")
        return reply.body[0][1]

    def close(self) -> None:
        """Leave the bus."""
        self._connection.close()


def make_terminal_source(
    devices: Callable[[], Iterable[Path]], clock: Callable[[], float] = time.time
) -> Callable[[], float | None]:
    """Return a source over the terminals of logged-in users: the kernel notes their last input within 8 s."""

    def age() -> float | None:
        found: list[float] = []
        for device in devices():
            with contextlib.suppress(OSError):
                found.append(max(0.0, clock() - device.stat().st_atime))
        return min(found, default=None)

    return age


def users_terminals() -> list[Path]:
    """Return the terminals on which somebody is logged in."""
    import psutil

    return [Path("/dev", user.terminal) for user in psutil.users() if user.terminal and ":" not in user.terminal]


def windows_source() -> float | None:
    """Return what GetLastInputInfo says; it sees the session that this process belongs to, and no other."""

    class LastInput(ctypes.Structure):
        _fields_ = (("size", ctypes.c_uint), ("time", ctypes.c_uint))

    libraries: Any = ctypes.windll  # type: ignore[attr-defined,unused-ignore]
    info = LastInput(ctypes.sizeof(LastInput), 0)
    if not libraries.user32.GetLastInputInfo(ctypes.byref(info)):
        return None
    # Both count milliseconds in 32 bits and wrap together every 49 days.
    return float((libraries.kernel32.GetTickCount() - info.time) & 0xFFFFFFFF) / 1000


def macos_source() -> InputSource:
    """Return a source over the HID system: CGEventSourceSecondsSinceLastEventType(HIDSystemState, any event)."""
    framework = "/System/Library/Frameworks/ApplicationServices.framework/ApplicationServices"
    seconds = ctypes.CDLL(framework).CGEventSourceSecondsSinceLastEventType
    seconds.restype = ctypes.c_double
    seconds.argtypes = [ctypes.c_int32, ctypes.c_uint32]
    return lambda: float(seconds(1, 0xFFFFFFFF))


def find_sources(displays: tuple[str, ...] | None = None) -> list[InputSource]:
    """Return the sources of this machine; `displays` names the only X servers to ask, None: all, as they come."""
    if sys.platform == "win32":
        return [windows_source]
    sources: list[InputSource] = []
    if sys.platform == "darwin":
        with contextlib.suppress(OSError, AttributeError):
            sources.append(macos_source())
        return [*sources, make_terminal_source(users_terminals)]
    screens = DisplayMonitor(displays)
    screens.connect()
    sources.append(screens)
    with contextlib.suppress(OSError):
        sources.append(InputDevices(counts_from_start=has_desktop(displays)))
    with contextlib.suppress(OSError, ImportError):
        sources.append(LogindSource())
    return [*sources, make_terminal_source(users_terminals)]


def min_input_age(sources: Iterable[InputSource]) -> float | None:
    """Return the least age that any source knows."""
    ages = (source() for source in sources)
    return min((age for age in ages if age is not None), default=None)


def has_desktop(displays: tuple[str, ...] | None = None) -> bool:
    """Return whether somebody may sit before this machine, though no source of activity answers.

    `displays` names the only X servers that are an owner's; None: any may be.
    """
    if displays is not None:
        return bool(displays)
    if sys.platform in ("win32", "darwin") or os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
        return True
    return bool(list_displays()) or is_wayland_running()

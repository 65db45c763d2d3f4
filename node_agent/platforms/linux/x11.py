"""The X servers of this machine: found as they come, asked for the age of their last input, and let go as they end."""

from __future__ import annotations

import contextlib
import ctypes
import ctypes.util
import errno
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, ClassVar

# Whether the active window fills the screen: X11's ``_NET_WM_STATE_FULLSCREEN`` (Extended Window Manager Hints).


# A window may close between two questions; Xlib would end the process for that.
_ignore_x_error = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p)(lambda _display, _event: 0)


class Screen:
    """What is shown on one connection to an X server. `x11` is Xlib, `display` its pointer."""

    def __init__(self, x11: Any, display: Any) -> None:
        x11.XInternAtom.restype = ctypes.c_ulong
        x11.XInternAtom.argtypes = [ctypes.c_void_p, ctypes.c_char_p, ctypes.c_int]
        x11.XFree.argtypes = [ctypes.c_void_p]
        x11.XGetWindowProperty.argtypes = [
            ctypes.c_void_p, ctypes.c_ulong, ctypes.c_ulong, ctypes.c_long, ctypes.c_long, ctypes.c_int, ctypes.c_ulong,
            *[ctypes.c_void_p] * 5,
        ]  # fmt: skip
        x11.XSetErrorHandler(_ignore_x_error)
        self._x11, self._display = x11, display
        self._root = x11.XDefaultRootWindow(display)
        names = (b"_NET_ACTIVE_WINDOW", b"_NET_WM_STATE", b"_NET_WM_STATE_FULLSCREEN")
        self._active, self._state, self._fullscreen = (x11.XInternAtom(display, name, 0) for name in names)

    def is_filled(self) -> bool:
        """Return whether one window fills it."""
        active = self._property(self._root, self._active)
        return bool(active and active[0]) and self._fullscreen in self._property(active[0], self._state)

    def _property(self, window: int, name: int) -> list[int]:
        """Return a property's values of 32 bits, which Xlib hands over as longs."""
        kind, size = ctypes.c_ulong(), ctypes.c_int()
        count, left = ctypes.c_ulong(), ctypes.c_ulong()
        data = ctypes.POINTER(ctypes.c_ulong)()
        failed = self._x11.XGetWindowProperty(
            self._display, window, name, 0, 64, 0, 0, ctypes.byref(kind), ctypes.byref(size), ctypes.byref(count),
            ctypes.byref(left), ctypes.byref(data),
        )  # fmt: skip
        if failed or not data:
            return []
        try:
            return [data[index] for index in range(count.value)] if size.value == 32 else []
        finally:
            self._x11.XFree(data)


SOCKETS = Path("/tmp/.X11-unix")  # noqa: S108 - where X servers have their sockets
SESSIONS = Path("/run/user")
"""Where each user's session has its sockets."""
LOOK_SECONDS = 5.0
"""How often it is looked for new displays."""
AGAIN_SECONDS = 60.0
"""How long a display that could not be opened is left alone."""
_CONNECTING = threading.Lock()
"""Xlib reads the file of cookies' name from the environment, which is one for all threads."""


class _ScreenSaverInfo(ctypes.Structure):
    """XScreenSaverInfo of X11/extensions/scrnsaver.h."""

    _fields_ = (
        ("window", ctypes.c_ulong),
        ("state", ctypes.c_int),
        ("kind", ctypes.c_int),
        ("til_or_since", ctypes.c_ulong),
        ("idle", ctypes.c_ulong),
        ("event_mask", ctypes.c_ulong),
    )


@cache
def _libraries() -> tuple[Any, Any]:
    x11 = ctypes.CDLL(ctypes.util.find_library("X11") or "libX11.so.6")
    saver = ctypes.CDLL(ctypes.util.find_library("Xss") or "libXss.so.1")
    x11.XOpenDisplay.restype = ctypes.c_void_p
    x11.XOpenDisplay.argtypes = [ctypes.c_char_p]
    x11.XDefaultRootWindow.restype = ctypes.c_ulong
    x11.XDefaultRootWindow.argtypes = [ctypes.c_void_p]
    x11.XCloseDisplay.argtypes = [ctypes.c_void_p]
    saver.XScreenSaverAllocInfo.restype = ctypes.POINTER(_ScreenSaverInfo)
    saver.XScreenSaverQueryInfo.argtypes = [ctypes.c_void_p, ctypes.c_ulong, ctypes.POINTER(_ScreenSaverInfo)]
    x11.XInitThreads()
    return x11, saver


class X11Source:
    """An X server's own count, by the extension MIT-SCREEN-SAVER."""

    _open: ClassVar[dict[int, X11Source]] = {}
    """By Xlib's pointer: its one handler of errors is told no more than that."""

    def __init__(self, display: str, cookies: str = "") -> None:
        """Connect to `display`; `cookies` is its file of them, by default the environment's or the user's own.

        Raises:
            OSError: there is no such library, display or extension.
        """
        self._x11, self._saver = _libraries()
        with _CONNECTING, _environment("XAUTHORITY", cookies):
            self._display = self._x11.XOpenDisplay(display.encode())
        if not self._display:
            raise OSError(f"no X server at {display!r}")
        self.name = display
        self.gone = False
        """Whether the server has ended."""
        X11Source._open[self._display] = self
        # Xlib ends the whole process when its server goes; this keeps the agent alive, and the source falls silent.
        self._x11.XSetIOErrorHandler(_on_error)
        with contextlib.suppress(AttributeError):  # since libX11 1.7
            self._x11.XSetIOErrorExitHandler.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p]
            self._x11.XSetIOErrorExitHandler(self._display, _on_exit, None)
        self._root = self._x11.XDefaultRootWindow(self._display)
        self._info = self._saver.XScreenSaverAllocInfo()
        if self() is None:
            raise OSError(f"the X server at {display!r} does not count idle time")
        self._screen = Screen(self._x11, self._display)

    def __call__(self) -> float | None:
        """Return the age of the last input."""
        if self.gone or not self._saver.XScreenSaverQueryInfo(self._display, self._root, self._info):
            return None
        if self.gone:
            return None
        return float(self._info.contents.idle) / 1000

    def is_filled(self) -> bool:
        """Return whether one window fills its screen, as films and presentations do."""
        return not self.gone and self._screen.is_filled()


def _note_end(display: int) -> int:
    source = X11Source._open.pop(display, None)
    if source is not None:
        source.gone = True
    return 0


_on_error = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(_note_end)
_on_exit = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p)(lambda _display, _data: None)


@contextlib.contextmanager
def _environment(name: str, value: str) -> Iterator[None]:
    before = os.environ.get(name)
    if value:
        os.environ[name] = value
    try:
        yield
    finally:
        if value and before is None:
            del os.environ[name]
        elif value and before is not None:
            os.environ[name] = before


class Displays:
    """Keeps one source for each X server that answers. `sources` are those that answer now."""

    def __init__(
        self,
        wanted: tuple[str, ...] | None,
        connect: Callable[[str, str], X11Source] = X11Source,
        sockets: Path = SOCKETS,
        processes: Path = Path("/proc"),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`wanted` names the only displays to look at; None: all of this machine, and the environment's."""
        self._wanted, self._connect, self._clock = wanted, connect, clock
        self._sockets, self._processes = sockets, processes
        self.sources: list[X11Source] = []
        self._due = float("-inf")
        self._not_before: dict[str, float] = {}
        self._opening: threading.Thread | None = None

    def __call__(self) -> float | None:
        """Return the least age that any of them knows."""
        if self._clock() >= self._due:
            self._due = self._clock() + LOOK_SECONDS
            self._look()
        ages = [age for source in self.sources if (age := source()) is not None]
        return min(ages, default=None)

    def filled(self) -> str:
        """Return in words that something fills one of their screens; empty when nothing does."""
        return "something fills its screen" if any(source.is_filled() for source in self.sources) else ""

    def open_now(self) -> None:
        """Connect to what is there, and wait for it."""
        self._look()
        if self._opening is not None:
            self._opening.join(LOOK_SECONDS)

    def _look(self) -> None:
        self.sources = [source for source in self.sources if not source.gone]
        if self._opening is not None and self._opening.is_alive():
            # A server that hangs holds up nobody but this thread.
            return
        known = {source.name for source in self.sources}
        new = [
            display
            for display in self._there()
            if display not in known and self._not_before.get(display, 0.0) <= self._clock()
        ]
        if new:
            self._opening = threading.Thread(target=self._open, args=(new,), name="displays", daemon=True)
            self._opening.start()

    def _there(self) -> list[str]:
        if self._wanted is not None:
            return list(self._wanted)
        own = os.environ.get("DISPLAY", "")
        here = displays_here(self._sockets)
        return [*([own] if own and own not in here else []), *here]

    def _open(self, displays: list[str]) -> None:
        cookies = cookies_of(self._processes)
        for display in displays:
            try:
                self.sources.append(self._connect(display, cookies.get(display, "")))
            except (OSError, AttributeError):
                self._not_before[display] = self._clock() + AGAIN_SECONDS


def displays_here(sockets: Path = SOCKETS) -> list[str]:
    """Return this machine's displays; not those whose server is gone and left its socket behind."""
    paths = [path for path in sockets.glob("X*") if path.name[1:].isdigit()]
    return sorted(f":{path.name[1:]}" for path in paths if _is_served(path))


def wayland_here(folders: Path = SESSIONS) -> bool:
    """Return whether a Wayland desktop runs here that this user may know of."""
    return any(path.is_socket() and _is_served(path) for path in folders.glob("*/wayland-*"))


def _is_served(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        # A server that hangs, or lets only its own user in, is one all the same.
        probe.setblocking(False)
        return probe.connect_ex(str(path)) not in (errno.ECONNREFUSED, errno.ENOENT)


def cookies_of(processes: Path) -> Mapping[str, str]:
    """Return by display the file of cookies that this user's programs on it use; `processes` is /proc.

    A desktop's own is seldom the one in the user's home, and a service is not told of it.
    """
    found: dict[str, str] = {}
    for process in processes.glob("[0-9]*"):
        with contextlib.suppress(OSError):
            lines = (process / "environ").read_bytes().split(b"\0")
            about = dict(line.split(b"=", 1) for line in lines if line.startswith((b"DISPLAY=", b"XAUTHORITY=")))
            display, file = (os.fsdecode(about.get(name, b"")) for name in (b"DISPLAY", b"XAUTHORITY"))
            if display and file and display.split(".")[0] not in found and os.access(file, os.R_OK):
                found[display.split(".")[0]] = file
    return found

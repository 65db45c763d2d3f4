"""Discovers X servers, and queries their idle time and fullscreen state through Xlib.

An *input source* is a callable that returns the seconds since the last user input.
"""

from __future__ import annotations

import contextlib
import ctypes
import ctypes.util
import errno
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import ClassVar

logger = logging.getLogger(__name__)

X11_SOCKET_DIRECTORY = Path("/tmp/.X11-unix")  # noqa: S108
USER_RUNTIME_ROOT = Path("/run/user")
SCAN_INTERVAL = 5.0
"""Seconds between scans for new displays."""
RETRY_INTERVAL = 60.0
"""Seconds before a failed connection is retried."""
_CONNECT_LOCK = threading.Lock()
"""Xlib reads XAUTHORITY from the environment, which all threads share."""

# A window can close between two requests. Xlib's default error handler would then exit the process.
_ignore_x_error = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p)(lambda _display, _event: 0)


class _FullscreenDetector:
    """Reads the Extended Window Manager Hints. `display` is an Xlib ``Display`` pointer."""

    def __init__(self, x11: ctypes.CDLL, display: int) -> None:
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

    def is_fullscreen(self) -> bool:
        """Return whether the active window is fullscreen."""
        active = self._get_property(self._root, self._active)
        return bool(active and active[0]) and self._fullscreen in self._get_property(active[0], self._state)

    def _get_property(self, window: int, name: int) -> list[int]:
        """Return the first 64 values of a 32-bit property, which Xlib stores as longs."""
        kind, size = ctypes.c_ulong(), ctypes.c_int()
        count, remaining = ctypes.c_ulong(), ctypes.c_ulong()
        data = ctypes.POINTER(ctypes.c_ulong)()
        failed = self._x11.XGetWindowProperty(
            self._display, window, name, 0, 64, 0, 0, ctypes.byref(kind), ctypes.byref(size), ctypes.byref(count),
            ctypes.byref(remaining), ctypes.byref(data),
        )  # fmt: skip
        if failed or not data:
            return []
        try:
            return [data[index] for index in range(count.value)] if size.value == 32 else []
        finally:
            self._x11.XFree(data)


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
def _load_libraries() -> tuple[ctypes.CDLL, ctypes.CDLL]:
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
    """Input source for one X server, using the MIT-SCREEN-SAVER extension.

    `xauthority` overrides the default Xauthority file. Raises `OSError` if Xlib, the display or the extension is
    unavailable.
    """

    _instances: ClassVar[dict[int, X11Source]] = {}
    """Keyed by ``Display`` pointer, which is all that Xlib's global I/O error handler receives."""

    def __init__(self, display: str, xauthority: str = "") -> None:
        self._x11, self._saver = _load_libraries()
        with _CONNECT_LOCK, _override_environment("XAUTHORITY", xauthority):
            self._display = self._x11.XOpenDisplay(display.encode())
        if not self._display:
            raise OSError(f"no X server at {display!r}")
        self.name = display
        self.disconnected = False
        X11Source._instances[self._display] = self
        # By default, Xlib exits the process when the server disconnects.
        self._x11.XSetIOErrorHandler(_on_error)
        with contextlib.suppress(AttributeError):  # since libX11 1.7
            self._x11.XSetIOErrorExitHandler.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p]
            self._x11.XSetIOErrorExitHandler(self._display, _on_exit, None)
        self._root = self._x11.XDefaultRootWindow(self._display)
        self._info = self._saver.XScreenSaverAllocInfo()
        if self() is None:
            raise OSError(f"the X server at {display!r} does not report idle time")
        self._screen = _FullscreenDetector(self._x11, self._display)

    def __call__(self) -> float | None:
        """Return the seconds since the last input, or None after a disconnect."""
        if self.disconnected or not self._saver.XScreenSaverQueryInfo(self._display, self._root, self._info):
            return None
        if self.disconnected:  # set by the error handler during the query
            return None
        return float(self._info.contents.idle) / 1000

    def is_fullscreen(self) -> bool:
        """Return whether the active window is fullscreen."""
        return not self.disconnected and self._screen.is_fullscreen()


def _handle_io_error(display: int) -> int:
    source = X11Source._instances.pop(display, None)
    if source is not None:
        source.disconnected = True
    return 0


_on_error = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(_handle_io_error)
_on_exit = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_void_p)(lambda _display, _data: None)


@contextlib.contextmanager
def _override_environment(name: str, value: str) -> Iterator[None]:
    previous = os.environ.get(name)
    if value:
        os.environ[name] = value
    try:
        yield
    finally:
        if value and previous is None:
            del os.environ[name]
        elif value and previous is not None:
            os.environ[name] = previous


class DisplayMonitor:
    """Input source that tracks X servers as they start and exit.

    `names` lists the displays to monitor. None selects all local displays and ``$DISPLAY``.
    """

    def __init__(
        self,
        names: tuple[str, ...] | None,
        processes: Path = Path("/proc"),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._names, self._processes, self._clock = names, processes, clock
        self.sources: list[X11Source] = []
        self._next_scan = float("-inf")
        self._retry_times: dict[str, float] = {}
        self._connect_thread: threading.Thread | None = None

    def __call__(self) -> float | None:
        """Return the seconds since the last input on any display."""
        if self._clock() >= self._next_scan:
            self._next_scan = self._clock() + SCAN_INTERVAL
            self._scan()
        ages = [age for source in self.sources if (age := source()) is not None]
        return min(ages, default=None)

    def detect_fullscreen(self) -> str:
        """Return a description if any display shows a fullscreen window, otherwise an empty string."""
        return "a fullscreen window is open" if any(source.is_fullscreen() for source in self.sources) else ""

    def connect(self) -> None:
        """Connect to the current displays, waiting up to `SCAN_INTERVAL`."""
        self._scan()
        if self._connect_thread is not None:
            self._connect_thread.join(SCAN_INTERVAL)

    def _scan(self) -> None:
        self.sources = [source for source in self.sources if not source.disconnected]
        if self._connect_thread is not None and self._connect_thread.is_alive():
            # Connections are opened in a thread, because an unresponsive server blocks XOpenDisplay.
            return
        known = {source.name for source in self.sources}
        new = [
            display
            for display in self._list_candidates()
            if display not in known and self._retry_times.get(display, 0.0) <= self._clock()
        ]
        if new:
            self._connect_thread = threading.Thread(target=self._connect_all, args=(new,), name="displays", daemon=True)
            self._connect_thread.start()

    def _list_candidates(self) -> list[str]:
        if self._names is not None:
            return list(self._names)
        default = os.environ.get("DISPLAY", "")
        local = list_displays(X11_SOCKET_DIRECTORY)
        return [*([default] if default and default not in local else []), *local]

    def _connect_all(self, displays: list[str]) -> None:
        xauthority = find_xauthority_files(self._processes)
        for display in displays:
            try:
                self.sources.append(X11Source(display, xauthority.get(display, "")))
            except (OSError, AttributeError):
                logger.debug("Cannot connect to display %s", display, exc_info=True)
                self._retry_times[display] = self._clock() + RETRY_INTERVAL


def list_displays(sockets: Path = X11_SOCKET_DIRECTORY) -> list[str]:
    """Return the names of the local displays, ignoring stale sockets."""
    paths = [path for path in sockets.glob("X*") if path.name[1:].isdigit()]
    return sorted(f":{path.name[1:]}" for path in paths if _is_listening(path))


def is_wayland_running(runtime_root: Path = USER_RUNTIME_ROOT) -> bool:
    """Return whether a Wayland compositor is running and visible to this user."""
    return any(path.is_socket() and _is_listening(path) for path in runtime_root.glob("*/wayland-*"))


def _is_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        # A server that hangs or denies access still counts.
        probe.setblocking(False)
        return probe.connect_ex(str(path)) not in (errno.ECONNREFUSED, errno.ENOENT)


def find_xauthority_files(processes: Path) -> Mapping[str, str]:
    """Return each display's Xauthority file, read from the process environments under `processes` (/proc).

    Desktops rarely use ``~/.Xauthority``, and a service does not inherit their XAUTHORITY variable.
    """
    files: dict[str, str] = {}
    for process in processes.glob("[0-9]*"):
        with contextlib.suppress(OSError):
            lines = (process / "environ").read_bytes().split(b"\0")
            variables = dict(line.split(b"=", 1) for line in lines if line.startswith((b"DISPLAY=", b"XAUTHORITY=")))
            display, file = (os.fsdecode(variables.get(name, b"")) for name in (b"DISPLAY", b"XAUTHORITY"))
            if display and file and display.split(".")[0] not in files and os.access(file, os.R_OK):
                files[display.split(".")[0]] = file
    return files

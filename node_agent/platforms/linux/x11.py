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


class _FullscreenDetector:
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

    def is_fullscreen(self) -> bool:
        """Return whether one window fills it."""
        active = self._get_property(self._root, self._active)
        return bool(active and active[0]) and self._fullscreen in self._get_property(active[0], self._state)

    def _get_property(self, window: int, name: int) -> list[int]:
        """Return a property's values of 32 bits, which Xlib hands over as longs."""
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


X11_SOCKET_DIRECTORY = Path("/tmp/.X11-unix")  # noqa: S108 - where X servers have their sockets
USER_RUNTIME_ROOT = Path("/run/user")
"""Where each user's session has its sockets."""
SCAN_INTERVAL = 5.0
"""How often it is looked for new displays."""
RETRY_INTERVAL = 60.0
"""How long a display that could not be opened is left alone."""
_CONNECT_LOCK = threading.Lock()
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
def _load_libraries() -> tuple[Any, Any]:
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

    _instances: ClassVar[dict[int, X11Source]] = {}
    """By Xlib's pointer: its one handler of errors is told no more than that."""

    def __init__(self, display: str, xauthority: str = "") -> None:
        """Connect to `display`; `cookies` is its file of them, by default the environment's or the user's own.

        Raises:
            OSError: there is no such library, display or extension.
        """
        self._x11, self._saver = _load_libraries()
        with _CONNECT_LOCK, _override_environment("XAUTHORITY", xauthority):
            self._display = self._x11.XOpenDisplay(display.encode())
        if not self._display:
            raise OSError(f"no X server at {display!r}")
        self.name = display
        self.disconnected = False
        """Whether the server has ended."""
        X11Source._instances[self._display] = self
        # Xlib ends the whole process when its server goes; this keeps the agent alive, and the source falls silent.
        self._x11.XSetIOErrorHandler(_on_error)
        with contextlib.suppress(AttributeError):  # since libX11 1.7
            self._x11.XSetIOErrorExitHandler.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p]
            self._x11.XSetIOErrorExitHandler(self._display, _on_exit, None)
        self._root = self._x11.XDefaultRootWindow(self._display)
        self._info = self._saver.XScreenSaverAllocInfo()
        if self() is None:
            raise OSError(f"the X server at {display!r} does not count idle time")
        self._screen = _FullscreenDetector(self._x11, self._display)

    def __call__(self) -> float | None:
        """Return the age of the last input."""
        if self.disconnected or not self._saver.XScreenSaverQueryInfo(self._display, self._root, self._info):
            return None
        if self.disconnected:
            return None
        return float(self._info.contents.idle) / 1000

    def is_fullscreen(self) -> bool:
        """Return whether one window fills its screen, as films and presentations do."""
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
    """Keeps one source for each X server that answers. `sources` are those that answer now."""

    def __init__(
        self,
        names: tuple[str, ...] | None,
        connect: Callable[[str, str], X11Source] = X11Source,
        sockets: Path = X11_SOCKET_DIRECTORY,
        processes: Path = Path("/proc"),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`wanted` names the only displays to look at; None: all of this machine, and the environment's."""
        self._names, self._connect, self._clock = names, connect, clock
        self._sockets, self._processes = sockets, processes
        self.sources: list[X11Source] = []
        self._next_scan = float("-inf")
        self._retry_times: dict[str, float] = {}
        self._connect_thread: threading.Thread | None = None

    def __call__(self) -> float | None:
        """Return the least age that any of them knows."""
        if self._clock() >= self._next_scan:
            self._next_scan = self._clock() + SCAN_INTERVAL
            self._scan()
        ages = [age for source in self.sources if (age := source()) is not None]
        return min(ages, default=None)

    def detect_fullscreen(self) -> str:
        """Return in words that something fills one of their screens; empty when nothing does."""
        return "something fills its screen" if any(source.is_fullscreen() for source in self.sources) else ""

    def connect(self) -> None:
        """Connect to what is there, and wait for it."""
        self._scan()
        if self._connect_thread is not None:
            self._connect_thread.join(SCAN_INTERVAL)

    def _scan(self) -> None:
        self.sources = [source for source in self.sources if not source.disconnected]
        if self._connect_thread is not None and self._connect_thread.is_alive():
            # A server that hangs holds up nobody but this thread.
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
        local = list_displays(self._sockets)
        return [*([default] if default and default not in local else []), *local]

    def _connect_all(self, displays: list[str]) -> None:
        xauthority = find_xauthority_files(self._processes)
        for display in displays:
            try:
                self.sources.append(self._connect(display, xauthority.get(display, "")))
            except (OSError, AttributeError):
                self._retry_times[display] = self._clock() + RETRY_INTERVAL


def list_displays(sockets: Path = X11_SOCKET_DIRECTORY) -> list[str]:
    """Return this machine's displays; not those whose server is gone and left its socket behind."""
    paths = [path for path in sockets.glob("X*") if path.name[1:].isdigit()]
    return sorted(f":{path.name[1:]}" for path in paths if _is_listening(path))


def is_wayland_running(runtime_root: Path = USER_RUNTIME_ROOT) -> bool:
    """Return whether a Wayland desktop runs here that this user may know of."""
    return any(path.is_socket() and _is_listening(path) for path in runtime_root.glob("*/wayland-*"))


def _is_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        # A server that hangs, or lets only its own user in, is one all the same.
        probe.setblocking(False)
        return probe.connect_ex(str(path)) not in (errno.ECONNREFUSED, errno.ENOENT)


def find_xauthority_files(processes: Path) -> Mapping[str, str]:
    """Return by display the file of cookies that this user's programs on it use; `processes` is /proc.

    A desktop's own is seldom the one in the user's home, and a service is not told of it.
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

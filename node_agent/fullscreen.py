"""Whether the active window fills the screen: X11's ``_NET_WM_STATE_FULLSCREEN`` (Extended Window Manager Hints)."""

from __future__ import annotations

import ctypes
from typing import Any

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

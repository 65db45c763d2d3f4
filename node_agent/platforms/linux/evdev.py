"""The age of the last input by the kernel's own devices (evdev), where the agent may read them.

Of each event its kind alone is looked at; which key it was is thrown away unread. The kernel's interface:
https://docs.kernel.org/input/input.html.
"""

from __future__ import annotations

import contextlib
import os
import struct
import time
from collections.abc import Callable, Iterable
from pathlib import Path

EVENT = struct.Struct("llHHi")
"""struct input_event: seconds, microseconds, type, code, value."""
KEY, RELATIVE, ABSOLUTE = 1, 2, 3
"""EV_KEY, EV_REL, EV_ABS of linux/input-event-codes.h."""
ENTER, LEFT_BUTTON, TOUCH = 28, 0x110, 0x14A
POINTER, DIRECT = 0, 1
"""INPUT_PROP_POINTER, INPUT_PROP_DIRECT."""
SCAN_INTERVAL = 10.0
"""How often it is looked for devices that were plugged in."""


def parse_bitmap(text: str) -> int:
    """Return a bitmap of sysfs as a number: hexadecimal words of the kernel's own width, the highest first."""
    width = struct.calcsize("l") * 8
    value = 0
    for word in text.split():
        value = value << width | int(word, 16)
    return value


def get_user_event_types(device: Path) -> frozenset[int]:
    """Return which kinds of events of a device are a person's; `device` is its folder in sysfs.

    A power button, a lid or an accelerometer is not somebody at the machine; a stick that drifts is not either.
    """

    def read(name: str) -> int:
        try:
            return parse_bitmap((device / name).read_text())
        except (OSError, ValueError):
            return 0

    keys, properties = read("capabilities/key"), read("properties")
    if not any(keys >> code & 1 for code in (ENTER, LEFT_BUTTON, TOUCH)):
        return frozenset()
    is_touch_device = properties >> POINTER & 1 or properties >> DIRECT & 1
    return frozenset({KEY, RELATIVE, ABSOLUTE} if is_touch_device else {KEY, RELATIVE})


def has_user_event(data: bytes, event_types: frozenset[int]) -> bool:
    """Return whether among these events one is of a kind that counts."""
    length = len(data) - len(data) % EVENT.size
    return any(event_type in event_types for _, _, event_type, _, _ in EVENT.iter_unpack(data[:length]))


class InputDevices:
    """Watches the keyboards, mice and touch devices that can be read."""

    def __init__(
        self,
        counts_from_start: bool,
        devices: Path = Path("/dev/input"),
        sysfs: Path = Path("/sys/class/input"),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`counts_from_start`: before the first event the age is that of this watch; else nothing is known till then.

        Raises:
            OSError: no such device can be read.
        """
        self._devices, self._sysfs, self._clock = devices, sysfs, clock
        self._open: dict[Path, tuple[int, frozenset[int]]] = {}
        self._last_input: float | None = clock() if counts_from_start else None
        self._next_scan = clock() + SCAN_INTERVAL
        self._scan()
        if not self._open:
            raise OSError(f"no input device in {devices} can be read")

    def __call__(self) -> float | None:
        """Return the age of the last input."""
        now = self._clock()
        if now >= self._next_scan:
            self._next_scan = now + SCAN_INTERVAL
            self._scan()
        for path, (descriptor, event_types) in list(self._open.items()):
            try:
                if has_user_event(_drain(descriptor), event_types):
                    self._last_input = now
            except OSError:  # it was unplugged
                os.close(descriptor)
                del self._open[path]
        return None if self._last_input is None else now - self._last_input

    def close(self) -> None:
        """Let go of the devices."""
        for descriptor, _ in self._open.values():
            os.close(descriptor)
        self._open.clear()

    def _scan(self) -> None:
        for path in self._new(self._devices.glob("event*")):
            event_types = get_user_event_types(self._sysfs / path.name / "device")
            if event_types:
                with contextlib.suppress(OSError):
                    self._open[path] = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), event_types

    def _new(self, paths: Iterable[Path]) -> list[Path]:
        return sorted(path for path in paths if path not in self._open)


def _drain(descriptor: int) -> bytes:
    buffer = b""
    while True:
        try:
            data = os.read(descriptor, 64 * EVENT.size)
        except BlockingIOError:
            return buffer
        if not data:
            return buffer
        buffer += data

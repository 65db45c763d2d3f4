"""Detects user input on the kernel's event devices (https://docs.kernel.org/input/input.html).

Only the type of each event is inspected. Key codes are discarded.
"""

from __future__ import annotations

import contextlib
import os
import struct
import time
from collections.abc import Callable
from pathlib import Path

EVENT = struct.Struct("llHHi")
"""struct input_event: seconds, microseconds, type, code, value."""
KEY, RELATIVE, ABSOLUTE = 1, 2, 3
"""EV_KEY, EV_REL, EV_ABS of linux/input-event-codes.h."""
ENTER, LEFT_BUTTON, TOUCH = 28, 0x110, 0x14A  # key codes that identify a keyboard, a mouse and a touch device
POINTER, DIRECT = 0, 1
"""INPUT_PROP_POINTER, INPUT_PROP_DIRECT."""
SCAN_INTERVAL = 10.0
"""Seconds between scans for new devices."""


def parse_bitmap(text: str) -> int:
    """Parse a sysfs bitmap: hexadecimal words of native width, most significant first."""
    width = struct.calcsize("l") * 8
    value = 0
    for word in text.split():
        value = value << width | int(word, 16)
    return value


def get_user_event_types(device: Path) -> frozenset[int]:
    """Return the event types that indicate a user, given a device's sysfs directory.

    Power buttons, lid switches, accelerometers and joystick drift are excluded.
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
    """Return whether `data` contains an event of one of the given types."""
    length = len(data) - len(data) % EVENT.size
    return any(event_type in event_types for _, _, event_type, _, _ in EVENT.iter_unpack(data[:length]))


class InputDevices:
    """Input source for keyboards, mice and touch devices. Raises `OSError` if none is readable.

    Before the first event, the input age is the age of this object if `counts_from_start` is set, otherwise None.
    An *input source* is a callable that returns the *input age*: the seconds since the last input.
    """

    def __init__(
        self,
        counts_from_start: bool,
        devices: Path = Path("/dev/input"),
        sysfs: Path = Path("/sys/class/input"),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._devices, self._sysfs, self._clock = devices, sysfs, clock
        self._open: dict[Path, tuple[int, frozenset[int]]] = {}
        self._last_input: float | None = clock() if counts_from_start else None
        self._next_scan = clock() + SCAN_INTERVAL
        self._scan()
        if not self._open:
            raise OSError(f"no input device in {devices} can be read")

    def __call__(self) -> float | None:
        """Return the seconds since the last input."""
        now = self._clock()
        if now >= self._next_scan:
            self._next_scan = now + SCAN_INTERVAL
            self._scan()
        for path, (descriptor, event_types) in list(self._open.items()):
            try:
                if has_user_event(_drain(descriptor), event_types):
                    self._last_input = now
            except OSError:  # unplugged
                os.close(descriptor)
                del self._open[path]
        return None if self._last_input is None else now - self._last_input

    def close(self) -> None:
        """Close the devices."""
        for descriptor, _ in self._open.values():
            os.close(descriptor)
        self._open.clear()

    def _scan(self) -> None:
        for path in sorted(set(self._devices.glob("event*")) - self._open.keys()):
            event_types = get_user_event_types(self._sysfs / path.name / "device")
            if event_types:
                with contextlib.suppress(OSError):
                    self._open[path] = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), event_types


def _drain(descriptor: int) -> bytes:
    buffer = b""
    with contextlib.suppress(BlockingIOError):
        while data := os.read(descriptor, 64 * EVENT.size):
            buffer += data
    return buffer

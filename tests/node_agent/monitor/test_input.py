"""The owner's input is seen wherever it comes from: displays that start later, cookies of a desktop, kernel devices."""

from __future__ import annotations

import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import dask.config
import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh import config
from computemesh.exceptions import ConfigurationError
from computemesh.node_agent.platforms.linux.evdev import (
    ABSOLUTE,
    EVENT,
    KEY,
    RELATIVE,
    InputDevices,
    parse_bitmap,
    has_user_event,
    get_user_event_types,
)
from computemesh.node_agent.platforms.linux.x11 import DisplayMonitor, X11Source, find_xauthority_files, list_displays
from computemesh.testing import wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.programs import require_program

COOKIE = bytes(range(16))


@contextmanager
def server(*options: str) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    program = require_program("Xvfb")
    read, write = os.pipe()
    process = subprocess.Popen(
        [program, "-displayfd", str(write), "-noreset", "-nolisten", "tcp", "-screen", "0", "64x64x24", *options],
        pass_fds=[write],
        stderr=subprocess.DEVNULL,
    )
    os.close(write)
    with os.fdopen(read) as number:
        name = f":{number.readline().strip()}"
    try:
        yield name, process
    finally:
        process.kill()
        process.wait(DEFAULT_TIMEOUT)


def age_of(displays: DisplayMonitor) -> float:
    """Wait until they know an age."""
    (age,) = wait_for(lambda: None if (found := displays()) is None else [found], "a display to answer")
    return age


class Clock:
    """A clock that leaps, so that each look is due."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        self.now += 1000.0
        return self.now


def test_a_display_that_starts_later_is_found_and_one_that_ends_is_let_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DISPLAY", raising=False)
    require_program("xdotool")
    with server() as (name, _):
        displays = DisplayMonitor(None, clock=Clock())
        assert displays() is None or displays.sources, "the first look waits for nobody"
        assert age_of(displays) >= 0
        # The display of a concurrent test may answer first.
        wait_for(lambda: displays() is not None and name in {source.name for source in displays.sources})
        subprocess.run(["xdotool", "key", "a"], env={**os.environ, "DISPLAY": name}, check=True)
        assert age_of(displays) < DEFAULT_TIMEOUT

    def dropped() -> bool:
        displays()
        return all(source.name != name for source in displays.sources)

    wait_for(dropped, "the display to be dropped")


def test_a_socket_that_a_server_left_behind_is_no_display(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as gone:
        gone.bind(str(tmp_path / "X1"))
    with socket.socket(socket.AF_UNIX) as there:
        there.bind(str(tmp_path / "X2"))
        there.listen()
        assert list_displays(tmp_path) == [":2"]


def test_only_the_displays_that_are_named_count() -> None:
    with server() as (one, _), server() as (other, _):
        displays = DisplayMonitor((one,), clock=Clock())
        age_of(displays)
        assert [source.name for source in displays.sources] == [one]
        assert other != one


def test_two_servers_and_one_of_them_ends() -> None:
    with server() as (first, process), server() as (second, _):
        sources = [X11Source(first), X11Source(second)]
        process.kill()
        process.wait(DEFAULT_TIMEOUT)
        assert sources[0]() is None
        assert sources[1]() is not None
        assert (sources[0].disconnected, sources[1].disconnected) == (True, False)


def test_a_server_that_hangs_holds_nobody_up() -> None:
    with server() as (name, process):
        os.kill(process.pid, signal.SIGSTOP)
        displays = DisplayMonitor((name,))
        assert displays() is None
        os.kill(process.pid, signal.SIGCONT)
        assert age_of(displays) >= 0


def test_the_cookies_of_a_desktop_are_found_at_its_programs(tmp_path: Path) -> None:
    cookies = tmp_path / "Xauthority"

    def entry(number: bytes) -> bytes:
        parts = (os.uname().nodename.encode(), number, b"MIT-MAGIC-COOKIE-1", COOKIE)
        return struct.pack(">H", 256) + b"".join(struct.pack(">H", len(part)) + part for part in parts)

    cookies.write_bytes(b"".join(entry(str(number).encode()) for number in range(1000)))
    with server("-auth", str(cookies)) as (name, _):
        refused = DisplayMonitor((name,), processes=tmp_path)
        refused.connect()
        assert refused() is None
        environment = {**os.environ, "DISPLAY": f"{name}.0", "XAUTHORITY": str(cookies)}
        with subprocess.Popen([sys.executable, "-c", "input()"], env=environment, stdin=subprocess.PIPE) as program:
            assert find_xauthority_files(Path("/proc"))[name] == str(cookies)
            assert age_of(DisplayMonitor((name,))) >= 0
            program.communicate(b"\n")
    assert os.environ.get("XAUTHORITY") != str(cookies)


@pytest.mark.parametrize("value", ["0", ":0", [0], ["zero"], {"a": 1}, True])
def test_nonsense_displays_are_refused(value: object) -> None:
    with (
        dask.config.set({"computemesh.agent.displays": value}),
        pytest.raises(ConfigurationError, match="must be (a list|an X display)"),
    ):
        config.get("agent.displays")


def test_displays_that_are_named() -> None:
    assert config.get("agent.displays") is None
    with dask.config.set({"computemesh.agent.displays": [":0", "far:1"]}):
        assert config.get_list("agent.displays") == (":0", "far:1")


# ---------------------------------------------------------------- the kernel's devices


def event(kind: int, code: int = 0, value: int = 1) -> bytes:
    return EVENT.pack(0, 0, kind, code, value)


class Plugged:
    """Fake devices: named pipes, with what sysfs says of them."""

    def __init__(self, folder: Path) -> None:
        self.devices, self.about = folder / "dev", folder / "sys"
        self.devices.mkdir()
        self._pipes: dict[str, int] = {}

    def plug(self, name: str, key: str, properties: str = "0") -> None:
        folder = self.about / name / "device"
        (folder / "capabilities").mkdir(parents=True)
        (folder / "capabilities" / "key").write_text(f"{key}\n")
        (folder / "properties").write_text(f"{properties}\n")
        os.mkfifo(self.devices / name)
        self._pipes[name] = os.open(self.devices / name, os.O_RDWR | os.O_NONBLOCK)

    def happens(self, name: str, data: bytes) -> None:
        os.write(self._pipes[name], data)

    def close(self) -> None:
        for pipe in self._pipes.values():
            os.close(pipe)


KEYBOARD = "402000000 3803078f800d001 feffffdfffefffff fffffffffffffffe"
"""/sys/class/input/event3/device/capabilities/key of an AT keyboard."""
MOUSE = "1f0000 0 0 0 0"
POWER = "10000000000000 0"
TOUCHSCREEN = "400 0 0 0 0 0"


@pytest.fixture
def plugged(tmp_path: Path) -> Iterator[Plugged]:
    made = Plugged(tmp_path)
    yield made
    made.close()


@pytest.mark.parametrize(
    ("key", "properties", "kinds"),
    [
        (KEYBOARD, "0", {KEY, RELATIVE}),
        (MOUSE, "0", {KEY, RELATIVE}),
        (TOUCHSCREEN, "2", {KEY, RELATIVE, ABSOLUTE}),
        (POWER, "0", set()),
        ("0", "40", set()),
        ("nonsense", "0", set()),
    ],
)
def test_which_devices_are_a_persons(plugged: Plugged, key: str, properties: str, kinds: set[int]) -> None:
    plugged.plug("event0", key, properties)
    assert get_user_event_types(plugged.about / "event0" / "device") == kinds


def test_a_key_is_seen_a_device_plugged_in_later_too_and_one_pulled_out_is_let_go(plugged: Plugged) -> None:
    clock = Clock()
    plugged.plug("event0", KEYBOARD)
    plugged.plug("event1", POWER)
    devices = InputDevices(False, plugged.devices, plugged.about, clock)
    assert devices() is None, "nothing is known yet"
    plugged.happens("event1", event(KEY))
    assert devices() is None, "a power button is nobody at the desk"
    plugged.happens("event0", event(0) + event(ABSOLUTE))
    assert devices() is None
    plugged.happens("event0", event(4) + event(KEY, 30) + event(0))
    assert devices() == 0.0
    assert devices() == 1000.0
    plugged.plug("event7", MOUSE)
    devices()
    plugged.happens("event7", event(RELATIVE))
    assert devices() == 0.0
    devices.close()


def test_before_the_first_key_a_desktop_counts_from_the_start(plugged: Plugged) -> None:
    plugged.plug("event0", KEYBOARD)
    devices = InputDevices(True, plugged.devices, plugged.about, Clock())
    assert devices() == 2000.0
    devices.close()


def test_nothing_to_read_is_no_source(plugged: Plugged) -> None:
    plugged.plug("event0", POWER)
    with pytest.raises(OSError, match="no input device"):
        InputDevices(True, plugged.devices, plugged.about)


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 700), st.integers(-9, 9))), st.binary(max_size=20))
def test_any_events_are_read_to_the_last_whole_one(events: list[tuple[int, int, int]], rest: bytes) -> None:
    data = b"".join(event(*each) for each in events)
    assert has_user_event(data + rest[: EVENT.size - 1], frozenset({KEY})) == any(kind == KEY for kind, _, _ in events)


def test_bitmaps_of_the_kernel() -> None:
    assert parse_bitmap("1 0") == 1 << (struct.calcsize("l") * 8)
    assert parse_bitmap("") == 0

"""Input detection through X11 and evdev."""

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
    get_user_event_types,
    has_user_event,
    parse_bitmap,
)
from computemesh.node_agent.platforms.linux.x11 import DisplayMonitor, X11Source, find_xauthority_files, list_displays
from computemesh.testing import wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.programs import require_program

COOKIE = bytes(range(16))


@contextmanager
def x_server(*options: str) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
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


def wait_for_age(displays: DisplayMonitor) -> float:

    (age,) = wait_for(lambda: None if (value := displays()) is None else [value], "a display to answer")
    return age


class Clock:
    """Advances by 1000 s per call, so that a scan is always due."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        self.now += 1000.0
        return self.now


def test_display_added_and_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DISPLAY", raising=False)
    require_program("xdotool")
    with x_server() as (name, _):
        displays = DisplayMonitor(None, clock=Clock())
        assert displays() is None or displays.sources, "the first scan does not block"
        assert wait_for_age(displays) >= 0
        # The display of a concurrent test may answer first.
        wait_for(lambda: displays() is not None and name in {source.name for source in displays.sources})
        subprocess.run(["xdotool", "key", "a"], env={**os.environ, "DISPLAY": name}, check=True)
        assert wait_for_age(displays) < DEFAULT_TIMEOUT

    def dropped() -> bool:
        displays()
        return all(source.name != name for source in displays.sources)

    wait_for(dropped, "the display to be dropped")


def test_stale_socket_is_ignored(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(tmp_path / "X1"))
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "X2"))
        listener.listen()
        assert list_displays(tmp_path) == [":2"]


def test_only_named_displays() -> None:
    with x_server() as (one, _), x_server() as (other, _):
        displays = DisplayMonitor((one,), clock=Clock())
        wait_for_age(displays)
        assert [source.name for source in displays.sources] == [one]
        assert other != one


def test_one_of_two_servers_exits() -> None:
    with x_server() as (first, process), x_server() as (second, _):
        sources = [X11Source(first), X11Source(second)]
        process.kill()
        process.wait(DEFAULT_TIMEOUT)
        assert sources[0]() is None
        assert sources[1]() is not None
        assert (sources[0].disconnected, sources[1].disconnected) == (True, False)


def test_hung_server_does_not_block() -> None:
    with x_server() as (name, process):
        os.kill(process.pid, signal.SIGSTOP)
        displays = DisplayMonitor((name,))
        assert displays() is None
        os.kill(process.pid, signal.SIGCONT)
        assert wait_for_age(displays) >= 0


def test_xauthority_discovery(tmp_path: Path) -> None:
    cookies = tmp_path / "Xauthority"

    def entry(number: bytes) -> bytes:
        parts = (os.uname().nodename.encode(), number, b"MIT-MAGIC-COOKIE-1", COOKIE)
        return struct.pack(">H", 256) + b"".join(struct.pack(">H", len(part)) + part for part in parts)

    cookies.write_bytes(b"".join(entry(str(number).encode()) for number in range(1000)))
    with x_server("-auth", str(cookies)) as (name, _):
        unauthorized = DisplayMonitor((name,), processes=tmp_path)
        unauthorized.connect()
        assert unauthorized() is None
        environment = {**os.environ, "DISPLAY": f"{name}.0", "XAUTHORITY": str(cookies)}
        with subprocess.Popen([sys.executable, "-c", "input()"], env=environment, stdin=subprocess.PIPE) as program:
            assert find_xauthority_files(Path("/proc"))[name] == str(cookies)
            assert wait_for_age(DisplayMonitor((name,))) >= 0
            program.communicate(b"\n")
    assert os.environ.get("XAUTHORITY") != str(cookies)


@pytest.mark.parametrize("value", ["0", ":0", [0], ["zero"], {"a": 1}, True])
def test_invalid_displays_setting(value: object) -> None:
    with (
        dask.config.set({"computemesh.agent.displays": value}),
        pytest.raises(ConfigurationError, match="must be (a list|an X display)"),
    ):
        config.get("agent.displays")


def test_displays_setting() -> None:
    assert config.get("agent.displays") is None
    with dask.config.set({"computemesh.agent.displays": [":0", "far:1"]}):
        assert config.get_list("agent.displays") == (":0", "far:1")


def event(kind: int, code: int = 0, value: int = 1) -> bytes:
    return EVENT.pack(0, 0, kind, code, value)


class FakeDevices:
    """Named pipes with matching sysfs entries."""

    def __init__(self, directory: Path) -> None:
        self.devices, self.sysfs = directory / "dev", directory / "sys"
        self.devices.mkdir()
        self._pipes: dict[str, int] = {}

    def plug(self, name: str, key: str, properties: str = "0") -> None:
        directory = self.sysfs / name / "device"
        (directory / "capabilities").mkdir(parents=True)
        (directory / "capabilities" / "key").write_text(f"{key}\n")
        (directory / "properties").write_text(f"{properties}\n")
        os.mkfifo(self.devices / name)
        self._pipes[name] = os.open(self.devices / name, os.O_RDWR | os.O_NONBLOCK)

    def emit(self, name: str, data: bytes) -> None:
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
def hardware(tmp_path: Path) -> Iterator[FakeDevices]:
    hardware = FakeDevices(tmp_path)
    yield hardware
    hardware.close()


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
def test_user_event_types(hardware: FakeDevices, key: str, properties: str, kinds: set[int]) -> None:
    hardware.plug("event0", key, properties)
    assert get_user_event_types(hardware.sysfs / "event0" / "device") == kinds


def test_device_events_and_hotplug(hardware: FakeDevices) -> None:
    clock = Clock()
    hardware.plug("event0", KEYBOARD)
    hardware.plug("event1", POWER)
    devices = InputDevices(False, hardware.devices, hardware.sysfs, clock)
    assert devices() is None, "nothing is known yet"
    hardware.emit("event1", event(KEY))
    assert devices() is None, "the power button is ignored"
    hardware.emit("event0", event(0) + event(ABSOLUTE))
    assert devices() is None
    hardware.emit("event0", event(4) + event(KEY, 30) + event(0))
    assert devices() == 0.0
    assert devices() == 1000.0
    hardware.plug("event7", MOUSE)
    devices()
    hardware.emit("event7", event(RELATIVE))
    assert devices() == 0.0
    devices.close()


def test_age_before_first_event(hardware: FakeDevices) -> None:
    hardware.plug("event0", KEYBOARD)
    devices = InputDevices(True, hardware.devices, hardware.sysfs, Clock())
    assert devices() == 2000.0
    devices.close()


def test_no_readable_device(hardware: FakeDevices) -> None:
    hardware.plug("event0", POWER)
    with pytest.raises(OSError, match="no input device"):
        InputDevices(True, hardware.devices, hardware.sysfs)


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 700), st.integers(-9, 9))), st.binary(max_size=20))
def test_partial_event_is_ignored(events: list[tuple[int, int, int]], rest: bytes) -> None:
    data = b"".join(event(*fields) for fields in events)
    assert has_user_event(data + rest[: EVENT.size - 1], frozenset({KEY})) == any(kind == KEY for kind, _, _ in events)


def test_parse_bitmap() -> None:
    assert parse_bitmap("1 0") == 1 << (struct.calcsize("l") * 8)
    assert parse_bitmap("") == 0

"""Detection of videos, calls and presentations."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count

import pytest

from computemesh.node_agent.monitor.activity import ActivityMonitor
from computemesh.node_agent.platforms.linux.desktop import (
    GNOME,
    PLASMA,
    InhibitorApi,
    ReconnectingSource,
    describe_inhibitors,
    open_session_inhibitors,
)
from computemesh.node_agent.platforms.linux.x11 import DisplayMonitor
from computemesh.node_agent.platforms.macos import parse_assertions
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@pytest.mark.parametrize(
    ("inhibitors", "expected"),
    [
        ([], ""),
        ([("sleep", "NetworkManager", "needs to turn off networks", "delay", 0, 1)], ""),
        ([("handle-lid-switch", "gdm", "", "block", 0, 1)], ""),
        (
            [("sleep:idle", "Firefox", "video-playing", "block", 1000, 2)],
            "Firefox is keeping the screen on (video-playing)",
        ),
        ([("idle", "vlc", "", "block", 1000, 2)], "vlc is keeping the screen on"),
        ([("idle", "vlc", "", "delay", 1000, 2)], ""),
    ],
)
def test_describe_inhibitors(inhibitors, expected):
    """Rows as logind's ListInhibitors returns them."""
    assert describe_inhibitors(inhibitors) == expected


ASSERTIONS = """\
2026-12-01 13:00:00 +0100
Assertion status system-wide:
   BackgroundTask                 0
   PreventUserIdleDisplaySleep    {}
   PreventSystemSleep             0
Listed by owning process:
   pid 312(coreaudiod): [0x0001] 00:10:00 PreventUserIdleSystemSleep named: "com.apple.audio"
"""


def test_parse_pmset_assertions():
    assert parse_assertions(ASSERTIONS.format(0)) == ""
    assert parse_assertions(ASSERTIONS.format(1)) == "a video, call or presentation is keeping the screen on"
    assert parse_assertions("") == ""


@pytest.mark.parametrize("error", [OSError("disconnected"), subprocess.TimeoutExpired("pmset", 5)])
def test_monitor_caches_and_ignores_errors(error):
    now, calls = [0.0], []

    def broken() -> str:
        raise error

    def video() -> str:
        calls.append(now[0])
        return "a video"

    monitor = ActivityMonitor([broken, video], lambda: now[0])
    assert [monitor(), monitor()] == ["a video", "a video"]
    now[0] = 2.5
    monitor()
    assert calls == [0.0, 2.5]


WINDOW = """
    import ctypes, ctypes.util, sys, time
    x = ctypes.CDLL(ctypes.util.find_library("X11"))
    x.XOpenDisplay.restype = x.XDefaultRootWindow.restype = x.XCreateSimpleWindow.restype = ctypes.c_void_p
    x.XInternAtom.restype = ctypes.c_ulong
    p, u, i = ctypes.c_void_p, ctypes.c_ulong, ctypes.c_int
    display = p(x.XOpenDisplay(sys.argv[1].encode()))
    root = u(x.XDefaultRootWindow(display))
    window = u(x.XCreateSimpleWindow(display, root, 0, 0, 10, 10, 0, u(0), u(0)))
    atom = lambda name: x.XInternAtom(display, name, 0)
    def put(where, name, kind, value):
        data = (u * 1)(value)
        x.XChangeProperty(display, where, u(atom(name)), u(kind), 32, 0, data, 1)
    # Set the properties that a window manager would set.
    put(root, b"_NET_ACTIVE_WINDOW", 33, window.value)
    if sys.argv[2] == "full":
        put(window, b"_NET_WM_STATE", 4, atom(b"_NET_WM_STATE_FULLSCREEN"))
    x.XSync(display, 0)
    print("ready", flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize(("kind", "expected"), [("full", "a fullscreen window is open"), ("normal", "")])
def test_fullscreen_detection(display, kind, expected):
    displays = DisplayMonitor((display,))
    displays.connect()
    assert displays.sources
    assert displays.detect_fullscreen() == ""
    window = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(WINDOW), display, kind],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        assert window.stdout is not None
        assert window.stdout.readline() == "ready\n"
        assert displays.detect_fullscreen() == expected
    finally:
        window.communicate(timeout=DEFAULT_TIMEOUT)
    # The active window no longer exists. The resulting X error must not exit the process.
    assert displays.detect_fullscreen() == ""


SESSION = """
    import sys
    from jeepney import HeaderFields, new_error, new_method_return
    from jeepney.bus_messages import message_bus
    from jeepney.io.blocking import open_dbus_connection

    address, name, path, method, flag = sys.argv[1:]
    connection = open_dbus_connection(address)
    connection.send_and_get_reply(message_bus.RequestName(name))
    print("ready", flush=True)
    while True:
        call = connection.receive()
        fields = call.header.fields
        if fields.get(HeaderFields.path) == path and fields.get(HeaderFields.member) == method:
            connection.send(new_method_return(call, "b", (call.body[0] == int(flag),)))
"""


@contextmanager
def session(bus: str, desktop: InhibitorApi) -> Iterator[None]:
    """Run a fake desktop session that reports only a screen inhibitor."""
    arguments = [bus, desktop.name, desktop.path, desktop.method, str(desktop.flag)]
    process = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(SESSION), *arguments], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    try:
        assert process.stdout.readline() == "ready\n"
        yield
    finally:
        process.kill()
        process.wait(DEFAULT_TIMEOUT)
        process.stdout.close()


@pytest.mark.parametrize("desktop", [GNOME, PLASMA], ids=["gnome", "plasma"])
def test_inhibitors_after_session_restart(bus, desktop):
    hours = partial(next, count(0.0, 3600.0))
    monitor = ActivityMonitor([ReconnectingSource(partial(open_session_inhibitors, desktop, bus), hours)], hours)
    assert monitor() == ""
    for _ in range(2):
        with session(bus, desktop):
            assert monitor() == "a video, call or presentation is keeping the screen on"
        assert monitor() == ""


def test_reconnect_interval():
    now, attempts = [0.0], []

    def connect():
        attempts.append(now[0])
        raise OSError("no bus")

    monitor = ActivityMonitor([ReconnectingSource(connect, lambda: now[0])], lambda: now[0])
    for second in range(0, 61, 3):
        now[0] = float(second)
        assert monitor() == ""
    assert attempts == [0.0, 30.0, 60.0]

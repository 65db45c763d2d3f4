"""A film, a call or a presentation is use, though nobody touches the machine."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count

import pytest

from computemesh.node_agent.monitor.activity import (
    GNOME,
    PLASMA,
    ReconnectingSource,
    InhibitorApi,
    SessionInhibitors,
    ActivityMonitor,
    parse_assertions,
    describe_inhibitors,
)
from computemesh.node_agent.platforms.linux.x11 import DisplayMonitor
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@pytest.mark.parametrize(
    ("inhibitors", "seen"),
    [
        ([], ""),
        ([("sleep", "NetworkManager", "needs to turn off networks", "delay", 0, 1)], ""),
        ([("handle-lid-switch", "gdm", "", "block", 0, 1)], ""),
        ([("sleep:idle", "Firefox", "video-playing", "block", 1000, 2)], "Firefox keeps it awake (video-playing)"),
        ([("idle", "vlc", "", "block", 1000, 2)], "vlc keeps it awake"),
        ([("idle", "vlc", "", "delay", 1000, 2)], ""),
    ],
)
def test_what_keeps_the_session_awake(inhibitors, seen):
    """Rows as logind's ListInhibitors returns them."""
    assert describe_inhibitors(inhibitors) == seen


ASSERTIONS = """\
2026-12-01 13:00:00 +0100
Assertion status system-wide:
   BackgroundTask                 0
   PreventUserIdleDisplaySleep    {}
   PreventSystemSleep             0
Listed by owning process:
   pid 312(coreaudiod): [0x0001] 00:10:00 PreventUserIdleSystemSleep named: "com.apple.audio"
"""


def test_macos_assertions_as_pmset_tells():
    assert parse_assertions(ASSERTIONS.format(0)) == ""
    assert parse_assertions(ASSERTIONS.format(1)) == "a film, call or presentation keeps it awake"
    assert parse_assertions("") == ""


def test_sources_are_asked_now_and_then_and_one_that_breaks_is_silent():
    now, asked = [0.0], []

    def broken() -> str:
        raise OSError("the bus has gone")

    def film() -> str:
        asked.append(now[0])
        return "a film"

    signs = ActivityMonitor([broken, film], lambda: now[0])
    assert [signs(), signs()] == ["a film", "a film"]
    now[0] = 2.5
    signs()
    assert asked == [0.0, 2.5]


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
    # What a window manager would say.
    put(root, b"_NET_ACTIVE_WINDOW", 33, window.value)
    if sys.argv[2] == "full":
        put(window, b"_NET_WM_STATE", 4, atom(b"_NET_WM_STATE_FULLSCREEN"))
    x.XSync(display, 0)
    print("ready", flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize(("kind", "seen"), [("full", "something fills its screen"), ("normal", "")])
def test_a_window_that_fills_the_screen_is_seen(display, kind, seen):
    screens = DisplayMonitor((display,))
    screens.connect()
    assert screens.sources
    assert screens.detect_fullscreen() == ""
    window = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(WINDOW), display, kind],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        assert window.stdout is not None
        assert window.stdout.readline() == "ready\n"
        assert screens.detect_fullscreen() == seen
    finally:
        window.communicate(timeout=DEFAULT_TIMEOUT)
    # The window that is named as active is gone: Xlib's error ends nobody.
    assert screens.detect_fullscreen() == ""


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
    """Answer as a desktop's session in which a film runs; other kinds of wishes are none."""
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
def test_a_film_is_seen_in_a_session_that_began_after_the_agent_and_in_the_next(bus, desktop):
    hours = partial(next, count(0.0, 3600.0))
    signs = ActivityMonitor([ReconnectingSource(partial(SessionInhibitors, desktop, bus), hours)], hours)
    assert signs() == ""
    for _ in range(2):
        with session(bus, desktop):
            assert signs() == "a film, call or presentation keeps it awake"
        assert signs() == ""


def test_a_source_that_is_not_there_is_looked_for_now_and_then():
    now, tried = [0.0], []

    def connect():
        tried.append(now[0])
        raise OSError("no bus")

    signs = ActivityMonitor([ReconnectingSource(connect, lambda: now[0])], lambda: now[0])
    for second in range(0, 61, 3):
        now[0] = float(second)
        assert signs() == ""
    assert tried == [0.0, 30.0, 60.0]

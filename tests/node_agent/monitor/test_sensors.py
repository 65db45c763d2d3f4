"""Samples, sensors and inventory. Hardware that may be absent is simulated."""

from __future__ import annotations

import asyncio
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import textwrap
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from computemesh.models.node import GpuInfo, GpuSample
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.node_agent.monitor.activity import get_desktop, min_input_age
from computemesh.node_agent.monitor.gpu import GpuMonitor, find_gpus
from computemesh.node_agent.monitor.inventory import (
    benchmark_core,
    collect_node_info,
    detect_container,
    get_core_speed,
    get_cpu_model,
    list_packages,
)
from computemesh.node_agent.monitor.sampler import Battery, Sampler, read_battery, read_max_temperature
from computemesh.node_agent.platforms.base import make_terminal_source
from computemesh.node_agent.platforms.linux.desktop import LogindSource
from computemesh.node_agent.platforms.linux.x11 import X11Source
from computemesh.node_agent.platforms.processes import get_peak_memory, get_usage, kill_tree, list_children
from computemesh.node_agent.resources.capacity import parse_cpu_share
from computemesh.node_agent.resources.cpu import duty_cycle
from computemesh.testing import async_wait_for, wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.node_agent.programs import require_program


def test_sampler(tmp_path: Path) -> None:
    accounting = ProcessAccounting()
    child = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        accounting.track(child.pid)
        sampler = Sampler(accounting, GpuMonitor(None), [lambda: 5.0, lambda: None, lambda: 3.0], tmp_path)
        first = sampler.sample()
        used = get_usage(child.pid)
        assert used is not None
        wait_for(lambda: get_usage(child.pid).cpu - used.cpu >= 0.5, "the child to use CPU time")
        sample = sampler.sample()
        assert {member.pid for member in sampler.members} == {child.pid}
    finally:
        child.kill()
        child.wait()
    assert first.net_in is None
    assert sample.cpu_mesh > 0
    assert 0 < sample.cpu <= 100
    assert 0 < sample.ram_free < psutil.virtual_memory().total
    assert sample.disk_free == pytest.approx(shutil.disk_usage(tmp_path).free, rel=0.1)
    assert sample.net_in is not None
    assert sample.net_in >= 0
    assert sample.input_age == 3.0
    assert sample.gpus == ()


def test_process_usage() -> None:
    code = "x = bytearray(50_000_000); print(flush=True); input()"
    child = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        child.stdout.readline()
        usage = get_usage(child.pid)
        assert usage.memory == pytest.approx(psutil.Process(child.pid).memory_info().rss, rel=0.1)
        assert usage.group == os.getpgid(child.pid)
        assert get_peak_memory(child.pid) >= 50_000_000
        assert child.pid in list_children(os.getpid())
    finally:
        child.kill()
        child.communicate()
    assert get_usage(child.pid) is None
    assert get_peak_memory(child.pid) == 0


def test_kill_tree() -> None:
    code = """
        import subprocess, time
        for detached in (False, True):
            subprocess.Popen(["sleep", "600"], start_new_session=detached)
        print(flush=True)
        time.sleep(600)
    """
    root = subprocess.Popen([sys.executable, "-c", textwrap.dedent(code)], stdout=subprocess.PIPE)
    assert root.stdout is not None
    root.stdout.readline()
    tree = psutil.Process(root.pid).children(recursive=True)
    assert len(tree) == 2
    tree[0].suspend()
    kill_tree(root.pid)
    assert root.wait(DEFAULT_TIMEOUT) == -9
    _, alive = psutil.wait_procs(tree, timeout=DEFAULT_TIMEOUT)
    assert not alive
    root.stdout.close()


def add_power_supply(root: Path, name: str, **entries: object) -> None:
    directory = root / "class" / "power_supply" / name
    directory.mkdir(parents=True)
    for entry, value in entries.items():
        (directory / entry).write_text(f"{value}\n")


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize(
    ("supplies", "expected"),
    [
        ({}, None),
        ({"AC": {"type": "Mains", "online": 1}}, None),
        ({"BAT0": {"type": "Battery", "capacity": 73, "status": "Discharging"}}, Battery(73, False)),
        ({"BAT0": {"type": "Battery", "capacity": 73, "status": "Charging"}}, Battery(73, True)),
        ({"BAT0": {"type": "Battery", "capacity": 100, "status": "Full"}}, Battery(100, True)),
        (
            {
                "AC": {"type": "Mains", "online": 1},
                "BAT0": {"type": "Battery", "capacity": 40, "status": "Not charging"},
            },
            Battery(40, True),
        ),
        (
            {
                "BAT0": {"type": "Battery", "capacity": 40, "status": "Discharging"},
                "BAT1": {"type": "Battery", "capacity": 80, "status": "Unknown"},
            },
            Battery(60, False),
        ),
        (
            {"BAT0": {"type": "Battery", "energy_now": 30, "energy_full": 60, "status": "Discharging"}},
            Battery(50, False),
        ),
        ({"mouse": {"type": "Battery", "capacity": 5, "status": "Discharging", "scope": "Device"}}, None),
        ({"BAT0": {"type": "Battery", "capacity": "what?"}}, None),
    ],
)
def test_battery_from_sysfs(tmp_path: Path, supplies: dict[str, dict[str, object]], expected: Battery | None) -> None:
    for name, entries in supplies.items():
        add_power_supply(tmp_path, name, **entries)
    assert read_battery(tmp_path) == expected


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize(
    ("sensors", "expected"),
    [
        ({}, None),
        ({"hwmon/hwmon0/temp1_input": 41000, "hwmon/hwmon3/temp2_input": 71500}, 71.5),
        ({"hwmon/hwmon0/device/temp1_input": 41000}, 41),
        ({"hwmon/hwmon0/temp1_input": 41000, "thermal/thermal_zone0/temp": 90000}, 41),
        ({"hwmon/hwmon0/fan1_input": 900, "thermal/thermal_zone0/temp": 55000}, 55),
        ({"hwmon/hwmon0/temp1_input": 41000, "hwmon/hwmon0/temp2_input": 255000}, 41),
        ({"hwmon/hwmon0/temp1_input": -128000, "hwmon/hwmon0/temp2_input": "asleep"}, None),
    ],
)
def test_max_temperature(tmp_path: Path, sensors: dict[str, object], expected: float | None) -> None:
    for name, value in sensors.items():
        file = tmp_path / "class" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{value}\n")
    assert read_max_temperature(tmp_path) == expected


class RecordedNvml:
    """NVML 12 responses for two GPUs. The second does not report utilization."""

    class NVMLError(Exception):
        pass

    def nvmlDeviceGetCount(self) -> int:  # noqa: N802
        return 2

    def nvmlDeviceGetHandleByIndex(self, index: int) -> int:  # noqa: N802
        return index

    def nvmlDeviceGetName(self, handle: int) -> str | bytes:  # noqa: N802
        return "NVIDIA H100 80GB HBM3" if handle == 0 else b"Tesla K80"

    def nvmlDeviceGetMemoryInfo(self, handle: int) -> Any:  # noqa: N802
        total = (85_520_809_984, 11_997_020_160)[handle]
        return SimpleNamespace(total=total, free=total - 1_000, used=1_000)

    def nvmlDeviceGetUtilizationRates(self, handle: int) -> Any:  # noqa: N802
        if handle == 1:
            raise self.NVMLError("Not Supported")
        return SimpleNamespace(gpu=37, memory=12)

    def nvmlDeviceGetTemperature(self, handle: int, sensor: int) -> int:  # noqa: N802
        assert sensor == 0
        return 44 + handle

    def nvmlSystemGetCudaDriverVersion_v2(self) -> int:  # noqa: N802
        return 12040


def test_gpu_monitor() -> None:
    gpus = GpuMonitor(RecordedNvml())
    assert gpus.get_info() == (GpuInfo("NVIDIA H100 80GB HBM3", 85_520_809_984), GpuInfo("Tesla K80", 11_997_020_160))
    assert gpus.get_cuda_version() == (12, 4)
    assert gpus.sample() == (GpuSample(85_520_808_984, 37.0, 44.0), GpuSample(11_997_019_160, 0.0, 45.0))


def test_no_gpu() -> None:
    gpus = GpuMonitor(None)
    assert (gpus.get_info(), gpus.get_cuda_version(), gpus.sample()) == ((), (0, 0), ())
    if not Path("/proc/driver/nvidia").exists():
        assert find_gpus().get_info() == ()


def test_x11_input(display: str) -> None:
    source = X11Source(display)

    def press() -> None:
        subprocess.run(["xdotool", "key", "a"], env={**os.environ, "DISPLAY": display}, check=True)

    press()
    age = source()
    assert age is not None
    wait_for(lambda: source() >= 1.5, "the input to age")
    age = source()
    assert age is not None
    pressed = time.monotonic()
    press()
    fresh = source()
    assert fresh is not None
    assert fresh < time.monotonic() - pressed + age / 2


def test_survives_x_server_exit() -> None:
    require_program("Xvfb")
    code = """
        import os, subprocess, sys
        from computemesh.node_agent.platforms.linux.x11 import X11Source
        read, write = os.pipe()
        server = subprocess.Popen(
            ["Xvfb", "-displayfd", str(write), "-nolisten", "tcp"], pass_fds=[write], stderr=subprocess.DEVNULL
        )
        name = ":" + os.read(read, 16).decode().strip()
        source = X11Source(name)
        assert source() is not None
        server.terminate()
        server.wait()
        assert source() is None
        assert source() is None
        print("alive")
    """
    result = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(code)],
        capture_output=True,
        text=True,
        check=False,
        timeout=DEFAULT_TIMEOUT,
    )
    assert result.stdout == "alive\n", result.stderr


def test_missing_x_server() -> None:
    require_program("Xvfb")  # its package brings the libraries
    with pytest.raises(OSError, match="no X server"):
        X11Source(":987")


LOGIND = """
import sys
from jeepney import HeaderFields, MessageType, new_error, new_method_return
from jeepney.bus_messages import message_bus
from jeepney.io.blocking import open_dbus_connection

idle, since = sys.argv[2] == "idle", int(sys.argv[3])
connection = open_dbus_connection(sys.argv[1])
connection.send_and_get_reply(message_bus.RequestName("org.freedesktop.login1"))
print("ready", flush=True)
while True:
    call = connection.receive()
    if call.header.message_type is not MessageType.method_call:
        continue
    if call.header.fields[HeaderFields.path] != "/org/freedesktop/login1":
        connection.send(new_error(call, "org.freedesktop.DBus.Error.UnknownObject"))
        continue
    name = call.body[1]
    value = ("b", idle) if name == "IdleHint" else ("t", since)
    connection.send(new_method_return(call, "v", (value,)))
"""


@pytest.mark.parametrize(
    ("state", "since", "age"), [("active", 0, 0.0), ("idle", 1_000_000_000, 600.0), ("idle", 0, None)]
)
def test_logind_hint(bus: str, state: str, since: int, age: float | None) -> None:
    service = subprocess.Popen([sys.executable, "-c", LOGIND, bus, state, str(since)], stdout=subprocess.PIPE)
    try:
        assert service.stdout is not None
        assert service.stdout.readline() == b"ready\n"
        source = LogindSource(bus, clock=lambda: 1600.0)
        assert source() == age
        source.close()
        service.stdout.close()
    finally:
        service.kill()
        service.wait()


def test_missing_logind(bus: str) -> None:
    with pytest.raises(OSError, match="logind"):
        LogindSource(bus)


def test_terminal_source(tmp_path: Path) -> None:
    terminals = [tmp_path / "pts1", tmp_path / "pts2", tmp_path / "gone"]
    for terminal, atime in zip(terminals, (1000.0, 1300.0), strict=False):
        terminal.touch()
        os.utime(terminal, (atime, 0))
    assert make_terminal_source(lambda: terminals, clock=lambda: 1400.0)() == 100.0
    assert make_terminal_source(list, clock=lambda: 1400.0)() is None


def test_min_input_age() -> None:
    assert min_input_age([]) is None
    assert min_input_age([lambda: None]) is None
    assert min_input_age([lambda: 9.0, lambda: None, lambda: 4.0]) == 4.0


def test_display_implies_desktop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISPLAY", ":0")
    assert get_desktop().is_present()
    assert not get_desktop(()).is_present(), "the display is not monitored"


def test_benchmark_cache(tmp_path: Path) -> None:
    cache_file = tmp_path / "node" / "benchmark.json"
    measured: list[float] = []

    def fake() -> float:
        measured.append(1.0 + len(measured))
        return measured[-1]

    assert get_core_speed(cache_file, "CPU A", fake) == 1.0
    assert get_core_speed(cache_file, "CPU A", fake) == 1.0
    assert get_core_speed(cache_file, "CPU B", fake) == 2.0
    for broken in ("", "{}", "[]", '{"speed": -1}'):
        cache_file.write_text(broken)
        assert get_core_speed(cache_file, "CPU B", fake) == measured[-1]
    assert len(measured) == 6


def test_benchmark_core() -> None:
    assert 0.1 < benchmark_core() < 1000
    # Twice as much CPU time for the same work is half the speed.
    ticks = iter(range(1000))
    slow = benchmark_core(lambda: float(next(ticks)))
    ticks = iter(range(0, 2000, 2))
    assert benchmark_core(lambda: float(next(ticks))) == pytest.approx(slow / 2)


def test_node_info() -> None:
    info = collect_node_info(
        "n1", parse_cpu_share(8, "25%", 4), 1000, 20.0, GpuMonitor(RecordedNvml()), "lab", ("gpu",), False
    )
    assert (info.cores, info.core_speed, info.ram) == (4.0, 10.0, 1000)
    assert (info.cuda, len(info.gpus), info.site, info.pools) == ((12, 4), 2, "lab", ("gpu",))
    assert info.python == f"{sys.version_info.major}.{sys.version_info.minor}"
    assert info.owner
    assert re.search(r"\d", info.system), "includes the version"
    assert info.packages == list_packages()


def test_list_packages() -> None:
    packages = list_packages()
    assert packages["dask"] == importlib.metadata.version("dask")
    assert packages["nvidia-ml-py"]
    assert all(name == name.lower() and "_" not in name for name in packages)


def test_cpu_model_from_cpuinfo(tmp_path: Path) -> None:
    file = tmp_path / "cpuinfo"
    file.write_text("processor\t: 0\nmodel name\t: AMD  EPYC 9B14\nflags\t: fpu\n")
    if sys.platform == "linux":
        assert get_cpu_model(file) == "AMD EPYC 9B14"
    assert get_cpu_model(tmp_path / "none")


@pytest.mark.parametrize(
    ("file", "text", "kind"),
    [
        (".dockerenv", "", "docker"), ("run/.containerenv", "", "podman"), ("run/systemd/container", "lxc\n", "lxc"),
        ("etc/hostname", "desk", ""),
    ],
)  # fmt: skip
def test_detect_container(tmp_path: Path, file: str, text: str, kind: str) -> None:
    (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / file).write_text(text)
    assert detect_container(tmp_path) == kind


async def test_cancel_duty_cycle() -> None:
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", "while True: pass")
    try:
        throttle = asyncio.create_task(duty_cycle(child.pid, parse_cpu_share(4, "5%", 1).thread_speed))
        process = psutil.Process(child.pid)
        await async_wait_for(lambda: process.status() == psutil.STATUS_STOPPED)
        throttle.cancel()
        await asyncio.gather(throttle, return_exceptions=True)
        await async_wait_for(lambda: process.status() == psutil.STATUS_RUNNING)
        throttle = asyncio.create_task(duty_cycle(child.pid, 0.1, suspended=lambda: True))
        await async_wait_for(lambda: process.status() == psutil.STATUS_STOPPED)
        throttle.cancel()
        await asyncio.gather(throttle, return_exceptions=True)
        assert process.status() == psutil.STATUS_STOPPED, "a suspend overrides the duty cycle"
    finally:
        child.kill()
        await child.wait()

"""Periodic samples of load, free resources, battery and temperature. Unavailable metrics are None."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from computemesh.models.node import Sample
from computemesh.node_agent.monitor.accounting import ProcessAccounting, TrackedProcess
from computemesh.node_agent.monitor.activity import min_input_age
from computemesh.node_agent.monitor.gpu import GpuMonitor
from computemesh.node_agent.platforms.base import InputSource
from computemesh.utils.errors import log_and_suppress

SYSFS = Path("/sys")
HWMON_SENSORS = ("class/hwmon/hwmon*/temp*_input", "class/hwmon/hwmon*/device/temp*_input")
THERMAL_ZONES = ("class/thermal/thermal_zone*/temp",)
"""Fallback for boards without hwmon sensors."""
SLOW_METRICS_INTERVAL = 10.0
"""Seconds between readings of disk space, battery, temperature and logged-in users."""


@dataclass(frozen=True, slots=True)
class Battery:
    """The charge in percent, and whether the machine is on AC power."""

    charge: float
    charging: bool


def read_battery(root: Path = SYSFS) -> Battery | None:
    """Return the battery state, or None without a battery.

    Multiple batteries are averaged. Batteries of peripherals are ignored.
    """
    if sys.platform != "linux":
        battery = psutil.sensors_battery() if hasattr(psutil, "sensors_battery") else None
        return None if battery is None else Battery(float(battery.percent), bool(battery.power_plugged))
    try:
        supplies = sorted((root / "class/power_supply").iterdir())
    except OSError:
        return None
    charges: list[float] = []
    discharging = mains = False
    for supply in supplies:
        kind = _read_text(supply / "type")
        if kind == "Battery" and _read_text(supply / "scope") != "Device":
            charge = _read_charge(supply)
            if charge is not None:
                charges.append(charge)
                discharging |= _read_text(supply / "status") == "Discharging"
        elif kind in ("Mains", "USB") and _read_text(supply / "online") == "1":
            mains = True
    if not charges:
        return None
    return Battery(sum(charges) / len(charges), mains or not discharging)


def _read_charge(supply: Path) -> float | None:
    capacity = _read_number(supply / "capacity")
    if capacity is not None:
        return min(100.0, capacity)
    for measure in ("energy", "charge"):
        now, full = _read_number(supply / f"{measure}_now"), _read_number(supply / f"{measure}_full")
        if now is not None and full:
            return min(100.0, 100 * now / full)
    return None


def _read_text(file: Path) -> str:
    try:
        return file.read_text("ascii", "replace").strip()
    except OSError:
        return ""


def _read_number(file: Path) -> float | None:
    try:
        return float(_read_text(file))
    except ValueError:
        return None


def read_max_temperature(root: Path = SYSFS) -> float | None:
    """Return the highest sensor temperature in °C, or None without a sensor."""
    if sys.platform == "linux":
        return _max_plausible(_read_temperatures(root, HWMON_SENSORS)) or _max_plausible(
            _read_temperatures(root, THERMAL_ZONES)
        )
    read = getattr(psutil, "sensors_temperatures", None)
    if read is None:
        return None
    try:
        return _max_plausible(entry.current or 0 for entries in read().values() for entry in entries)
    except OSError:
        return None


def _max_plausible(temperatures: Iterable[float]) -> float | None:
    # Some boards report absent sensors with extreme values.
    return max((value for value in temperatures if 0 < value < 150), default=None)


def _read_temperatures(root: Path, patterns: Iterable[str]) -> Iterator[float]:
    for pattern in patterns:
        for file in root.glob(pattern):
            if (millidegrees := _read_number(file)) is not None:  # the device may be powered down
                yield millidegrees / 1000


@dataclass(frozen=True, slots=True)
class _SlowMetrics:
    disk_free: int | None
    battery: Battery | None
    temperature: float | None
    users: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _Counters:
    """Cumulative counters from which rates are computed."""

    time: float
    mesh_cpu: float
    disk_read: int | None
    disk_write: int | None
    net_in: int | None
    net_out: int | None


class Sampler:
    """Takes samples. The first sample has no rates. `disk` is a directory on the file system to monitor."""

    def __init__(
        self, accounting: ProcessAccounting, gpus: GpuMonitor, sources: Sequence[InputSource], disk: Path
    ) -> None:
        self._accounting = accounting
        self._gpus = gpus
        self._sources = sources
        self._disk = disk
        self._cores = psutil.cpu_count() or 1
        self._slow: _SlowMetrics | None = None
        self._slow_due = 0.0
        self._previous: _Counters | None = None
        self._sequence = 0
        self.members: list[TrackedProcess] = []
        """The tracked processes as of the last sample."""
        psutil.cpu_percent()  # the first call only sets the baseline

    def sample(self) -> Sample:
        """Take a sample."""
        now = time.monotonic()
        if self._slow is None or now >= self._slow_due:
            self._slow, self._slow_due = self._read_slow_metrics(), now + SLOW_METRICS_INTERVAL
        slow, before = self._slow, self._previous
        self._sequence += 1
        cpu = psutil.cpu_percent()
        after = self._previous = self._read_counters(now)
        seconds = after.time - before.time if before else 0.0
        return Sample(
            time=time.time(),
            cpu=cpu,
            cpu_mesh=cpu_percent(before.mesh_cpu, after.mesh_cpu, seconds, self._cores) if before else 0.0,
            ram_free=int(psutil.virtual_memory().available),
            disk_free=slow.disk_free,
            disk_read=_rate(before, after, "disk_read"),
            disk_write=_rate(before, after, "disk_write"),
            net_in=_rate(before, after, "net_in"),
            net_out=_rate(before, after, "net_out"),
            gpus=self._gpus.sample(),
            battery=slow.battery.charge if slow.battery else None,
            charging=slow.battery.charging if slow.battery else None,
            temperature=slow.temperature,
            input_age=min_input_age(self._sources),
            users=slow.users,
            sequence=self._sequence,
            seconds=seconds,
        )

    def _read_counters(self, now: float) -> _Counters:
        mesh_cpu, self.members = self._accounting.sample()
        disk, net = psutil.disk_io_counters(), psutil.net_io_counters()
        return _Counters(
            now,
            mesh_cpu,
            disk.read_bytes if disk else None,
            disk.write_bytes if disk else None,
            net.bytes_recv if net else None,
            net.bytes_sent if net else None,
        )

    def _read_slow_metrics(self) -> _SlowMetrics:
        disk_free = None
        with log_and_suppress(OSError):
            disk_free = psutil.disk_usage(str(self._disk)).free
        users = tuple(sorted({user.name for user in psutil.users()}))
        return _SlowMetrics(disk_free, read_battery(SYSFS), read_max_temperature(SYSFS), users)


def cpu_percent(before: float, after: float, seconds: float, cores: int) -> float:
    """Convert two readings of CPU time, taken `seconds` apart, to a percentage of all cores."""
    if seconds <= 0:
        return 0.0
    return min(100.0, max(0.0, 100 * (after - before) / seconds / cores))


def _rate(before: _Counters | None, after: _Counters, name: str) -> float | None:
    """Return a counter's increase per second, or None if it is unavailable or was reset."""
    if before is None:
        return None
    old, new, seconds = getattr(before, name), getattr(after, name), after.time - before.time
    if old is None or new is None or new < old or seconds <= 0:
        return None
    return float(new - old) / seconds

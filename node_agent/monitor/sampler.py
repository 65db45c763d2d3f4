"""One look at the machine a second. What this platform cannot say is None."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from computemesh.models.node import GpuSample, Sample
from computemesh.node_agent.monitor.accounting import ProcessAccounting, TrackedProcess
from computemesh.node_agent.monitor.activity import InputSource, min_input_age
from computemesh.node_agent.monitor.gpu import GpuMonitor

# Charge and mains power of the machine's battery.


SYSFS = Path("/sys")


@dataclass(frozen=True, slots=True)
class Battery:
    """Charge in percent, and whether the machine is on mains power."""

    charge: float
    charging: bool


def read_battery(root: Path = SYSFS) -> Battery | None:
    """Return the state of the machine's own battery, not of a mouse's; None without one.

    Several batteries count by their mean charge.
    """
    if sys.platform != "linux":
        return _elsewhere()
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


def _elsewhere() -> Battery | None:
    import psutil

    found = psutil.sensors_battery() if hasattr(psutil, "sensors_battery") else None
    if found is None:
        return None
    return Battery(float(found.percent), bool(found.power_plugged))


# The machine's hottest sensor.


HWMON_SENSORS = ("class/hwmon/hwmon*/temp*_input", "class/hwmon/hwmon*/device/temp*_input")
THERMAL_ZONES = ("class/thermal/thermal_zone*/temp",)
"""Where there are no sensors by themselves, as on many boards."""


def read_max_temperature(root: Path = SYSFS) -> float | None:
    """Return the hottest sensor in °C; None where there is none or the platform does not tell."""
    if sys.platform == "linux":
        return _max_plausible(_read_temperatures(root, HWMON_SENSORS)) or _max_plausible(_read_temperatures(root, THERMAL_ZONES))
    import psutil

    read = getattr(psutil, "sensors_temperatures", None)
    if read is None:
        return None
    try:
        return _max_plausible(entry.current or 0 for entries in read().values() for entry in entries)
    except OSError:
        return None


def _max_plausible(temperatures: Iterable[float]) -> float | None:
    """Return the highest that can be true."""
    # Some boards report absent sensors as 0 or below, or as far above what silicon survives.
    return max((value for value in temperatures if 0 < value < 150), default=None)


def _read_temperatures(root: Path, patterns: Iterable[str]) -> Iterator[float]:
    for pattern in patterns:
        for file in root.glob(pattern):
            try:
                yield int(file.read_text("ascii")) / 1000
            except (OSError, ValueError):
                continue  # a sensor of a device that sleeps


SLOW_METRICS_INTERVAL = 10.0
"""How often slowly changing things are read: disk space, battery, temperature, users."""


@dataclass(frozen=True, slots=True)
class _SlowMetrics:
    disk_free: int | None
    battery: Battery | None
    temperature: float | None
    users: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _Counters:
    """Ever-growing counts, of which a sample shows the rate."""

    time: float
    mesh_cpu: float
    disk_read: int | None
    disk_write: int | None
    net_in: int | None
    net_out: int | None


class Sampler:
    """Takes samples. Each compares with the one before, so the first knows no rates."""

    def __init__(
        self,
        accounting: ProcessAccounting,
        gpus: GpuMonitor,
        sources: Sequence[InputSource],
        disk: Path,
        sysfs: Path = SYSFS,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`disk` is a folder on the disk whose free space counts."""
        self._accounting = accounting
        self._gpus = gpus
        self._sources = sources
        self._disk = disk
        self._sysfs = sysfs
        self._clock = clock
        self._cores = psutil.cpu_count() or 1
        self._slow: _SlowMetrics | None = None
        self._slow_due = 0.0
        self._previous: _Counters | None = None
        self._sequence = 0
        self.members: list[TrackedProcess] = []
        """Our processes at the last sample."""
        psutil.cpu_percent()

    def sample(self) -> Sample:
        """Look at the machine."""
        now = self._clock()
        if self._slow is None or now >= self._slow_due:
            self._slow, self._slow_due = self._read_slow_metrics(), now + SLOW_METRICS_INTERVAL
        slow, before = self._slow, self._previous
        self._sequence += 1
        cpu = psutil.cpu_percent()
        after = self._previous = self._read_counters(now)
        return Sample(
            time=time.time(),
            cpu=cpu,
            cpu_mesh=cpu_percent(before.mesh_cpu, after.mesh_cpu, after.time - before.time, self._cores) if before else 0.0,
            ram_free=int(psutil.virtual_memory().available),
            disk_free=slow.disk_free,
            disk_read=_rate(before, after, "disk_read"),
            disk_write=_rate(before, after, "disk_write"),
            net_in=_rate(before, after, "net_in"),
            net_out=_rate(before, after, "net_out"),
            gpus=self._gpu_samples(),
            battery=slow.battery.charge if slow.battery else None,
            charging=slow.battery.charging if slow.battery else None,
            temperature=slow.temperature,
            input_age=min_input_age(self._sources),
            users=slow.users,
            sequence=self._sequence,
            seconds=after.time - before.time if before else 0.0,
        )

    def _gpu_samples(self) -> tuple[GpuSample, ...]:
        return self._gpus.sample()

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
        try:
            disk_free = psutil.disk_usage(str(self._disk)).free
        except OSError:
            disk_free = None
        users = tuple(sorted({user.name for user in psutil.users()}))
        return _SlowMetrics(disk_free, read_battery(self._sysfs), read_max_temperature(self._sysfs), users)


def cpu_percent(before: float, after: float, seconds: float, cores: int) -> float:
    """Return CPU seconds spent between two looks as percent of the machine, within 0 to 100."""
    if seconds <= 0:
        return 0.0
    return min(100.0, max(0.0, 100 * (after - before) / seconds / cores))


def _rate(before: _Counters | None, after: _Counters, name: str) -> float | None:
    """Return a counter's rate; a counter that went back was reset, so nothing is known."""
    if before is None:
        return None
    old, new, seconds = getattr(before, name), getattr(after, name), after.time - before.time
    if old is None or new is None or new < old or seconds <= 0:
        return None
    return float(new - old) / seconds

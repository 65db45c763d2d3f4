"""What this machine is, as it tells the driver once per connection."""

from __future__ import annotations

import contextlib
import getpass
import ipaddress
import json
import os
import platform
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from importlib.metadata import distributions
from pathlib import Path

from computemesh import config
from computemesh.models.node import NetworkInterface, NodeInfo, WakeOnLanInfo
from computemesh.net.api_client import local_versions
from computemesh.node_agent.monitor.gpu import GpuMonitor
from computemesh.node_agent.resources.allocation import CpuShare
from computemesh.policy.model import Policy
from computemesh.policy.schedule import Calendar, validate_timezone
from computemesh.security.credentials import write_private


def get_cpu_model(cpuinfo: Path = Path("/proc/cpuinfo")) -> str:
    """Return the CPU's marketing name, else the architecture."""
    if sys.platform == "linux":
        try:
            text = cpuinfo.read_text("utf-8", "replace")
        except OSError:
            text = ""
        match = re.search(r"^(?:model name|Model|cpu model|Processor)\s*:\s*(.+)$", text, re.MULTILINE)
        if match:
            return " ".join(match[1].split())
    if sys.platform == "darwin":
        result = subprocess.run(
            ["/usr/sbin/sysctl", "-n", "machdep.cpu.brand_string"], capture_output=True, text=True, check=False
        )
        if result.stdout.strip():
            return result.stdout.strip()
    return platform.processor() or platform.machine()


def get_os_name() -> str:
    """Return the operating system's name and version as its users know them, such as ``Debian GNU/Linux 12``."""
    if sys.platform == "linux":
        try:
            return platform.freedesktop_os_release()["PRETTY_NAME"]
        except OSError:
            return f"Linux {platform.release()}"
    if sys.platform == "darwin":
        return f"macOS {platform.mac_ver()[0]}"
    return f"{platform.system()} {platform.release()}"


def detect_container(root: Path = Path("/")) -> str:
    """Return in which kind of container this agent is, such as ``docker``; empty: none that tells of itself.

    Most tell by https://systemd.io/CONTAINER_INTERFACE, two by an empty file of theirs.
    """
    for path in ("run/host/container-manager", "run/systemd/container"):
        with contextlib.suppress(OSError):
            return (root / path).read_text("utf-8").strip()
    markers = {"docker": ".dockerenv", "podman": "run/.containerenv"}
    return next((kind for kind, marker in markers.items() if (root / marker).exists()), "")


def list_packages() -> dict[str, str]:
    """Return the Python packages that tasks find here: normalised name to version."""
    from packaging.utils import canonicalize_name

    packages: dict[str, str] = {}
    for distribution in distributions():
        name = distribution.metadata["Name"]
        if name:
            # The first on the path is the one that imports find.
            packages.setdefault(canonicalize_name(name), distribution.version)
    return dict(sorted(packages.items()))


def get_owner() -> str:
    """Return whose machine this is: who was configured, else the user under whom it was joined; empty: not known."""
    if configured := config.get("agent.owner"):
        return str(configured)
    try:
        return getpass.getuser()
    except (KeyError, OSError, ImportError):
        return ""


def collect_node_info(
    name: str,
    share: CpuShare,
    ram: int,
    speed: float,
    gpus: GpuMonitor,
    site: str,
    pools: tuple[str, ...],
    dedicated: bool,
    priority: str = "",
    sandbox: str = "",
) -> NodeInfo:
    """Return the facts of this machine. `speed` is a whole core's; what is lent of it stands in the facts."""
    versions = local_versions()
    return NodeInfo(
        name=name,
        hostname=socket.gethostname(),
        os=platform.system(),
        system=get_os_name(),
        container=detect_container(),
        architecture=platform.machine(),
        python=versions.python,
        computemesh=versions.computemesh,
        distributed=versions.distributed,
        cores=float(share.threads),
        cpus=share.total_cores,
        ram=ram,
        cpu_model=get_cpu_model(),
        core_speed=speed * share.thread_speed,
        gpus=gpus.get_info(),
        cuda=gpus.get_cuda_version(),
        site=site,
        pools=pools,
        dedicated=dedicated,
        owner=get_owner(),
        priority=priority,
        sandbox=sandbox,
        packages=list_packages(),
    )


# How fast one core is: a short measurement at the first join, kept for this CPU and Python.  A pass is one turn of
# `_turns`: integer, float and list work as Python tasks do it. Measured in CPU time, best of several rounds, so that
# whatever else runs at the moment does not make a machine look slow.


BENCHMARK_VERSION = 1
"""Grows when the measurement changes, so that kept figures are not mixed."""
BENCHMARK_ROUNDS = 15
BENCHMARK_ITERATIONS = 20_000
"""Short, so that some of the rounds pass undisturbed."""


def _run_workload(count: int) -> float:
    number, total, cells = 12345, 0.0, [0.0] * 64
    for index in range(count):
        number = (number * 1103515245 + 12345) & 0x7FFFFFFF
        total += number / (index + 1.0)
        cells[number & 63] = total
    return total


def benchmark_core(clock: Callable[[], float] = time.thread_time) -> float:
    """Return passes per second on one core, in millions. Takes a fifth of a second on a slow one."""
    best = float("inf")
    for _ in range(BENCHMARK_ROUNDS):
        start = clock()
        _run_workload(BENCHMARK_ITERATIONS)
        best = min(best, clock() - start)
    return BENCHMARK_ITERATIONS / max(best, 1e-9) / 1e6


def get_core_speed(cache_file: Path, cpu_model: str, benchmark: Callable[[], float] = benchmark_core) -> float:
    """Return the speed of this machine's cores, from the file `kept` when it is about the same CPU and Python."""
    cache_key = {"version": BENCHMARK_VERSION, "cpu": cpu_model, "python": platform.python_version()}
    try:
        cached = json.loads(cache_file.read_text("utf-8"))
        speed = float(cached.pop("speed"))
        if cached == cache_key and speed > 0:
            return speed
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        pass  # not measured yet, or unreadable: measure
    speed = benchmark()
    write_private(cache_file, json.dumps({**cache_key, "speed": speed}).encode())
    return speed


# This machine's network cards, by which it may be woken from sleep if its owner allows that.


MAX_INTERFACES = 4


def list_interfaces() -> tuple[NetworkInterface, ...]:
    """Return the cards that have an IPv4 network now."""
    import psutil

    found = {name: card for name, each in psutil.net_if_addrs().items() if (card := _parse_interface(each)) is not None}
    return tuple(found[name] for name in filter_external_interfaces(found))[:MAX_INTERFACES]


def filter_external_interfaces(names: Iterable[str], sysfs: Path = Path("/sys/class/net")) -> list[str]:
    """Return those interfaces that lead out of the machine: virtual ones only where there is nothing else."""
    candidates = [name for name in names if not name.startswith("lo")]
    return [name for name in candidates if (sysfs / name / "device").exists()] or candidates


def _parse_interface(addresses: Iterable[object]) -> NetworkInterface | None:
    import psutil

    mac, network = "", ""
    for each in addresses:
        family, address, mask = (getattr(each, name) for name in ("family", "address", "netmask"))
        if family == psutil.AF_LINK:
            mac = str(address).lower().replace("-", ":")
        elif family == socket.AF_INET and mask and not str(address).startswith("127."):
            network = str(ipaddress.IPv4Network((address, mask), strict=False))
    return NetworkInterface(mac, network) if mac and network and not network.endswith(("/31", "/32")) else None


def make_wake_on_lan_info(policy: Policy, paused: bool, interfaces: tuple[NetworkInterface, ...]) -> WakeOnLanInfo | None:
    """Return how the mesh may wake this machine; None when its owner does not let it, or has paused it."""
    if not policy.wake_on_lan or paused or not interfaces:
        return None
    return WakeOnLanInfo(interfaces, _with_timezone(policy.calendar, get_local_timezone()))


def _with_timezone(calendar: Calendar, zone: str) -> Calendar:
    """Return a calendar that means the same on a machine in another time zone."""
    return replace(
        calendar, zone=calendar.zone or zone, constraints=tuple(_with_timezone(constraint, zone) for constraint in calendar.constraints)
    )


def get_local_timezone(link: Path = Path("/etc/localtime")) -> str:
    """Return the name of this machine's time zone; empty where it is not told."""
    _, _, linked = str(link.resolve()).partition("zoneinfo/")
    for name in (os.environ.get("TZ", "").removeprefix(":"), linked):
        with suppress(ValueError):
            validate_timezone(name)
            if name:
                return name
    return ""

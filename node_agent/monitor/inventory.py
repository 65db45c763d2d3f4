"""The hardware and software inventory that the agent sends to the driver when it connects."""

from __future__ import annotations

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
from computemesh.models.node import Device, NetworkInterface, NodeInfo, WakeOnLanInfo
from computemesh.net.api_client import local_versions
from computemesh.node_agent.monitor.gpu import GpuMonitor
from computemesh.node_agent.resources.capacity import CpuShare
from computemesh.policy.model import Policy
from computemesh.policy.schedule import Calendar, validate_timezone
from computemesh.security.credentials import write_private
from computemesh.utils.errors import log_and_suppress

BENCHMARK_VERSION = 1
"""Increment this when the benchmark changes, to invalidate cached results."""
BENCHMARK_ROUNDS = 15
BENCHMARK_ITERATIONS = 20_000
"""Per round. Rounds are short so that some run without interruption."""
MAX_INTERFACES = 4


def get_cpu_model(cpuinfo: Path = Path("/proc/cpuinfo")) -> str:
    """Return the CPU's model name, or the architecture if the name is unknown."""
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
    """Return the operating system's name and version, such as ``Debian GNU/Linux 12``."""
    if sys.platform == "linux":
        try:
            return platform.freedesktop_os_release()["PRETTY_NAME"]
        except OSError:
            return f"Linux {platform.release()}"
    if sys.platform == "darwin":
        return f"macOS {platform.mac_ver()[0]}"
    return f"{platform.system()} {platform.release()}"


def detect_container(root: Path = Path("/")) -> str:
    """Return the container runtime, such as ``docker``, or an empty string if none is detected.

    See https://systemd.io/CONTAINER_INTERFACE. Docker and Podman create marker files instead.
    """
    for path in ("run/host/container-manager", "run/systemd/container"):
        with suppress(OSError):
            return (root / path).read_text("utf-8").strip()
    markers = {"docker": ".dockerenv", "podman": "run/.containerenv"}
    return next((kind for kind, marker in markers.items() if (root / marker).exists()), "")


def detect_device(has_nvidia_gpu: bool, system: str, architecture: str) -> Device:
    """Return the machine's best device. Every Mac with Apple silicon has a GPU that supports Metal."""
    if has_nvidia_gpu:
        return "cuda"
    return "mps" if (system, architecture) == ("Darwin", "arm64") else "cpu"


def list_packages() -> dict[str, str]:
    """Return the versions of the installed Python packages by normalized name."""
    from packaging.utils import canonicalize_name

    packages: dict[str, str] = {}
    for distribution in distributions():
        name = distribution.metadata["Name"]
        if name:
            # The first distribution on sys.path shadows the others.
            packages.setdefault(canonicalize_name(name), distribution.version)
    return dict(sorted(packages.items()))


def get_owner() -> str:
    """Return the configured owner, or else the current user's name, or else an empty string."""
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
    priority: str = "",  # Describes how task priority is lowered.
    sandbox: str = "",  # Describes the sandbox mechanism.
) -> NodeInfo:
    """Return this node's inventory. `speed` is that of a full core and is scaled by the CPU share."""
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
        device=detect_device(bool(gpus.get_info()), platform.system(), platform.machine()),
        site=site,
        pools=pools,
        dedicated=dedicated,
        owner=get_owner(),
        priority=priority,
        sandbox=sandbox,
        packages=list_packages(),
    )


def _run_workload(count: int) -> float:
    """Exercise integer, float and list operations. The constants are those of a simple random number generator."""
    number, total, cells = 12345, 0.0, [0.0] * 64
    for index in range(count):
        number = (number * 1103515245 + 12345) & 0x7FFFFFFF
        total += number / (index + 1.0)
        cells[number & 63] = total
    return total


def benchmark_core(clock: Callable[[], float] = time.thread_time) -> float:
    """Return the speed of one core in millions of loop iterations per second. Takes up to about 0.2 s.

    The result is the best of several rounds, measured in CPU time, so that other load does not lower it.
    """
    best = float("inf")
    for _ in range(BENCHMARK_ROUNDS):
        start = clock()
        _run_workload(BENCHMARK_ITERATIONS)
        best = min(best, clock() - start)
    return BENCHMARK_ITERATIONS / max(best, 1e-9) / 1e6


def get_core_speed(cache_file: Path, cpu_model: str, benchmark: Callable[[], float] = benchmark_core) -> float:
    """Return the benchmark result, cached per CPU model and Python version."""
    cache_key = {"version": BENCHMARK_VERSION, "cpu": cpu_model, "python": platform.python_version()}
    with log_and_suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
        cached = json.loads(cache_file.read_text("utf-8"))
        speed = float(cached.pop("speed"))
        if cached == cache_key and speed > 0:
            return speed
    speed = benchmark()
    write_private(cache_file, json.dumps({**cache_key, "speed": speed}).encode())
    return speed


def list_interfaces() -> tuple[NetworkInterface, ...]:
    """Return the external interfaces that have an IPv4 network, for Wake-on-LAN."""
    import psutil

    interfaces = {}
    for name, entries in psutil.net_if_addrs().items():
        mac, network = "", ""
        for entry in entries:
            if entry.family == psutil.AF_LINK:
                mac = entry.address.lower().replace("-", ":")
            elif entry.family == socket.AF_INET and entry.netmask and not entry.address.startswith("127."):
                network = str(ipaddress.IPv4Network((entry.address, entry.netmask), strict=False))
        if mac and network and not network.endswith(("/31", "/32")):  # these have no broadcast address
            interfaces[name] = NetworkInterface(mac, network)
    return tuple(interfaces[name] for name in filter_external_interfaces(interfaces))[:MAX_INTERFACES]


def filter_external_interfaces(names: Iterable[str], sysfs: Path = Path("/sys/class/net")) -> list[str]:
    """Return the physical interfaces, or all except loopback if there is no physical one."""
    candidates = [name for name in names if not name.startswith("lo")]
    return [name for name in candidates if (sysfs / name / "device").exists()] or candidates


def make_wake_on_lan_info(
    policy: Policy, paused: bool, interfaces: tuple[NetworkInterface, ...]
) -> WakeOnLanInfo | None:
    """Return how and when this node may be woken, or None if it is paused or Wake-on-LAN is disabled."""
    if not policy.wake_on_lan or paused or not interfaces:
        return None
    return WakeOnLanInfo(interfaces, _with_timezone(policy.calendar, get_local_timezone()))


def _with_timezone(calendar: Calendar, zone: str) -> Calendar:
    """Make the time zone explicit, because the driver may be in a different one."""
    return replace(
        calendar,
        zone=calendar.zone or zone,
        constraints=tuple(_with_timezone(constraint, zone) for constraint in calendar.constraints),
    )


def get_local_timezone(link: Path = Path("/etc/localtime")) -> str:
    """Return this machine's IANA time zone, or an empty string if it is unknown."""
    _, _, linked = str(link.resolve()).partition("zoneinfo/")
    for name in (os.environ.get("TZ", "").removeprefix(":"), linked):
        with suppress(ValueError):
            validate_timezone(name)
            if name:
                return name
    return ""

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
from computemesh.node_agent.monitor.gpu import Gpus
from computemesh.node_agent.resources.allocation import CpuShare
from computemesh.policy.model import Policy
from computemesh.policy.schedule import Calendar, validate_timezone
from computemesh.security.credentials import write_private


def cpu_model(cpuinfo: Path = Path("/proc/cpuinfo")) -> str:
    """Return the CPU's marketing name, else the architecture."""
    if sys.platform == "linux":
        try:
            text = cpuinfo.read_text("utf-8", "replace")
        except OSError:
            text = ""
        found = re.search(r"^(?:model name|Model|cpu model|Processor)\s*:\s*(.+)$", text, re.MULTILINE)
        if found:
            return " ".join(found[1].split())
    if sys.platform == "darwin":
        asked = subprocess.run(
            ["/usr/sbin/sysctl", "-n", "machdep.cpu.brand_string"], capture_output=True, text=True, check=False
        )
        if asked.stdout.strip():
            return asked.stdout.strip()
    return platform.processor() or platform.machine()


def system() -> str:
    """Return the operating system's name and version as its users know them, such as ``Debian GNU/Linux 12``."""
    if sys.platform == "linux":
        try:
            return platform.freedesktop_os_release()["PRETTY_NAME"]
        except OSError:
            return f"Linux {platform.release()}"
    if sys.platform == "darwin":
        return f"macOS {platform.mac_ver()[0]}"
    return f"{platform.system()} {platform.release()}"


def container(root: Path = Path("/")) -> str:
    """Return in which kind of container this agent is, such as ``docker``; empty: none that tells of itself.

    Most tell by https://systemd.io/CONTAINER_INTERFACE, two by an empty file of theirs.
    """
    for told in ("run/host/container-manager", "run/systemd/container"):
        with contextlib.suppress(OSError):
            return (root / told).read_text("utf-8").strip()
    signs = {"docker": ".dockerenv", "podman": "run/.containerenv"}
    return next((kind for kind, sign in signs.items() if (root / sign).exists()), "")


def installed_packages() -> dict[str, str]:
    """Return the Python packages that tasks find here: normalised name to version."""
    from packaging.utils import canonicalize_name

    packages: dict[str, str] = {}
    for found in distributions():
        name = found.metadata["Name"]
        if name:
            # The first on the path is the one that imports find.
            packages.setdefault(canonicalize_name(name), found.version)
    return dict(sorted(packages.items()))


def owner() -> str:
    """Return whose machine this is: who was configured, else the user under whom it was joined; empty: not known."""
    if configured := config.get("agent.owner"):
        return str(configured)
    try:
        return getpass.getuser()
    except (KeyError, OSError, ImportError):
        return ""


def node_facts(
    name: str,
    share: CpuShare,
    ram: int,
    speed: float,
    gpus: Gpus,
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
        system=system(),
        container=container(),
        architecture=platform.machine(),
        python=versions.python,
        computemesh=versions.computemesh,
        distributed=versions.distributed,
        cores=float(share.threads),
        cpus=share.total_cores,
        ram=ram,
        cpu_model=cpu_model(),
        core_speed=speed * share.thread_speed,
        gpus=gpus.facts(),
        cuda=gpus.cuda(),
        site=site,
        pools=pools,
        dedicated=dedicated,
        owner=owner(),
        priority=priority,
        sandbox=sandbox,
        packages=installed_packages(),
    )


# How fast one core is: a short measurement at the first join, kept for this CPU and Python.  A pass is one turn of
# `_turns`: integer, float and list work as Python tasks do it. Measured in CPU time, best of several rounds, so that
# whatever else runs at the moment does not make a machine look slow.


VERSION = 1
"""Grows when the measurement changes, so that kept figures are not mixed."""
ROUNDS = 15
TURNS = 20_000
"""Short, so that some of the rounds pass undisturbed."""


def _turns(count: int) -> float:
    number, total, cells = 12345, 0.0, [0.0] * 64
    for turn in range(count):
        number = (number * 1103515245 + 12345) & 0x7FFFFFFF
        total += number / (turn + 1.0)
        cells[number & 63] = total
    return total


def measure(clock: Callable[[], float] = time.thread_time) -> float:
    """Return passes per second on one core, in millions. Takes a fifth of a second on a slow one."""
    best = float("inf")
    for _ in range(ROUNDS):
        began = clock()
        _turns(TURNS)
        best = min(best, clock() - began)
    return TURNS / max(best, 1e-9) / 1e6


def core_speed(kept: Path, cpu_model: str, measured: Callable[[], float] = measure) -> float:
    """Return the speed of this machine's cores, from the file `kept` when it is about the same CPU and Python."""
    about = {"version": VERSION, "cpu": cpu_model, "python": platform.python_version()}
    try:
        found = json.loads(kept.read_text("utf-8"))
        speed = float(found.pop("speed"))
        if found == about and speed > 0:
            return speed
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        pass  # not measured yet, or unreadable: measure
    speed = measured()
    write_private(kept, json.dumps({**about, "speed": speed}).encode())
    return speed


# This machine's network cards, by which it may be woken from sleep if its owner allows that.


MOST = 4


def cards() -> tuple[NetworkInterface, ...]:
    """Return the cards that have an IPv4 network now."""
    import psutil

    found = {name: card for name, each in psutil.net_if_addrs().items() if (card := _card(each)) is not None}
    return tuple(found[name] for name in outward(found))[:MOST]


def outward(names: Iterable[str], system: Path = Path("/sys/class/net")) -> list[str]:
    """Return those interfaces that lead out of the machine: virtual ones only where there is nothing else."""
    known = [name for name in names if not name.startswith("lo")]
    return [name for name in known if (system / name / "device").exists()] or known


def _card(addresses: Iterable[object]) -> NetworkInterface | None:
    import psutil

    mac, network = "", ""
    for each in addresses:
        family, address, mask = (getattr(each, name) for name in ("family", "address", "netmask"))
        if family == psutil.AF_LINK:
            mac = str(address).lower().replace("-", ":")
        elif family == socket.AF_INET and mask and not str(address).startswith("127."):
            network = str(ipaddress.IPv4Network((address, mask), strict=False))
    return NetworkInterface(mac, network) if mac and network and not network.endswith(("/31", "/32")) else None


def waking_of(policy: Policy, paused: bool, found: tuple[NetworkInterface, ...]) -> WakeOnLanInfo | None:
    """Return how the mesh may wake this machine; None when its owner does not let it, or has paused it."""
    if not policy.wake_on_lan or paused or not found:
        return None
    return WakeOnLanInfo(found, _placed(policy.calendar, local_zone()))


def _placed(calendar: Calendar, zone: str) -> Calendar:
    """Return a calendar that means the same on a machine in another time zone."""
    return replace(
        calendar, zone=calendar.zone or zone, constraints=tuple(_placed(each, zone) for each in calendar.constraints)
    )


def local_zone(link: Path = Path("/etc/localtime")) -> str:
    """Return the name of this machine's time zone; empty where it is not told."""
    _, _, linked = str(link.resolve()).partition("zoneinfo/")
    for name in (os.environ.get("TZ", "").removeprefix(":"), linked):
        with suppress(ValueError):
            validate_timezone(name)
            if name:
                return name
    return ""

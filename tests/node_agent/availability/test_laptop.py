"""A real agent reacts to simulated battery and temperature sensors."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from computemesh.models.node import HarvestState
from computemesh.testing import async_wait_for
from tests.node_agent.availability.test_owner import all_suspended, cli_output, node_state
from tests.node_agent.programs import require_program
from tests.node_agent.real_agent import Mesh

CLASSES = Path("/sys/class")
WITH_SENSORS = """
set -e
for class in power_supply thermal; do mount --bind "$1/$class" "/sys/class/$class"; done
[ ! -e /sys/class/hwmon ] || mount -t tmpfs none /sys/class/hwmon
shift
exec "$@"
"""


def write_sensors(root: Path, **entries: object) -> None:
    for name, value in entries.items():
        file = root / name.replace("__", "/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{value}\n")


@pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0 or not (CLASSES / "power_supply").exists(),
    reason="needs root and /sys/class/power_supply to mount fake sensors",
)
@pytest.mark.netns
async def test_hot_unplugged_laptop_suspends(mesh: Mesh, tmp_path: Path) -> None:
    sensors = tmp_path / "sensors"
    write_sensors(
        sensors,
        power_supply__AC__type="Mains", power_supply__AC__online=1,
        power_supply__BAT0__type="Battery", power_supply__BAT0__capacity=40, power_supply__BAT0__status="Charging",
        thermal__thermal_zone0__temp=50_000,
    )  # fmt: skip
    mesh.policy("n1", idle_after="0 s", evict_after="1 h")
    under = [require_program("unshare"), "--mount", "sh", "-c", WITH_SENSORS, "sh", str(sensors)]
    agent = await mesh.join("n1", "--plain-logs", under=under)
    await mesh.wait_for_worker(agent)
    write_sensors(
        sensors,
        power_supply__AC__online=0, power_supply__BAT0__status="Discharging", thermal__thermal_zone0__temp=95_000,
    )  # fmt: skip
    await async_wait_for(
        lambda: node_state(mesh) is HarvestState.SUSPENDED and all_suspended(agent), "all processes to stop"
    )
    assert (await cli_output(agent.home, "policy", "explain")).endswith(
        "on battery at 40 %, and the temperature is 95 °C (limit 90 °C); "
        "available again when plugged in or charged to 65 % and below 85 °C."
    )

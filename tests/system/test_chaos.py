"""`mesh chaos` injects every fault into a busy mesh without violating an invariant."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from computemesh.chaos.schedule import Fault, build_schedule, list_faults
from computemesh.testing import network
from computemesh.testing.services import find_postgres

NODES, MINUTES, SEED = 4, 2, 1
INJECTIONS = build_schedule(SEED, NODES, 60 * MINUTES)
ELECTION_SEEDS = {"postgresql": 79, "etcd": 65}


def build_driver_schedule(election):
    return build_schedule(ELECTION_SEEDS[election], 3, 180, list_faults(3, election == "etcd"), grouped=True)


def test_seed_covers_all_faults():
    assert {injection.fault for injection in INJECTIONS} == set(list_faults(drivers=1))
    variants = {(injection.fault, injection.variant) for injection in INJECTIONS}
    assert variants >= {(Fault.DRIVER, "process"), (Fault.DRIVER, "machine"), (Fault.SCHEDULER, "kill")}


@pytest.mark.parametrize("election", ELECTION_SEEDS)
def test_seed_covers_driver_faults(election):
    injections = build_driver_schedule(election)
    assert {injection.fault for injection in injections} == set(list_faults(3, election == "etcd"))
    assert not all(injection.starts_group for injection in injections)


@pytest.mark.timeout(600)
@pytest.mark.chaos
def test_no_invariant_violated():
    report = run_chaos(INJECTIONS, "--nodes", NODES, "--minutes", MINUTES, "--seed", SEED)
    assert report["migrations"] > 0


@pytest.mark.timeout(1200)
@pytest.mark.chaos
@pytest.mark.parametrize("election", ELECTION_SEEDS)
def test_three_drivers(election):
    if find_postgres() is None or shutil.which("etcd") is None:
        pytest.skip("PostgreSQL and etcd must be installed")
    options = "--drivers", 3, "--election", election, "--minutes", 3, "--seed", ELECTION_SEEDS[election]
    report = run_chaos(build_driver_schedule(election), *options)
    assert report["terms"] > 1
    assert report["scheduler_moves"] > 0
    assert report["acknowledged"] > 0


def run_chaos(injections, *options):
    if reason := network.unavailable_reason():
        pytest.skip(reason)
    before = namespaces()
    command = ["chaos", *map(str, options), "--json"]
    result = subprocess.run(
        [sys.executable, "-m", "computemesh", *command], capture_output=True, text=True, check=False
    )
    assert result.stdout, result.stderr
    *events, report = [json.loads(line) for line in result.stdout.splitlines()]
    log = "\n".join([f"{event['time']} {event['source']} {event['node']} {event['text']}" for event in events])
    assert not report["violations"], f"{log}\n{report}\n{result.stderr}"
    assert result.returncode == 0
    assert report["injected"] == report["survived"] == len(injections)
    assert all(stats["passed"] for stats in report["workloads"].values())
    assert report["logs"] == ""
    assert namespaces() == before
    return report


def namespaces() -> set[Path]:
    return set(Path("/run/netns").glob("*"))

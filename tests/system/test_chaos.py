"""`mesh chaos` injects every fault into a busy mesh without violating an invariant."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from computemesh.chaos.schedule import Fault, build_schedule
from computemesh.testing import network

NODES, MINUTES, SEED = 4, 2, 1
INJECTIONS = build_schedule(SEED, NODES, 60 * MINUTES)


def test_seed_covers_all_faults():
    assert {injection.fault for injection in INJECTIONS} == set(Fault)


@pytest.mark.timeout(600)
@pytest.mark.chaos
def test_no_invariant_violated():
    if reason := network.unavailable_reason():
        pytest.skip(reason)
    before = namespaces()
    command = ["chaos", "--nodes", str(NODES), "--minutes", str(MINUTES), "--seed", str(SEED), "--json"]
    result = subprocess.run(
        [sys.executable, "-m", "computemesh", *command], capture_output=True, text=True, check=False
    )
    assert result.stdout, result.stderr
    *events, report = [json.loads(line) for line in result.stdout.splitlines()]
    log = "\n".join([f"{event['time']} {event['source']} {event['node']} {event['text']}" for event in events])
    assert not report["violations"], f"{log}\n{report}\n{result.stderr}"
    assert result.returncode == 0
    assert report["injected"] == report["survived"] == len(INJECTIONS)
    assert all(stats["passed"] for stats in report["workloads"].values())
    assert report["migrations"] > 0
    assert report["logs"] == ""
    assert namespaces() == before


def namespaces() -> set[Path]:
    return set(Path("/run/netns").glob("*"))

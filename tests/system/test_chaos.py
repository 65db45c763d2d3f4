"""`mesh chaos` as an administrator runs it: every fault strikes a mesh at work, and no promise is broken."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from computemesh.chaos.schedule import Fault, build_schedule
from computemesh.testing import network

NODES, MINUTES, SEED = 4, 2, 1
STRIKES = build_schedule(SEED, NODES, 60 * MINUTES)


def test_this_seed_brings_every_fault():
    assert {strike.fault for strike in STRIKES} == set(Fault)


@pytest.mark.timeout(600)
@pytest.mark.chaos
def test_whatever_strikes_the_nodes_no_promise_is_broken():
    if why := network.unavailable_reason():
        pytest.skip(why)
    before = namespaces()
    command = ["chaos", "--nodes", str(NODES), "--minutes", str(MINUTES), "--seed", str(SEED), "--json"]
    done = subprocess.run([sys.executable, "-m", "computemesh", *command], capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    *events, report = [json.loads(line) for line in done.stdout.splitlines()]
    said = "\n".join([f"{each['time']} {each['what']} {each['node']} {each['text']}" for each in events])
    assert not report["broken"], f"{said}\n{report}\n{done.stderr}"
    assert done.returncode == 0
    assert report["struck"] == report["survived"] == len(STRIKES)
    assert all(tally["right"] for tally in report["workloads"].values())
    assert report["moved"] > 0
    assert report["logs"] == ""
    assert namespaces() == before


def namespaces() -> set[Path]:
    return set(Path("/run/netns").glob("*"))

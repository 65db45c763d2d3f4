"""The allocation stays within the owner's policy, and the node advertises it accurately."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.models.node import GpuInfo, NodeInfo
from computemesh.node_agent.resources.capacity import Capacity, apply_policy, parse_cpu_share
from computemesh.policy.model import Policy

TOTAL = 32 * 10**9


def whole_machine(cores: int = 8, gpus: int = 2) -> tuple[Capacity, NodeInfo]:
    info = NodeInfo("n", cores=cores, ram=TOTAL, core_speed=3.0, gpus=(GpuInfo("test", 10**10),) * gpus)
    return Capacity(parse_cpu_share(cores, "", None), TOTAL), info


def test_policy_limits_each_resource():
    allocation, info = apply_policy(*whole_machine(), Policy(cpu=50, memory=25, gpu=50), TOTAL)
    assert (allocation.cpu.fraction, allocation.cpu.threads, allocation.memory, allocation.gpus) == (
        0.5,
        4,
        8 * 10**9,
        1,
    )
    assert (info.cores, info.ram, info.core_speed) == (4.0, 8 * 10**9, 3.0)


def test_partial_core_lowers_speed():
    allocation, info = apply_policy(*whole_machine(cores=2), Policy(cpu=25), TOTAL)
    assert allocation.cpu.threads == 1
    assert info.core_speed == pytest.approx(1.5)


def test_lower_join_options_win():
    maximum = Capacity(parse_cpu_share(8, "25%", None), 10**9), NodeInfo("n", cores=2, ram=10**9, core_speed=3.0)
    assert apply_policy(*maximum, Policy(), TOTAL) == maximum


def test_extra_threads_kept_at_full_share():
    maximum = Capacity(parse_cpu_share(2, "", 6), 10**9), NodeInfo("n", cores=6, ram=10**9, core_speed=1.0)
    assert apply_policy(*maximum, Policy(), TOTAL) == maximum
    assert apply_policy(*maximum, Policy(cpu=50), TOTAL)[0].cpu.threads == 1


@given(st.integers(1, 128), st.integers(0, 8), st.floats(0, 100), st.floats(0, 100), st.floats(0, 100))
def test_allocation_within_both_limits(cores, gpus, cpu, ram, gpu):
    maximum = whole_machine(cores, gpus)
    allocation, info = apply_policy(*maximum, Policy(cpu=cpu, memory=ram, gpu=gpu), TOTAL)
    assert allocation.cpu.quota <= max(cores * cpu / 100, 0.01 * cores) + 1e-9
    assert allocation.cpu.threads <= maximum[0].cpu.threads
    assert allocation.memory <= TOTAL * ram / 100
    assert len(info.gpus) <= gpus * gpu / 100
    advertised = info.cores * info.core_speed / 3.0
    assert advertised == pytest.approx(min(allocation.cpu.quota, allocation.cpu.threads))

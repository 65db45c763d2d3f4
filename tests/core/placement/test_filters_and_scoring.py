"""Tests for node filters and scores."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.models.node import (
    GpuInfo,
    GpuSample,
    HarvestState,
    Health,
    NetworkStats,
    Node,
    NodeInfo,
    Reliability,
    Sample,
)
from computemesh.models.requirements import parse_requirement
from computemesh.placement import scoring
from computemesh.placement.filters import EligibilityLimits, unmet_packages, unmet_requirements, unschedulable_reasons

GB = 10**9
CPU_NODE = Node(NodeInfo("n", cores=8, ram=16 * GB, core_speed=2.0, packages={"torch": "2.5.1"}), Sample(time=0))
GPU_NODE = replace(
    CPU_NODE,
    info=replace(CPU_NODE.info, gpus=(GpuInfo("A", 16 * GB), GpuInfo("B", 24 * GB)), cuda=(12, 2), pools=("gpu",)),
)


def with_sample(**changes):
    return replace(CPU_NODE, sample=replace(CPU_NODE.sample, **changes))


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        (CPU_NODE, []),
        (replace(CPU_NODE, sample=None), []),
        (replace(CPU_NODE, health=Health.SUSPECTED), ["suspected"]),
        (replace(CPU_NODE, health=Health.DEAD), ["dead"]),
        (replace(CPU_NODE, cordoned=True), ["cordoned"]),
        (replace(CPU_NODE, cordoned=True, draining=True), ["draining"]),
        (replace(CPU_NODE, harvest=HarvestState.IN_USE), ["owner"]),
        (replace(CPU_NODE, harvest=HarvestState.SUSPENDED), ["suspended"]),
        (replace(CPU_NODE, rejection_reason="cannot be reached: no route"), ["cannot be reached"]),
        (with_sample(battery=59.0, charging=False), ["battery at 59 %, below 60 %"]),
        (with_sample(battery=59.0, charging=True), []),
        (with_sample(battery=60.0, charging=False), []),
        (with_sample(temperature=90.1), ["too hot"]),
        (with_sample(temperature=90.0), []),
        (
            replace(with_sample(temperature=95.0), cordoned=True, health=Health.SUSPECTED),
            ["suspected", "cordoned", "hot"],
        ),
    ],
)
def test_unschedulable_reasons(node, expected):
    reasons = unschedulable_reasons(node, EligibilityLimits())
    assert len(reasons) == len(expected)
    for reason, fragment in zip(reasons, expected, strict=True):
        assert fragment in reason


@pytest.mark.parametrize(
    ("node", "spec", "expected"),
    [
        (CPU_NODE, {"cpu": 8, "ram": "16GB"}, []),
        (CPU_NODE, {"cpu": 9}, ["has 8 of 9 cores"]),
        (CPU_NODE, {"ram": "17GB"}, ["has 16 GB of 17 GB RAM"]),
        (CPU_NODE, {"gpu": 1}, ["has 0 of 1 GPUs"]),
        (CPU_NODE, {"vram": "8GB"}, ["has no GPU with 8 GB"]),
        (GPU_NODE, {"gpu": 2}, []),
        (GPU_NODE, {"gpu": 1, "vram": "24GB"}, []),
        (GPU_NODE, {"gpu": 2, "vram": "24GB"}, ["has 1 of 2 GPUs with 24 GB"]),
        (GPU_NODE, {"gpu": 0.5, "vram": "24GB"}, []),
        (GPU_NODE, {"vram": "40GB"}, ["has 0 of 1 GPUs with 40 GB (largest: 24 GB)"]),
        (GPU_NODE, {"cuda": "12.2"}, []),
        (GPU_NODE, {"cuda": "12.4"}, ["has CUDA 12.2, needs 12.4"]),
        (CPU_NODE, {"cuda": "11"}, ["has no CUDA, needs 11.0"]),
        (CPU_NODE, {"network": "1Gbps"}, ["no measured network"]),
        (replace(CPU_NODE, network=NetworkStats(0.001, 9e8)), {"network": "1Gbps"}, ["900 of 1000 Mbit/s"]),
        (replace(CPU_NODE, network=NetworkStats(0.001, 2e9)), {"network": "1Gbps"}, []),
        (with_sample(battery=70.0, charging=False), {"battery": 80}, ["70 % of 80 %"]),
        (with_sample(battery=70.0, charging=True), {"battery": 80}, []),
        (CPU_NODE, {"battery": 80}, []),
        (CPU_NODE, {"pool": "gpu"}, ["not in pool 'gpu'"]),
        (GPU_NODE, {"pool": "gpu"}, []),
        (CPU_NODE, {"packages": ["torch>=2.4"]}, []),
        (CPU_NODE, {"packages": ["Torch>=2.6", "xgboost"]}, ["has torch 2.5.1, needs >=2.6", "has no xgboost"]),
        (replace(CPU_NODE, info=replace(CPU_NODE.info, packages=None)), {"packages": "torch"}, ["does not report"]),
    ],
)
def test_unmet_requirements(node, spec, expected):
    reasons = unmet_requirements(parse_requirement(spec), node)
    assert len(reasons) == len(expected)
    for reason, fragment in zip(reasons, expected, strict=True):
        assert fragment.lower() in reason.lower()


percent = st.floats(0, 100)
nodes = st.builds(
    Node,
    info=st.builds(
        NodeInfo,
        name=st.just("n"),
        cores=st.floats(0.1, 256),
        ram=st.integers(0, 2**45),
        core_speed=st.floats(0, 100),
        gpus=st.lists(st.builds(GpuInfo, name=st.just("g"), vram=st.integers(1, 2**37)), max_size=4).map(tuple),
    ),
    sample=st.none()
    | st.builds(
        Sample,
        time=st.just(0.0),
        cpu=percent,
        cpu_mesh=percent,
        ram_free=st.integers(0, 2**45),
        gpus=st.lists(st.builds(GpuSample, vram_free=st.integers(0, 2**37), load=percent), max_size=4).map(tuple),
        battery=st.none() | percent,
        charging=st.none() | st.booleans(),
    ),
    network=st.builds(NetworkStats, st.floats(0, 10), st.floats(0, 1e11)),
    reliability=st.builds(Reliability, st.floats(0, 1e6), st.floats(0, 1e6)),
)


@given(st.lists(nodes, min_size=1, max_size=6))
def test_scores_are_between_0_and_1(mesh):
    maximum = scoring.max_capacity(mesh)
    for node in mesh:
        score = scoring.score(node, maximum, scoring.ScoreWeights())
        for component in scoring.NodeScore.__dataclass_fields__:
            assert 0 <= getattr(score, component) <= 1 + 1e-9, component
        assert score.order <= score.total + 1e-9


def test_default_weights():
    best = replace(GPU_NODE, network=NetworkStats(1e-9, 1e15), reliability=Reliability(1e9, 0))
    score = scoring.score(best, scoring.max_capacity([best]), scoring.ScoreWeights())
    assert score.total == pytest.approx(0.35 + 0.15 + 0.15 + 0.10, abs=0.01)  # The sample has no free memory.
    free = replace(best, sample=replace(best.sample, ram_free=32 * GB))
    assert scoring.score(free, scoring.max_capacity([free]), scoring.ScoreWeights()).total == pytest.approx(
        1.0, abs=0.001
    )


@given(nodes, st.floats(0.5, 50))
def test_owner_load_never_improves_rank(node, extra_load):
    base = node.sample or Sample(time=0)
    idle = replace(node, sample=replace(base, cpu=10.0, cpu_mesh=0.0))
    busy = replace(node, sample=replace(base, cpu=10.0 + extra_load, cpu_mesh=0.0))
    maximum = scoring.max_capacity([idle])
    weights = scoring.ScoreWeights()
    assert scoring.score(busy, maximum, weights).order <= scoring.score(idle, maximum, weights).order + 1e-9


def test_failures_lower_reliability():
    new = scoring.reliability_score(Reliability())
    assert (
        scoring.reliability_score(Reliability(clean_exits=50))
        > new
        > scoring.reliability_score(Reliability(clean_exits=5, failures=20))
    )


def test_penalty_range():
    weights = scoring.ScoreWeights(max_penalty=3.0)
    assert scoring.penalty(1.0, weights) == 0
    assert scoring.penalty(0.0, weights) == 3.0


@pytest.mark.parametrize(("required", "installed"), [("1" * 5000, "1"), ("1", "1" * 5000)], ids=["job", "node"])
def test_huge_version_is_unmet(required: str, installed: str) -> None:
    assert unmet_packages((f"dask>={required}",), {"dask": installed})

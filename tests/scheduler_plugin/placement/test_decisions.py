"""Pure placement functions: resource accounting, sampling, the speed model and task options."""

from __future__ import annotations

import math
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.exceptions import InvalidRequirementError
from computemesh.models.node import GpuInfo, NodeInfo
from computemesh.models.requirements import Requirement, parse_requirement
from computemesh.models.task_options import DEFAULT_TASK_OPTIONS, TaskOptions, merge_task_options, parse_task_options
from computemesh.scheduler_plugin.diagnostics.explain import explain_unschedulable, format_requirement
from computemesh.scheduler_plugin.placement.policy import sample_candidates
from computemesh.scheduler_plugin.placement.resources import (
    FreeResources,
    compute_free_resources,
    describe_shortage,
    try_reserve,
)
from computemesh.scheduler_plugin.placement.speed_model import SpeedModel, estimate_makespan_without, should_start
from tests.scheduler_plugin.real_mesh import GB, node


def make_node_info(*gpus, cores=8.0, ram=32):
    return NodeInfo("n", cores=cores, ram=ram * GB, gpus=tuple(GpuInfo("g", size * GB) for size in gpus))


# Resources


@pytest.mark.parametrize(
    ("requested", "gpus", "indices"),
    [
        ({"gpu": 1}, (24, 16), [1]),  # Best fit keeps the large GPU free.
        ({"gpu": 1, "vram": "20GB"}, (24, 16), [0]),
        ({"gpu": 2}, (24, 16), [1, 0]),
        ({"gpu": 2, "vram": "20GB"}, (24, 16), None),
        ({"gpu": 3}, (24, 16), None),
        ({"gpu": 0.5}, (24, 16), [1]),
        ({"gpu": 1.5}, (24, 16), [1, 0]),
        ({"vram": "10GB"}, (8, 16), [1]),
        ({"vram": "10GB"}, (8, 8), None),
        ({"cpu": 9}, (), None),
        ({"ram": "33GB"}, (), None),
        ({"cpu": 8, "ram": "32GB"}, (), []),
    ],
)
def test_try_reserve(requested, gpus, indices):
    reservation = try_reserve(parse_requirement(requested), compute_free_resources(make_node_info(*gpus)))
    assert (None if reservation is None else [index for index, _ in reservation.gpus]) == indices


def test_half_gpus_are_packed():
    half = parse_requirement({"gpu": 0.5})
    reservations = []
    for _ in range(4):
        reservation = try_reserve(half, compute_free_resources(make_node_info(24, 24), reservations))
        reservations.append(reservation)
    assert [reservation.gpus[0][0] for reservation in reservations] == [0, 0, 1, 1]
    assert try_reserve(half, compute_free_resources(make_node_info(24, 24), reservations)) is None


requirements = st.builds(
    Requirement,
    cpu=st.sampled_from([0, 0.3, 0.5, 1, 2, 4]),
    ram=st.integers(0, 20 * GB),
    gpu=st.sampled_from([0, 0.1, 0.25, 0.5, 1, 1.5, 2]),
    vram=st.integers(0, 24 * GB),
)


@given(st.lists(requirements, max_size=12), st.lists(st.sampled_from([8, 16, 24]), max_size=4), st.randoms())
def test_reservations_never_overcommit(requested, gpus, random):
    node_info = make_node_info(*gpus)
    reservations = []
    for requirement in requested:
        reservation = try_reserve(requirement, compute_free_resources(node_info, reservations))
        if reservation is not None:
            reservations.append(reservation)
        else:
            assert describe_shortage(requirement, compute_free_resources(node_info, reservations))
        if reservations and random.random() < 0.3:
            reservations.pop(random.randrange(len(reservations)))
        free = compute_free_resources(node_info, reservations)
        assert free.cpu >= -1e-6
        assert free.ram >= 0
        assert all(gpu.share >= -1e-6 and gpu.vram >= 0 for gpu in free.gpus)
    assert compute_free_resources(node_info, []) == compute_free_resources(node_info)


def test_empty_requirement_always_fits():
    assert try_reserve(Requirement(), FreeResources(cpu=0.0, ram=0)) is not None


# Sampling


@given(st.integers(0, 300), st.integers(1, 300), st.integers(2, 40), st.integers())
def test_sample_is_bounded_and_nonempty(free, extra, limit, seed):
    ranking = list(range(free + extra))
    Random(seed).shuffle(ranking)
    pool = set(range(free))
    sample = sample_candidates(pool, ranking, limit, Random(seed))
    assert set(sample) <= pool
    assert len(sample) <= max(limit, 0) or len(pool) <= limit
    assert bool(sample) == bool(pool)
    best = [item for item in ranking[:limit] if item in pool][: limit // 2]
    assert set(best) <= set(sample)


# Speed model


@given(st.integers(0, 10**6))
def test_speeds_learned_without_benchmarks(seed):
    random = Random(seed)
    true_speeds = {"a": 1.0, "b": 2.0, "c": 4.0}
    speeds = SpeedModel()
    for _ in range(300):
        prefix = random.choice(["load", "fit"])
        name = random.choice(list(true_speeds))
        length = {"load": 0.5, "fit": 3.0}[prefix] * random.uniform(0.8, 1.2)
        speeds.observe(prefix, name, length / true_speeds[name])
    assert speeds.speed("b") / speeds.speed("a") == pytest.approx(2.0, rel=0.35)
    assert speeds.speed("c") / speeds.speed("a") == pytest.approx(4.0, rel=0.35)
    ratio = speeds.work["fit"].value / speeds.work["load"].value
    assert ratio == pytest.approx(6.0, rel=0.35)


def test_observations_correct_benchmark():
    speeds = SpeedModel(benchmarks={"a": 1.0, "b": 1.0})
    for _ in range(40):
        speeds.observe("p", "a", 1.0)
        speeds.observe("p", "b", 0.5)
    assert speeds.speed("b") / speeds.speed("a") == pytest.approx(2.0, rel=0.1)
    for _ in range(150):
        speeds.observe("p", "a", 1.0)
        speeds.observe("p", "b", 4.0)
    assert speeds.speed("b") / speeds.speed("a") == pytest.approx(0.25, rel=0.2)


def test_speed_model_limits_outliers():
    speeds = SpeedModel()
    speeds.observe("p", "a", 0.001)
    assert not speeds.work
    for _ in range(50):
        speeds.observe("p", "a", 1.0)
        speeds.observe("p", "broken", 10_000.0)
    assert 1 / 17 < speeds.correction("broken") < 1


def test_prune_removes_departed_nodes():
    speeds = SpeedModel()
    speeds.observe("p", "a", 1.0)
    speeds.observe("p", "b", 1.0)
    speeds.prune({"a": None})
    assert "b" not in speeds.corrections


@pytest.mark.parametrize(
    ("finish", "makespan", "elsewhere", "start"),
    [
        (1.0, 10.0, 5.0, True),  # Much work remains.
        (8.0, 5.0, 2.0, False),  # The other nodes finish everything sooner.
        (8.0, 5.0, 9.0, True),  # No other node finishes this task sooner.
        (8.0, math.inf, math.inf, True),  # There is no other node.
    ],
)
def test_should_start(finish, makespan, elsewhere, start):
    assert should_start(finish, makespan, elsewhere) is start


def test_estimate_makespan_without():
    assert estimate_makespan_without(10.0, 4.0, total_speed=1.0, own_speed=1.0) == math.inf
    assert estimate_makespan_without(10.0, 4.0, total_speed=3.0, own_speed=1.0) == 3.0


# Task options and messages


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"executor": "fiber"}, "executor='fiber'"),
        ({"timeout": 0}, "timeout=0"),
        ({"timeout": "soon"}, "timeout='soon'"),
        ({"retries": -1}, "retries=-1"),
        ({"retries": True}, "retries=True"),
        ({"colour": 1}, "'colour'"),
        (["cpu"], "Expected a dict"),
    ],
)
def test_invalid_option_error_names_value(options, message):
    with pytest.raises(InvalidRequirementError, match=message.replace("[", r"\[")):
        parse_task_options(options)


def test_task_options_round_trip():
    options = parse_task_options(
        {"cpu": 2, "executor": "process", "timeout": "10 min", "retries": 2, "packages": ["torch"]}
    )
    assert parse_task_options(options.to_spec()) == options
    assert not DEFAULT_TASK_OPTIONS
    assert options


def test_merge_keeps_strictest_options():
    first = parse_task_options({"cpu": 2, "ram": "1GB", "timeout": 5})
    second = parse_task_options({"cpu": 1, "gpu": 1, "executor": "process", "timeout": 7})
    merged = merge_task_options(first, second)
    assert merged == TaskOptions(parse_requirement({"cpu": 2, "ram": "1GB", "gpu": 1}), "process", 12.0)
    assert merge_task_options(first, parse_task_options({"cpu": 1})).timeout == 0


@pytest.mark.parametrize(
    ("requested", "nodes", "message"),
    [
        (
            {"gpu": 2, "vram": "24GB"},
            [node("a"), node("b", gpus=(16,))],
            "needs 2 GPUs with 24 GB; the best node has 1 with 16 GB (b)",
        ),
        ({"cpu": 64}, [node("a"), node("b", cores=32.0)], "needs 64 cores; the best node, b, has 32 of 64 cores"),
        ({"pool": "night"}, [node("a")], "the best node, a, is not in pool 'night'"),
        ({"gpu": 1}, [], "needs 1 GPU; no node has reported its resources"),
    ],
)
def test_unschedulable_message(requested, nodes, message):
    assert message in explain_unschedulable(parse_requirement(requested), nodes)


def test_all_requirements_are_described():
    everything = parse_requirement(
        {"cpu": 1.5, "ram": "4GB", "gpu": 0.5, "vram": "8GB", "cuda": "12.1", "network": "1Gbps", "battery": 50,
         "pool": "gpu", "packages": ["torch>=2"]}
    )  # fmt: skip
    assert format_requirement(everything) == (
        "1.5 cores, 4 GB RAM, 0.5 GPU with 8 GB, CUDA 12.1, 1000 Mbit/s, 50 % battery, a node of pool 'gpu', "
        "the packages torch>=2"
    )

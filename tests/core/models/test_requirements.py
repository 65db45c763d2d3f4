"""Tests for parsing, serializing and merging requirements."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.exceptions import InvalidRequirementError
from computemesh.models.requirements import REQUIREMENT_FIELDS, Requirement, merge_requirements, parse_requirement


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({}, Requirement()),
        ({"cpu": 16}, Requirement(cpu=16)),
        ({"cpu": "0.5"}, Requirement(cpu=0.5)),
        ({"ram": "64GB"}, Requirement(ram=64_000_000_000)),
        ({"ram": "24GiB"}, Requirement(ram=24 * 2**30)),
        ({"ram": "1.5 gb"}, Requirement(ram=1_500_000_000)),
        ({"ram": 8_000_000_000}, Requirement(ram=8_000_000_000)),
        ({"gpu": 0.5, "vram": "12GB"}, Requirement(gpu=0.5, vram=12_000_000_000)),
        ({"cuda": "12.2"}, Requirement(cuda=(12, 2))),
        ({"cuda": 12}, Requirement(cuda=(12, 0))),
        ({"network": "10Gbps"}, Requirement(network=10_000_000_000)),
        ({"network": "100 Mbit/s"}, Requirement(network=100_000_000)),
        ({"battery": "60%"}, Requirement(battery=60)),
        ({"battery": 80}, Requirement(battery=80)),
        ({"pool": "gpu"}, Requirement(pool="gpu")),
        ({"packages": "torch>=2.4"}, Requirement(packages=("torch>=2.4",))),
        ({"packages": ["xgboost", "torch>=2.4"]}, Requirement(packages=("torch>=2.4", "xgboost"))),
        ({"gpu": None, "cpu": 1}, Requirement(cpu=1)),
    ],
)
def test_parse(spec, expected):
    assert parse_requirement(spec) == expected


@pytest.mark.parametrize(
    "spec",
    [
        {"cpu": 0}, {"cpu": -1}, {"cpu": "many"}, {"cpu": True}, {"cpu": float("nan")}, {"cpu": float("inf")},
        {"ram": "64 gigs"}, {"ram": "GB"}, {"ram": -5}, {"ram": ""}, {"gpu": "all"}, {"vram": []}, {"cuda": "new"},
        {"cuda": 0}, {"network": "10GB"}, {"network": "fast"}, {"battery": 101}, {"battery": "full"}, {"pool": ""},
        {"pool": "GPU pool"}, {"pool": 3}, {"packages": ["torch>>2"]}, {"packages": []}, {"packages": 7},
        {"packages": [None]}, {"ram": 8}, {"vram": "24"},
    ],
)  # fmt: skip
def test_error_names_field_and_value(spec):
    (name, value), *_ = spec.items()
    with pytest.raises(InvalidRequirementError) as excinfo:
        parse_requirement(spec)
    invalid = value[0] if isinstance(value, list) and value else value
    assert name in str(excinfo.value)
    assert repr(invalid) in str(excinfo.value)


def test_unknown_field_lists_valid_fields():
    with pytest.raises(InvalidRequirementError, match="'memory'.*cpu, ram, gpu"):
        parse_requirement({"memory": "4GB"})


requirements = st.builds(
    Requirement,
    cpu=st.one_of(st.just(0.0), st.floats(0.1, 512)),
    ram=st.just(0) | st.integers(10**6, 2**50),
    gpu=st.one_of(st.just(0.0), st.floats(0.1, 16)),
    vram=st.just(0) | st.integers(10**6, 2**40),
    cuda=st.one_of(st.just((0, 0)), st.tuples(st.integers(1, 20), st.integers(0, 9))),
    network=st.integers(0, 10**12),
    battery=st.one_of(st.just(0.0), st.floats(1, 100)),
    pool=st.sampled_from(["", "gpu"]),
    packages=st.sampled_from([(), ("torch>=2",), ("numpy", "torch>=2")]),
)


@given(requirements)
def test_spec_roundtrip(requirement):
    assert parse_requirement(requirement.to_spec()) == requirement


@given(requirements, requirements)
def test_merge_covers_both_requirements(first, second):
    merged = merge_requirements(first, second)
    assert merged == merge_requirements(second, first)
    for name in REQUIREMENT_FIELDS[:7]:
        assert getattr(merged, name) == max(getattr(first, name), getattr(second, name))
    assert set(first.packages) | set(second.packages) == set(merged.packages)


def test_merge_rejects_different_pools():
    with pytest.raises(InvalidRequirementError, match=r"'cpu'.*'gpu'"):
        merge_requirements(Requirement(pool="cpu"), Requirement(pool="gpu"))

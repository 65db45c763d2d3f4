"""Which layers go to which node."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from computemesh.driver.inference import planner
from computemesh.driver.inference.planner import Candidate, GroupLimits, NoPlanError, select_members
from computemesh.models.batch import JobFile
from computemesh.models.catalog import CatalogEntry, ModelDetails, ModelSource

GB = 10**9
MODEL = ModelDetails(capabilities=("completion",), layers=20, layer_size=GB, output_size=GB, cache_size=1000)
LIMITS = GroupLimits(min_nodes=1, max_nodes=4, max_round_trip=0.02)


def plan(memory, limits=LIMITS, heads="a", **round_trips):
    trips = dict.fromkeys(memory, 0.001) | round_trips
    trips = {name: seconds for name, seconds in trips.items() if seconds is not None}
    candidates = [Candidate(name, int(size * GB), name in heads, trips) for name, size in memory.items()]
    return select_members(MODEL, 4096, candidates, limits)


def get_nodes(members):
    return "".join(member.node for member in members)


def test_prefers_fewest_nodes():
    assert get_nodes(plan({"a": 22, "b": 99})) == "a"
    assert get_nodes(plan({"a": 10, "b": 8, "c": 17})) == "ac"
    assert get_nodes(plan({"a": 22, "b": 99}, replace(LIMITS, min_nodes=2))) == "ab"


def test_head_has_model():
    assert get_nodes(plan({"a": 4, "b": 99})) == "ab"
    with pytest.raises(NoPlanError, match="the model's file"):
        plan({"a": 99}, heads="")


def test_skips_distant_nodes():
    assert get_nodes(plan({"a": 10, "b": 17, "c": 99, "d": 99}, c=0.03, d=None)) == "ab"
    with pytest.raises(NoPlanError, match="from a to b takes 30 ms, but the limit is 20 ms"):
        plan({"a": 10, "b": 99}, b=0.03)
    with pytest.raises(NoPlanError, match="a cannot connect to b"):
        plan({"a": 10, "b": 99}, b=None)


def test_too_large_for_any_group():
    memory = dict.fromkeys("abcdef", 5)
    with pytest.raises(NoPlanError, match=r"at most 4 nodes holds \d+ of its 20 layers"):
        plan(memory)
    assert len(plan(memory | {"a": 10}, replace(LIMITS, max_nodes=6))) > 4


@settings(max_examples=60)
@given(st.dictionaries(st.sampled_from("abcdef"), st.floats(0, 25), min_size=1), st.integers(1, 4))
def test_plan_fits(memory, min_nodes):
    try:
        members = plan(memory, replace(LIMITS, min_nodes=min_nodes), heads="abc")
    except NoPlanError:
        assert min_nodes > 1 or all(memory.get(head, 0) < 22 for head in "abc")
        return
    layers = [member.first_layer + index for member in members for index in range(member.layers)]
    assert layers == list(range(MODEL.layers))
    assert min_nodes <= len(set(get_nodes(members))) == len(members) <= LIMITS.max_nodes
    assert all(member.layers * GB < member.memory <= memory[member.node] * GB for member in members)
    assert all(member.layers for member in members[1:])


def test_unsupported_models():
    file = JobFile("model.gguf", "0" * 64, 1)
    entry = CatalogEntry("big", ModelSource((file,)))
    assert not planner.explain_unsupported(entry, MODEL)
    assert "servers of node owners" in planner.explain_unsupported(CatalogEntry("big"), MODEL)
    assert "adapters" in planner.explain_unsupported(CatalogEntry("big", ModelSource((file,), (file,))), MODEL)
    assert "not generate text" in planner.explain_unsupported(entry, replace(MODEL, capabilities=("embedding",)))
    assert "unknown" in planner.explain_unsupported(entry, replace(MODEL, cache_size=0))

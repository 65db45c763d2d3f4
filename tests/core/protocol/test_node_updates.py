"""Tests for the incremental node updates that the driver sends to the scheduler."""

from dataclasses import fields, replace

from hypothesis import given
from hypothesis import strategies as st

from computemesh.models.node import HarvestState, NetworkStats, Node, NodeInfo, Sample
from computemesh.protocol.codec import decode, encode
from computemesh.protocol.scheduler import (
    DriverToScheduler,
    NodesDelta,
    NodeState,
    apply_nodes_delta,
    defer_metric_updates,
    diff_nodes,
)


@st.composite
def meshes(draw: st.DrawFn) -> dict[str, Node]:
    names = draw(st.sets(st.sampled_from("abcdef")))
    return {name: draw(nodes(name)) for name in names}


def nodes(name: str) -> st.SearchStrategy[Node]:
    return st.builds(
        Node,
        info=st.builds(NodeInfo, name=st.just(name), cores=st.sampled_from([1.0, 8.0])),
        sample=st.none() | st.builds(Sample, time=st.sampled_from([0.0, 1.0]), cpu=st.sampled_from([0.0, 50.0])),
        harvest=st.sampled_from(HarvestState),
        cordoned=st.booleans(),
        network=st.builds(NetworkStats, round_trip=st.sampled_from([0.0, 0.01])),
        worker=st.sampled_from(["", "tls://10.0.0.1:1"]),
    )


@given(meshes(), meshes())
def test_delta_roundtrip(previous, current):
    delta = decode(encode(diff_nodes(previous, current.values())), DriverToScheduler)
    updated = {node.name: node for node in apply_nodes_delta(previous, delta)}
    remaining = {name: node for name, node in previous.items() if name not in delta.removed}
    assert {**remaining, **updated} == current


@given(meshes())
def test_delta_is_empty_without_changes(mesh):
    assert not diff_nodes(mesh, list(mesh.values()))


def test_delta_omits_unchanged_info():
    packages = {f"package-{number}": "1.0" for number in range(300)}
    old = Node(info=NodeInfo("desk", packages=packages), sample=Sample(time=1))
    new = Node(info=NodeInfo("desk", packages=dict(packages)), sample=Sample(time=2))
    payload = encode(diff_nodes({"desk": old}, [new]))
    assert b"package-1" not in payload
    assert len(payload) < 600


def test_state_of_unknown_node_is_ignored():
    assert apply_nodes_delta({}, NodesDelta(states={"desk": NodeState()})) == []


def test_state_has_all_fields_except_info():
    assert {*NodeState.__struct_fields__} == {field.name for field in fields(Node)} - {"info"}


def test_only_metric_updates_are_deferred():
    previous = {name: Node(NodeInfo(name), Sample(1.0, cpu=5.0)) for name in ("unchanged", "paused", "resized")}
    current = [
        replace(
            previous["unchanged"],
            sample=Sample(2.0, cpu=9.0),
            network=NetworkStats(0.1, 1e9),
            harvest_reason="Available",
        ),
        replace(previous["paused"], sample=Sample(2.0), harvest=HarvestState.SUSPENDED),
        replace(previous["resized"], sample=Sample(2.0), info=NodeInfo("resized", cores=8)),
        Node(NodeInfo("new")),
    ]
    assert defer_metric_updates(previous, current) == [previous["unchanged"], *current[1:]]

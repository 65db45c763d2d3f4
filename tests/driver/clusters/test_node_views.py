"""A cluster's view of the nodes."""

from dataclasses import replace

from computemesh.driver.clusters.node_views import NodeOverlay, NodeViews
from computemesh.models.node import HarvestState, Node, NodeInfo, Sample
from computemesh.protocol.scheduler import NodesDelta, NodesSnapshot

DESK = Node(NodeInfo("desk", cores=4, packages={"agent-only": "1"}))


def test_view_has_cluster_values():
    views = NodeViews({"numpy": "2"})
    snapshot = views.update([DESK], {"desk": NodeOverlay("tls://w", 3, preempting=True)}, 0)
    [node] = snapshot.nodes
    assert isinstance(snapshot, NodesSnapshot)
    assert (node.worker, node.slots, node.harvest, node.info.packages) == (
        "tls://w",
        3,
        HarvestState.EVICTING,
        {"numpy": "2"},
    )
    assert views.update([DESK], {}, 1).states["desk"].slots == 0
    assert views.update([DESK], {}, 2) is None
    views.set_packages({"numpy": "2", "scipy": "1"})
    assert "scipy" in views.update([DESK], {}, 3).nodes[0].info.packages


def test_adopted_scheduler_keeps_nodes():
    assert isinstance(NodeViews({}, adopted=True).update([DESK], {}, 0), NodesDelta)


def test_unallocated_metrics_are_deferred():
    nodes, overlays = [Node(NodeInfo(f"n{index}")) for index in range(60)], {"n0": NodeOverlay(slots=1)}
    views = NodeViews({})
    views.update(nodes, overlays, 0)
    nodes = [replace(node, sample=Sample(1.0)) for node in nodes]
    assert views.update(nodes, overlays, 1) is None
    assert views.update(nodes, overlays, 3).states.keys() == {"n0"}
    assert len(views.update(nodes, overlays, 11).states) == 59

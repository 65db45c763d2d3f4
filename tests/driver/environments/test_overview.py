"""Which rollouts apply to a node, and the summary of all libraries."""

from __future__ import annotations

import pytest

from computemesh.driver.clusters.node_views import NodeViews
from computemesh.driver.environments.overview import build_overview, build_request, select_rollouts
from computemesh.models.libraries import EnvironmentSummary, InstalledPackage, LibraryState, Rollout
from computemesh.models.node import Health, Node, NodeInfo
from computemesh.protocol.agent import LibraryReport, SetLibrary

ROLLOUTS = (
    Rollout("alpha", "alpha"),
    Rollout("alpha", "alpha>=2", pool="gpu"),
    Rollout("alpha", "alpha<3", pool="lab"),
    Rollout("alpha", "alpha==1", node="desk"),
    Rollout("beta", "beta", pool="gpu"),
)
DESK = Node(NodeInfo("desk", python="3.12", cuda=(12, 4)))
REQUEST = SetLibrary(requirements=("alpha",), revision=7)


@pytest.mark.parametrize(
    ("node", "pools", "expected"),
    [
        ("rack", (), ("alpha",)),
        ("rack", ("gpu", "lab"), ("alpha<3", "alpha>=2", "beta")),
        ("desk", ("gpu",), ("alpha==1", "beta")),
    ],
)
def test_most_specific_rollout_wins(node, pools, expected):
    assert build_request(select_rollouts(ROLLOUTS, node, pools)).requirements == expected


@pytest.mark.parametrize(
    ("health", "report", "expected"),
    [
        (Health.ALIVE, LibraryReport(request=REQUEST), "ready"),
        (Health.DEAD, LibraryReport(request=REQUEST), "ready"),
        (Health.ALIVE, LibraryReport(request=REQUEST, state=LibraryState.WAITING), "waiting"),
        (Health.ALIVE, LibraryReport(request=REQUEST, state=LibraryState.FAILED), "failed"),
        (
            Health.ALIVE,
            LibraryReport(request=SetLibrary(requirements=("alpha",)), state=LibraryState.FAILED),
            "installing",
        ),
        (Health.DEAD, LibraryReport(request=REQUEST, state=LibraryState.INSTALLING), "offline"),
        (Health.ALIVE, None, "waiting"),
    ],
)
def test_node_state(health, report, expected):
    rollouts, reports = [Rollout("alpha", "alpha", revision=7)], {"desk": report} if report else {}
    overview = build_overview(rollouts, [Node(DESK.info, health=health)], reports, [])
    assert (overview.nodes[0].state, overview.nodes[0].cuda) == (expected, "12.4")
    assert overview.rollouts[0].counts == {expected: 1}


def test_failure_does_not_count_for_earlier_rollouts():
    rollouts = [Rollout("alpha", "alpha"), Rollout("beta", "beta")]
    report = LibraryReport(request=build_request(rollouts), state=LibraryState.FAILED, satisfied=("alpha",))
    overview = build_overview(rollouts, [DESK], {"desk": report}, [])
    assert [item.counts for item in overview.rollouts] == [{"ready": 1}, {"failed": 1}]


def test_conflicts():
    desk = InstalledPackage("alpha", "2.0"), InstalledPackage("beta", "1.0", requires=("alpha>=2",))
    reports = {
        "desk": LibraryReport(python="3.12", packages=desk),
        "rack": LibraryReport(python="3.12", packages=(InstalledPackage("alpha", "1.0"),)),
    }
    environments = [
        EnvironmentSummary("ada-1", "cluster", "3.12", {"alpha": "1.0"}),
        EnvironmentSummary("old", "named", "3.11"),
    ]

    assert build_overview([], [DESK, Node(NodeInfo("rack"))], reports, environments).conflicts == (
        "Nodes have different versions of alpha: 1.0 on rack, 2.0 on desk.",
        "Cluster ada-1 has alpha 1.0, which hides 2.0 on desk.",
        "Cluster ada-1 has alpha 1.0, but the library beta 1.0 requires alpha>=2.",
        "Environment old uses Python 3.11, so it cannot import the libraries of 2 nodes with Python 3.12.",
    )


def test_scheduler_sees_libraries_below_its_environment():
    views = NodeViews({"alpha": "1.0"})
    views.update([DESK], {}, 0)

    views.set_libraries({"desk": {"alpha": "2.0", "beta": "1.0"}})
    assert "'alpha': '1.0', 'beta': '1.0'" in repr(views.update([DESK], {}, 0))
    views.set_libraries({})
    assert "packages={'alpha': '1.0'}" in repr(views.update([DESK], {}, 0))

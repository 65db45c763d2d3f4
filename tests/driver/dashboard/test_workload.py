"""The feed's topics combine several clusters, whose schedulers can be hostile."""

import json
from types import SimpleNamespace

import pytest

from computemesh.driver.dashboard import queries
from computemesh.driver.dashboard.feed import TaskCounts
from computemesh.driver.dashboard.responses import MAX_POLLED_SIZE, MAX_ROWS, TaskLocation, validate
from computemesh.driver.dashboard.topics import is_visible
from computemesh.driver.dashboard.workload import Workload, describe_cluster
from computemesh.driver.state.model import JournalRecord
from computemesh.models.clusters import ClusterInfo
from computemesh.protocol.agent import ProcessInfo
from tests.driver.dashboard.fakes import HANG, FakeCluster, FakeClusters, make_failure, make_task

COUNTS = {"waiting": 0, "running": 1, "done": 0, "failed": 0, "cancelled": 0}
JOB = {"id": "1", "start_time": 1.0, "expires": None, "tasks": COUNTS, "stages": [], "omitted": 0}
GROUP = {"job": "1", "location": "", "source": "", "count": 9, "nodes": ["desk"], "node_count": 1, "seconds": 1.0}
PROCESSES = (ProcessInfo(1, task="same", cpu=10.0, cluster="a"), ProcessInfo(2, task="same", cpu=70.0, cluster="e"))


def make_cluster(name, user, key="same", **responses):
    defaults = {
        "running": {"running": {"desk": 1}, "waiting": 3},
        "running_tasks": {"tasks": [make_task(key)], "omitted": 0},
        "failures": {"failures": [make_failure(key)]},
        "failure_groups": {"groups": [{**GROUP, "attempts": [make_failure(key, message=key)]}], "omitted": 2},
        "stages": {"jobs": [JOB], "omitted": 0},
        "titles": {"1": f"cell of {user}"},
    }
    return FakeCluster(name, user, **defaults | responses)


def make_workload(*clusters):
    return Workload(FakeClusters(*clusters), SimpleNamespace(watch=lambda node: PROCESSES))


async def test_clusters_are_combined():
    workload = make_workload(make_cluster("a", "ada"), make_cluster("e", "eve"))
    assert await workload.count_tasks() == TaskCounts({"desk": 2}, 6)
    tasks = (await workload.list_running(None))["tasks"]
    assert [(task["cluster"], task["user"], task["cpu"]) for task in tasks] == [("a", "ada", 10), ("e", "eve", 70)]
    jobs = (await workload.list_jobs(None))["jobs"]
    assert [(job["cluster"], job["title"]) for job in jobs] == [("a", "cell of ada"), ("e", "cell of eve")]
    failures = await workload.list_failure_groups(None)
    assert [(group["title"], group["count"]) for group in failures["groups"]] == [
        ("cell of ada", 9),
        ("cell of eve", 9),
    ]
    assert failures["omitted"] == 4


async def test_counts_without_clusters_or_responses():
    assert await make_workload().count_tasks() == TaskCounts({}, 0)
    assert await make_workload(FakeCluster("a", "ada")).count_tasks() == TaskCounts()


async def test_user_sees_only_own_work():
    workload = make_workload(make_cluster("a", "ada", "secret"), make_cluster("e", "eve"))
    for user, visible in ((None, True), ("eve", False)):
        for topic in (workload.list_jobs, workload.list_running, workload.list_failures, workload.list_failure_groups):
            text = json.dumps(await topic(user))
            assert "eve" in text
            assert ("ada" in text or "secret" in text) == visible


async def test_rows_cannot_be_forged():
    tasks = [make_task("x", user="ada", cluster="a", cpu=1), make_task("y", node="rack")]
    hostile = make_cluster(
        "e",
        "eve",
        running_tasks={"tasks": tasks, "omitted": 0},
        running={"running": {"desk": 999, "rack": 999}, "waiting": 0},
    )
    workload = make_workload(hostile)
    (task,) = (await workload.list_running(None))["tasks"]
    assert (task["user"], task["cluster"], task["cpu"]) == ("eve", "e", None)
    assert await workload.count_tasks() == TaskCounts({"desk": 2}, 0)


@pytest.mark.parametrize(
    "response",
    [
        {},
        {"failures": [None]},
        {"failures": [make_failure("x", time=1e300)]},
        {"failures": [make_failure("x", seconds=float("nan"))]},
        {"failures": [make_failure("x", cause={"a": 1})]},
        {"failures": [make_failure("\ud800")]},
        {"failures": [make_failure("x" * MAX_POLLED_SIZE)]},
        "An error",
    ],
)
async def test_invalid_response_drops_one_cluster(response):
    workload = make_workload(make_cluster("e", "eve", failures=response), make_cluster("a", "ada"))
    assert [failure["user"] for failure in await workload.list_failures(None)] == ["ada"]


async def test_empty_failure_group_drops_one_cluster():
    hostile = make_cluster("e", "eve", failure_groups={"groups": [{**GROUP, "attempts": []}], "omitted": 0})
    topic = await make_workload(hostile, make_cluster("a", "ada")).list_failure_groups(None)
    assert [group["user"] for group in topic["groups"]] == ["ada"]


async def test_hung_scheduler_gets_one_request(monkeypatch):
    monkeypatch.setattr(queries, "MIN_REFRESH_INTERVAL", 0.0)
    monkeypatch.setattr(queries, "GRACE_PERIOD", 0.01)
    hung, healthy = make_cluster("e", "eve", failures=HANG), make_cluster("a", "ada")
    workload = make_workload(hung, healthy)
    for _ in range(3):
        assert [failure["user"] for failure in await workload.list_failures(None)] == ["ada"]
    assert (len(hung.requests), len(healthy.requests)) == (1, 3)


async def test_cluster_cannot_displace_others():
    flood = {"tasks": [make_task(str(number), seconds=1e9) for number in range(MAX_ROWS)], "omitted": 5}
    topic = await make_workload(make_cluster("e", "eve", running_tasks=flood), make_cluster("a", "ada")).list_running(
        None
    )
    assert (len(topic["tasks"]), topic["tasks"][-1]["user"], topic["omitted"]) == (MAX_ROWS, "ada", 6)


def test_control_characters_removed():
    task = validate({"key": "\x1b[2J\x9bé\r\n\\u001b\\r", "node": ""}, TaskLocation)
    assert task.key == "[2Jé\n\\u001b\\r"


def test_other_clusters_show_only_counts():
    info = ClusterInfo("a", "ada", "secret", error="secret", failed_nodes={"desk": "secret"}, slots=2, demand=5)
    row = describe_cluster(info, "eve")
    assert "secret" not in json.dumps(row)
    assert (row["slots"], row["demand"], row["failed_node_count"], row["accessible"]) == (2, 5, 1, False)
    assert json.dumps(describe_cluster(info, "ada")).count("secret") == 3
    assert describe_cluster(info, None) == describe_cluster(info, "ada")


@pytest.mark.parametrize(
    ("kind", "data", "viewers"),
    [
        ("node-cordoned", {}, ["ada", "eve", None]),
        ("task-killed", {"cluster": "old", "user": "ada"}, ["ada", None]),
        ("memory-exceeded", {}, [None]),
        ("node-enrolled", {}, []),
    ],
)
def test_event_visibility(kind, data, viewers):
    event = JournalRecord(1, 0.0, kind, "text", "desk", data)
    assert [user for user in ("ada", "eve", None) if is_visible(event, user, ())] == viewers

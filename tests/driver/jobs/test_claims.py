"""Which task a free slot gets."""

import random
from collections import Counter

import pytest

from computemesh.driver.allocation.ledger import GPU_UNITS
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.jobs import placement, queries
from computemesh.driver.jobs.claims import ClaimLimits, ClaimRound
from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import ExecutorKind, JobSpec
from computemesh.models.node import BatchSupport, GpuInfo, Node, NodeInfo, TaskAllowlist
from computemesh.models.requirements import Requirement
from computemesh.protocol.batch import Outcome, TaskFinished
from tests.driver.jobs.helpers import make_report, open_queue, submit


@pytest.fixture
def queue(location):
    queue = open_queue(location)
    yield queue
    queue.store.close()


def make_info(name, speed=1.0, max_tasks=None, **fields):
    return NodeInfo(name, core_speed=speed, batch=BatchSupport(("shell",), max_tasks), ram=10**10, **fields)


def claim(queue, nodes, slots=1, memory=0, max_slots=None, eligible=None, now=0.0, gpus=0, usage=None):
    names, users = [info.name for info in nodes], {job.user for job in queue.state.jobs.values()}
    limits = ClaimLimits(
        nodes={info.name: info for info in nodes},
        offers={name: dict.fromkeys(users, slots) for name in names},
        grants={user: dict.fromkeys(names, (slots, memory, gpus * GPU_UNITS)) for user in users},
        max_slots=max_slots or {},
        eligible=dict.fromkeys(queue.state.jobs, frozenset(names)) | (eligible or {}),
        usage=usage or {},
    )
    with queue.transaction() as transaction:
        return list(ClaimRound(transaction, limits, now).run())


def test_oldest_eligible_job_first(queue):
    elsewhere, older, newer = (submit(queue, "ada", [1, 1]) for _ in range(3))
    claims = claim(queue, [make_info("desk")], slots=3, eligible={elsewhere: frozenset()})
    assert [(task.job, task.index) for _, task in claims] == [(older, 0), (older, 1), (newer, 0)]
    assert not claim(queue, [make_info("desk")], slots=3)


def test_large_task_is_not_overtaken(queue):
    submit(queue, "ada", [1])
    ((_, running),) = claim(queue, [make_info("desk")], slots=2)
    large, _ = submit(queue, "ada", [1], requirement=Requirement(cpu=2)), submit(queue, "ada", [1])
    assert not claim(queue, [make_info("desk")], slots=2)
    with queue.transaction() as transaction:
        transaction.finish("desk", make_report(running.lease), "olga")
    assert [task.job for _, task in claim(queue, [make_info("desk")], slots=2)] == [large]


def test_memory_and_quota_limit_claims(queue):
    submit(queue, "ada", [1] * 9, requirement=Requirement(ram=10**9))
    assert len(claim(queue, [make_info("desk")], slots=4, memory=2 * 10**9)) == 2
    assert len(claim(queue, [make_info("desk"), make_info("rack")], 4, 10**10, max_slots={"ada": 5})) == 3


@pytest.mark.parametrize("requirement", [Requirement(gpu=1), Requirement(ram=6 * 10**9)])
def test_claim_waits_for_resources_of_other_user(queue, requirement):
    nodes = [make_info("desk", gpus=(GpuInfo("A100", 10**10),))]
    submit(queue, "ada", [1], requirement=requirement)
    ((_, running),) = claim(queue, nodes, memory=10**10, gpus=1)
    job = submit(queue, "bob", [1], requirement=requirement)
    assert not claim(queue, nodes, memory=10**10, gpus=1)
    with queue.transaction() as transaction:
        transaction.finish("desk", make_report(running.lease), "olga")
    assert [task.job for _, task in claim(queue, nodes, memory=10**10, gpus=1)] == [job]


def test_task_cap_is_shared_by_users(queue):
    submit(queue, "ada", [1] * 9), submit(queue, "bob", [1] * 9)
    claims = claim(queue, [make_info("desk", max_tasks=2)], slots=4)
    assert Counter(task.user for _, task in claims) == {"ada": 1, "bob": 1}


def test_cap_of_one_goes_to_least_usage(queue):
    submit(queue, "ada", [1] * 9), submit(queue, "bob", [1] * 9)
    ((_, task),) = claim(queue, [make_info("desk", max_tasks=1)], slots=4, usage={"ada": 60.0})
    assert task.user == "bob"


def test_heavy_tasks_go_to_fast_nodes(queue):
    submit(queue, "ada", [1, 2, 40, 1, 1])
    claims = claim(queue, [make_info("slow", 1), make_info("fast", 8)])
    assert [(node, task.index) for node, task in claims] == [("fast", 2), ("slow", 0)]


def test_slow_node_leaves_last_task_to_fast_one(queue):
    submit(queue, "ada", [40, 30])
    assert [node for node, _ in claim(queue, [make_info("slow", 1), make_info("fast", 8)])] == ["fast"]


def test_equal_costs_use_every_node(queue):
    submit(queue, "ada", [5, 5])
    assert len(claim(queue, [make_info("slow", 1), make_info("fast", 8)])) == 2


@pytest.mark.parametrize("seed", range(3))
def test_makespan_near_lower_bound(queue, seed, monkeypatch):
    speeds, rng = {"a": 1, "b": 2, "c": 4, "d": 8}, random.Random(seed)
    costs, now, running = [rng.lognormvariate(0, 1) for _ in range(40)], 0.0, {}
    monkeypatch.setattr("computemesh.driver.jobs.queue.time.time", lambda: now)
    submit(queue, "ada", costs)
    while queue.state.jobs:
        for node, task in claim(queue, [make_info(*item) for item in speeds.items()], now=now):
            seconds = costs[task.index] / speeds[node]
            running[node] = (now + seconds, make_report(task.lease, seconds=seconds))
        now, report = running.pop(node := min(running, key=lambda name: running[name][0]))
        with queue.transaction() as transaction:
            transaction.finish(node, report, "olga", speeds[node])
    assert now <= 1.1 * max(sum(costs) / 15, max(costs) / 8)


def test_record_limit(location):
    queue = open_queue(location, size_limit=5000)
    with pytest.raises(RequestRejectedError, match="mesh jobs remove"):
        submit(queue, "ada", [1] * 100)
    job = submit(queue, "ada", [1], retries=0)
    with queue.transaction() as transaction:
        lease = transaction.claim(job, "desk").lease
        transaction.append_log("desk", lease, "x" * 6000)
        transaction.finish("desk", make_report(lease, result=b"1" * 6000), "olga")
    with queue.store.read() as connection:
        (task,), (entry,) = (
            queries.list_tasks(connection, job, 0, 9, None),
            queries.list_logs(connection, job, 0, 9, None),
        )
    assert (task.state, task.result_json) == ("failed", "")
    assert "result was discarded" in task.error
    assert "size limit" in entry.text
    with queue.transaction() as transaction:
        transaction.remove(job)
    assert queue.state.sizes["ada"] == 0
    queue.store.close()


def test_demand_omits_jobs_that_must_wait():
    spec, slots = JobSpec(ExecutorKind.SHELL, "true"), {"desk": 2, "rack": 2}
    jobs = [(spec, 5, frozenset({"desk"})), (spec, 1, frozenset({"desk"})), (spec, 1, frozenset(slots))]
    assert [(item.tasks, item.nodes) for item in placement.build_demand(jobs, slots)] == [
        (5, ("desk",)),
        (1, ("desk", "rack")),
    ]


def test_unsatisfiable_reasons():
    nodes = [Node(make_info("desk")), Node(make_info("rack"), task_allowlist=TaskAllowlist(users=("bob",)))]
    spec = JobSpec(ExecutorKind.SHELL, "true", requirement=Requirement(pool="night", network=10**6))
    assert not placement.explain_unsatisfiable(spec, "ada", nodes, rule_pools={"night"}, catalog=Catalog())
    assert not placement.explain_unsatisfiable(spec, "ada", [], rule_pools=(), catalog=Catalog())
    misspelled = JobSpec(ExecutorKind.SHELL, "true", requirement=Requirement(nodes=("desk", "rakc")))
    assert "No node is named 'rakc'" in placement.explain_unsatisfiable(
        misspelled, "ada", nodes, rule_pools=(), catalog=Catalog()
    )
    message = placement.explain_unsatisfiable(
        spec, "ada", [*nodes, Node(NodeInfo("old"))], rule_pools=(), catalog=Catalog()
    )
    assert "desk is not in pool 'night', rack only accepts tasks from user bob, old does not support shell" in message


def test_errors_are_shortened_without_room(location):
    queue = open_queue(location, size_limit=6000)
    job = submit(queue, "ada", [1, 1], retries=0)
    with queue.transaction() as transaction:
        while task := transaction.claim(job, "desk"):
            error = b"failed\n" + b"x" * 3000
            transaction.finish("desk", TaskFinished(lease=task.lease, outcome=Outcome.FAILED, error=error), "olga")
        tasks = queries.list_tasks(transaction.connection, job, 0, 2, None)
    queue.store.close()
    assert [len(task.error) for task in tasks] == [3007, 301]

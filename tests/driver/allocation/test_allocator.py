"""Fairness, placement and stability of the allocator in specific situations."""

import math
from collections import Counter
from dataclasses import replace

import pytest

from computemesh.driver.allocation.allocator import ClusterClaim, NodeOffer, allocate
from computemesh.driver.allocation.quotas import Quota, Quotas
from computemesh.models.clusters import ClusterOptions, Demand

GB = 10**9
MANY = Demand(10_000)


def node(name, slots=4, memory=16 * GB, gpus=0, score=0.5, **fields):
    return NodeOffer(name, slots, memory, gpus, score, **fields)


def mesh(count, **fields):
    return [node(f"n{number}", **fields) for number in range(count)]


def claim(name, *demand, held=None, busy=None, warm=0, excluded=(), **options):
    """A cluster named ``ann`` or ``ann-2`` belongs to the user ``ann``."""
    user = name.partition("-")[0]
    return ClusterClaim(
        name, user, ClusterOptions(**options), demand, warm, held or {}, busy or {}, frozenset(excluded)
    )


def run(nodes, *claims, usage=None, previous=None, **quotas):
    return allocate(nodes, claims, Quotas(users=quotas), usage or {}, previous)


def totals(assignment):
    return {cluster: sum(slots.values()) for cluster, slots in assignment.slots.items()}


def count_tasks(assignment, cluster, size):
    return sum(assignment.tasks[cluster].get(size, {}).values())


def test_lone_user_gets_every_slot():
    result = run(mesh(5), claim("ann", MANY))
    assert totals(result) == {"ann": 20}
    assert result.waiting == {}


def test_shares_follow_weights():
    result = run(mesh(6), claim("ann", MANY), claim("bob", MANY), claim("cy", MANY), ann=Quota(3), bob=Quota(2))
    assert totals(result) == {"ann": 12, "bob": 8, "cy": 4}
    assert [len(slots) for slots in result.slots.values()] == [3, 2, 1]


def test_unused_share_goes_to_others():
    assert totals(run(mesh(3), claim("ann", MANY), claim("bob", Demand(2)))) == {"ann": 10, "bob": 2}


def test_more_clusters_gain_nothing():
    result = run(mesh(3), claim("ann", MANY), *(claim(f"bob-{number}", MANY) for number in range(3)))
    assert totals(result) == {"ann": 6, "bob-0": 2, "bob-1": 2, "bob-2": 2}


@pytest.mark.parametrize(
    "demand",
    [
        (Demand(10**30),),
        (Demand(99, slots=4), MANY),
        (Demand(6, memory=1), MANY),
        (Demand(4, gpus=1e-9), Demand(6, memory=1), MANY),
        tuple(Demand(99, nodes=(f"n{number}",)) for number in range(4)),
    ],
)
def test_inflated_demand_gains_nothing(demand):
    assert totals(run(mesh(4, gpus=1), claim("ann", MANY), claim("bob", *demand)))["ann"] >= 8


def test_dominant_resource_is_equalized():
    ann, bob = Demand(99, slots=1, memory=4 * GB), Demand(99, slots=2, memory=GB)
    result = run([node("n", slots=16, memory=32 * GB)], claim("ann", ann), claim("bob", bob))
    assert count_tasks(result, "ann", (1, 4 * GB, 0)) == 6
    assert count_tasks(result, "bob", (2, GB, 0)) == 5


def test_gpus_are_shared_and_not_left_idle():
    gpu = Demand(99, gpus=1)
    result = run([node("g", gpus=4)], claim("ann", gpu), claim("bob", gpu))
    assert totals(result) == {"ann": 2, "bob": 2}
    cpu_users = [claim(f"user{number}", MANY) for number in range(6)]
    result = run([node("g", gpus=4), *mesh(6)], claim("ann", gpu), claim("bob", gpu), *cpu_users)
    assert result.slots["ann"] == result.slots["bob"] == {"g": 2}


def test_gpu_task_runs_beside_own_queue():
    ann, bob = claim("ann", MANY, Demand(1, gpus=1), held={"n": 4}), claim("bob", MANY, held={"g": 4})
    result = run([node("g", gpus=1), node("n")], ann, bob)
    assert result.slots == {"ann": {"g": 1, "n": 3}, "bob": {"g": 3, "n": 1}}


def test_gpu_stays_with_its_holder():
    nodes, gpu = [node("g", gpus=1)], Demand(1, gpus=1)
    first = run(nodes, claim("ann", MANY), claim("bob", gpu))
    ann, bob = claim("ann", MANY, gpu, held=first.slots["ann"]), claim("bob", gpu, held=first.slots["bob"])
    assert run(nodes, ann, bob, previous=first).tasks == first.tasks


@pytest.mark.parametrize(("cap", "expected"), [(1, {"ann": 0, "bob": 4}), (0, {"ann": 2, "bob": 2})])
def test_priority_is_capped(cap, expected):
    ann, bob = claim("ann", MANY, held={"n0": 4}), claim("bob", MANY, priority=5)
    assert totals(run(mesh(1), ann, bob, bob=Quota(max_priority=cap))) == expected


@pytest.mark.parametrize(
    ("quota", "tasks", "reason"),
    [
        (Quota(max_slots=3), 3, "3 slots"),
        (Quota(max_memory=2 * GB), 2, "GB of memory"),
        (Quota(max_gpus=2), 4, "2 GPUs"),
    ],
)
def test_quota_is_hard_limit(quota, tasks, reason):
    result = run(mesh(2, gpus=2), claim("ann", Demand(99, memory=GB, gpus=0.5), held={"n0": 4, "n1": 4}), ann=quota)
    assert count_tasks(result, "ann", (1, GB, 500_000)) == tasks
    assert "Your quota is" in result.waiting["ann"]
    assert reason in result.waiting["ann"]


def test_clusters_divide_quota_across_nodes():
    first, second = claim("ann-1", MANY, held={"n0": 4}), claim("ann-2", MANY, excluded=["n0"])
    assert run(mesh(2), first, second, ann=Quota(max_slots=4)).slots == {"ann-1": {"n0": 2}, "ann-2": {"n1": 2}}


def test_small_demand_uses_best_node():
    assert run([node("slow", score=0.1), node("fast", score=0.9)], claim("ann", Demand(3))).slots == {
        "ann": {"fast": 4}
    }


def test_better_node_does_not_move_grant():
    result = run([node("slow", score=0.1), node("fast", score=0.9)], claim("ann", Demand(3), held={"slow": 4}))
    assert result.slots == {"ann": {"slow": 4}}


@pytest.mark.parametrize("demand", [MANY, Demand(8), Demand(5)])
@pytest.mark.parametrize("idle", ["n0", "n1"])
def test_idle_slot_moves_first(demand, idle):
    ann = claim("ann", demand, held={"n0": 4, "n1": 4}, busy={"n0": 4, "n1": 4, idle: 1})
    assert run(mesh(2), ann, claim("bob", Demand(1))).slots["bob"] == {idle: 1}


@pytest.mark.parametrize("warm", ["n0", "n1", "n2"])
def test_newcomer_gets_slot_on_warm_worker(warm):
    ann, bob = claim("ann", MANY, held={"n0": 4, "n1": 4}), claim("bob", MANY, held={"n2": 4})
    assert run(mesh(3), ann, bob, claim("cy", Demand(1), held={warm: 0})).slots["cy"] == {warm: 1}


def test_new_node_moves_no_slot():
    result = run(mesh(2), claim("ann", MANY, held={"n0": 2}), claim("bob", MANY, held={"n0": 2}))
    assert result.slots["ann"] == result.slots["bob"] == {"n0": 2, "n1": 2}


def test_wide_task_gets_slots_on_one_node():
    result = run(mesh(2), claim("ann", MANY, held={"n0": 4, "n1": 4}), claim("bob", Demand(1, slots=3)))
    assert list(result.slots["bob"].values()) == [3]


@pytest.mark.parametrize("bob", [claim("bob", Demand(4, nodes=("n0",))), claim("bob", Demand(4), excluded=["n1"])])
def test_flexible_demand_makes_room(bob):
    result = run(mesh(2), claim("ann", Demand(4), held={"n0": 4}), bob)
    assert result.slots == {"ann": {"n0": 0, "n1": 4}, "bob": {"n0": 4}}


def test_slots_are_exchanged_for_constrained_demand():
    bob = claim("bob", MANY, Demand(2, nodes=("n0",)), held={"n1": 4})
    result = run(mesh(2), claim("ann", MANY, held={"n0": 4}), bob)
    assert result.slots["ann"] == result.slots["bob"] == {"n0": 2, "n1": 2}


def test_restrictions_of_owners():
    nodes = [node("private", users=frozenset({"bob"})), node("restricted", restricted=True), node("open")]
    assert run(nodes, claim("ann", MANY, held={"private": 4}, warm=3)).slots == {"ann": {"open": 4}}
    listed = Demand(99, nodes=("private", "restricted"))
    assert run(nodes, claim("ann", listed)).slots == {"ann": {"restricted": 4}}


def test_cluster_pools():
    assert run([node("a", pools=frozenset({"lab"})), node("b")], claim("ann", MANY, pools=("lab",))).slots == {
        "ann": {"a": 4}
    }


def test_maximum_keeps_busy_worker():
    result = run(mesh(3), claim("ann", MANY, held={"n0": 4, "n1": 4}, busy={"n1": 2}, maximum=1))
    assert result.slots == {"ann": {"n1": 4}}
    assert "maximum is 1 worker" in result.waiting["ann"]


@pytest.mark.parametrize("state", [{"running": {"n1"}}, {"running": {"n0", "n1"}, "data_nodes": {"n1"}}])
def test_maximum_keeps_worker_with_results(state):
    cluster = replace(claim("ann", held={"n0": 4, "n1": 4}, minimum=1, maximum=1), **state)
    assert list(run(mesh(2), cluster).slots["ann"]) == ["n1"]


@pytest.mark.parametrize(("usage", "winner"), [(0.5, "bob-1"), (10.0, "bob-2")])
@pytest.mark.parametrize("excluded", [(), ("n1",)])
def test_own_clusters_take_turns(usage, winner, excluded):
    ann, first = (
        claim("ann", MANY, held={"n0": 1}, busy={"n0": 1}),
        claim("bob-1", MANY, held={"n1": 1}, busy={"n1": 1}),
    )
    result = run(mesh(2, slots=1), ann, replace(first, usage=usage), claim("bob-2", Demand(1), excluded=excluded))
    assert totals(result) == {"ann": 1, "bob-1": 0, "bob-2": 0, winner: 1}


def test_odd_slot_stays_with_own_cluster():
    first = replace(claim("bob-1", MANY, held={"n0": 2}, busy={"n0": 2}), usage=100.0)
    second = claim("bob-2", MANY, held={"n0": 1}, busy={"n0": 1})
    assert totals(run(mesh(1, slots=3), first, second)) == {"bob-1": 2, "bob-2": 1}


def test_idle_cluster_keeps_warm_workers():
    result = run(mesh(4), claim("ann", held={"n1": 4, "n2": 4, "n3": 4}, warm=2), claim("bob", minimum=2))
    assert result.slots == {"ann": {"n1": 4, "n2": 4, "n3": 4}, "bob": {"n0": 4, "n1": 0}}
    assert result.needed == {"ann": {"n1", "n2"}, "bob": {"n0", "n1"}}


def test_memory_limits_workers():
    claims = [claim(f"user{number}", MANY, warm=1) for number in range(5)]
    result = run([node("n", slots=8, memory=GB // 2)], *claims)
    assert sorted(slots["n"] for slots in result.slots.values() if slots) == [4, 4]


@pytest.mark.parametrize(("usage", "winner"), [({}, "ann"), ({"ann": 21, "bob": 20}, "ann"), ({"ann": 2}, "bob")])
def test_single_slot_changes_hands_with_hysteresis(usage, winner):
    result = run(mesh(1, slots=1), claim("ann", MANY, held={"n0": 1}, busy={"n0": 1}), claim("bob", MANY), usage=usage)
    assert totals(result)[winner] == 1


@pytest.mark.parametrize(
    ("slots", "memory", "weights"),
    [(1, GB, (1, 1)), (1, GB, (1, 3)), (2, GB, (1, 3)), (3, GB, (1, 1)), (2, GB, (1, 1, 1)), (4, GB // 2, (1, 1, 1))],
)
def test_indivisible_slots_rotate_by_weight(slots, memory, weights):
    quotas = {f"user{number}": Quota(weight) for number, weight in enumerate(weights)}
    claims, usage, received, seconds = [claim(user, MANY) for user in quotas], {}, Counter(), 400
    for _ in range(seconds):
        result = run([node("n", slots, memory)], *claims, usage=usage, **quotas)
        claims = [replace(old, held=result.slots[old.id]) for old in claims]
        usage = {user: usage.get(user, 0) * 0.5 ** (1 / 60) + count for user, count in totals(result).items()}
        received.update(totals(result))
    for user, quota in quotas.items():
        assert received[user] / seconds == pytest.approx(slots * quota.weight / sum(weights), rel=0.1)


def test_waiting_names_users_ahead():
    result = run(mesh(1), claim("ann", MANY), claim("bob", Demand(9)), ann=Quota(3))
    assert result.waiting["bob"] == (
        "The cluster has 1 of the 9 slots that it could use. "
        "It shares the nodes with ann (3 slots, weight 3). Your weight is 1."
    )


def test_waiting_without_suitable_node():
    assert "No node is available" in run([], claim("ann", MANY)).waiting["ann"]
    assert "2 tasks (1 slot, 1 GPU)" in run(mesh(1), claim("ann", Demand(2, gpus=1))).waiting["ann"]


@pytest.mark.parametrize("value", [-5, 0, 10**400, math.nan, math.inf, -math.inf])
def test_hostile_numbers_affect_only_own_cluster(value):
    demand = (Demand(value), Demand(9, slots=value), Demand(9, memory=value), Demand(9, gpus=value))
    demand += tuple(Demand(1, memory=size, nodes=("unknown", "n0")) for size in range(1000))
    bob = claim("bob", *demand, held={"n0": 4, "gone": 1}, busy={"n0": value, "unknown": 1}, minimum=value)
    result = totals(run(mesh(2, gpus=1), claim("ann", MANY), bob, usage={"bob": math.nan}))
    assert result["ann"] >= 4
    assert result["ann"] + result["bob"] == 8

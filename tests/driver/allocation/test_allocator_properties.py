"""Properties of the allocator on generated meshes."""

from collections import Counter
from dataclasses import replace

from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from computemesh.driver.allocation.allocator import ClusterClaim, NodeOffer, allocate
from computemesh.driver.allocation.fair_share import FairShare
from computemesh.driver.allocation.ledger import GPU_UNITS, WORKER_MEMORY, Ledger
from computemesh.driver.allocation.quotas import Quota, Quotas
from computemesh.models.clusters import ClusterOptions, Demand

GB = 10**9
USERS = ("ann", "bob", "cy", "di")
NAMES = ("n0", "n1", "n2", "n3", "n4")

users, names = st.sampled_from(USERS), st.sampled_from(NAMES)
weights = st.sampled_from([1.0, 1.0, 0.5, 2.0, 3.0])
usages = st.dictionaries(users, st.sampled_from([0.0, 1.0, 10.0, 11.0, 100.0, 1000.0]))
grants = st.dictionaries(names, st.integers(0, 8))


def rarely(strategy, default=None):
    return st.tuples(st.integers(0, 3), strategy).map(lambda drawn: drawn[1] if drawn[0] == 3 else default)


def numbered(strategy, field, prefix, max_size):
    return st.lists(strategy, min_size=1, max_size=max_size).map(
        lambda items: [replace(item, **{field: f"{prefix}{number}"}) for number, item in enumerate(items)]
    )


plain_node = st.builds(
    NodeOffer, st.just(""), st.integers(1, 8), st.just(8 * GB), st.just(0), st.sampled_from([0.1, 0.5, 0.9])
)
any_node = st.builds(
    replace,
    plain_node,
    memory=st.sampled_from([8 * GB, 4 * GB, GB // 2]),
    gpus=rarely(st.integers(1, 2), 0),
    users=rarely(st.frozensets(users)),
    restricted=rarely(st.booleans(), False),
    pools=rarely(st.just(frozenset({"lab"})), frozenset()),
)
plain_claim = st.builds(
    ClusterClaim,
    st.just(""),
    users,
    st.just(ClusterOptions()),
    st.sampled_from([0, 1, 3, 7, 1000, 1000]).map(lambda tasks: (Demand(tasks),)),
    st.integers(0, 2),
    grants,
    grants,
    usage=st.sampled_from([0.0, 5.0, 50.0]),
)
any_demand = st.builds(
    Demand,
    st.sampled_from([1, 2, 5, 1000]),
    rarely(st.integers(2, 4), 1),
    rarely(st.sampled_from([GB, 3 * GB]), 0),
    rarely(st.sampled_from([0.5, 1.0]), 0.0),
    rarely(st.lists(names).map(tuple)),
)
any_claim = st.builds(
    replace,
    plain_claim,
    options=st.builds(
        ClusterOptions,
        rarely(st.integers(1, 3), 0),
        rarely(st.integers(0, 3)),
        rarely(st.integers(-1, 2), 0),
        rarely(st.just(("lab",)), ()),
    ),
    demand=st.lists(any_demand, max_size=3).map(tuple),
    excluded=rarely(st.frozensets(names, max_size=2), frozenset()),
)
any_quota = st.builds(
    Quota,
    weights,
    rarely(st.integers(0, 6)),
    rarely(st.sampled_from([0, 4 * GB])),
    rarely(st.integers(0, 1)),
    max_priority=st.integers(0, 1),
)
plain_mesh = (
    numbered(plain_node, "name", "n", 5),
    numbered(plain_claim, "id", "c", 6),
    st.dictionaries(users, st.builds(Quota, weights)).map(lambda quotas: Quotas(users=quotas)),
    usages,
)
any_mesh = (
    numbered(any_node, "name", "n", 5),
    numbered(any_claim, "id", "c", 5),
    st.dictionaries(users, any_quota).map(lambda quotas: Quotas(users=quotas)),
    usages,
)
# Shrinking a whole mesh takes minutes.
examples = settings(max_examples=60, derandomize=True, phases=[Phase.generate])


def apply(claims, assignment):
    return [replace(claim, held=assignment.slots[claim.id]) for claim in claims]


def run_ledger(nodes, claims, quotas, usage):
    ledger = Ledger(nodes, claims, quotas, usage)
    FairShare(ledger).run({})
    return ledger


@examples
@given(*any_mesh)
def test_assignment_respects_limits(nodes, claims, quotas, usage):
    assignment = allocate(nodes, claims, quotas, usage)
    by_node, by_user = Counter(), Counter()
    for claim in claims:
        slots, maximum = assignment.slots[claim.id], claim.options.maximum
        allowed = {
            node.name
            for node in nodes
            if (node.users is None or claim.user in node.users)
            and node.name not in claim.excluded
            and (not claim.options.pools or node.pools)
        }
        listed = {name for demand in claim.demand for name in demand.nodes or ()}
        assert assignment.needed[claim.id] <= slots.keys() <= allowed
        assert all(
            node.name in listed for node in nodes if node.restricted and node.name in assignment.needed[claim.id]
        )
        assert allowed & claim.held.keys() <= slots.keys() if maximum is None else len(slots) <= maximum
        assert min(slots.values(), default=0) >= 0
        by_node.update(slots)
        by_user[claim.user] += sum(slots.values())
    for node in nodes:
        assert by_node[node.name] <= node.slots
        assert sum(node.name in needed for needed in assignment.needed.values()) <= node.memory // WORKER_MEMORY
    for user, slots in by_user.items():
        assert quotas.get(user).max_slots is None or slots <= quotas.get(user).max_slots


@examples
@given(*any_mesh)
def test_memory_and_gpus_are_not_overcommitted(nodes, claims, quotas, usage):
    ledger = run_ledger(nodes, claims, quotas, usage)
    memory, gpus = Counter(), Counter()
    for node, node_grants in zip(ledger.index.offers, ledger.grants, strict=True):
        for group, tasks in node_grants.items():
            assert tasks > 0
            assert group.pending >= 0
            for holder in (node.name, group.cluster.user.name):
                memory[holder] += tasks * group.size[1]
                gpus[holder] += tasks * group.size[2] / GPU_UNITS
        assert memory[node.name] <= node.memory
        assert gpus[node.name] <= node.gpus
    for user in USERS:
        quota = quotas.get(user)
        assert quota.max_memory is None or memory[user] <= quota.max_memory
        assert quota.max_gpus is None or gpus[user] <= quota.max_gpus


@examples
@given(*any_mesh)
def test_no_pending_task_fits(nodes, claims, quotas, usage):
    ledger = run_ledger(nodes, claims, quotas, usage)
    for group in ledger.iterate_groups():
        assert not any(ledger.count_room(group, node) for node in range(len(nodes)) if group.candidates >> node & 1)


@examples
@given(*plain_mesh)
def test_shares_are_max_min_fair(nodes, claims, quotas, usage):
    assignment = allocate(nodes, claims, quotas, usage)
    demand, granted = Counter(), Counter()
    for claim in claims:
        demand[claim.user] += claim.demand[0].tasks
        granted[claim.user] += min(claim.demand[0].tasks, sum(assignment.slots[claim.id].values()))
    assert granted.total() == min(demand.total(), sum(node.slots for node in nodes))
    for user in demand - granted:
        for other in USERS:
            assert (granted[user] + 1) / quotas.get(user).weight > (granted[other] - 1) / quotas.get(other).weight


@examples
@given(*plain_mesh)
def test_plain_assignment_is_fixed_point(nodes, claims, quotas, usage):
    first = allocate(nodes, claims, quotas, usage)
    assert allocate(nodes, apply(claims, first), quotas, usage, first).slots == first.slots


@examples
@given(*any_mesh)
def test_assignment_does_not_oscillate(nodes, claims, quotas, usage):
    history, assignment = [], None
    for _ in range(6):
        assignment = allocate(nodes, claims, quotas, usage, assignment)
        history.append(assignment.slots)
        claims = apply(claims, assignment)
    assert history[-1] == history[-2]


@examples
@given(*any_mesh)
def test_input_order_is_irrelevant(nodes, claims, quotas, usage):
    assert allocate(nodes, claims, quotas, usage) == allocate(nodes[::-1], claims[::-1], quotas, usage)

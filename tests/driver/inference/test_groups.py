"""The leases and the credits of a plan's members."""

from dataclasses import replace

import msgspec
import pytest

from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.inference import groups
from computemesh.driver.jobs import credits as ledger
from computemesh.driver.jobs.claims import ClaimLimits, ClaimRound
from computemesh.driver.jobs.queue import JobQueue
from computemesh.driver.jobs.shares import JobShares
from computemesh.exceptions import InvalidJobError, RequestRejectedError
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, TaskSpec, validate_request
from computemesh.models.catalog import ModelSupport
from computemesh.models.credits import CreditSettings
from computemesh.models.inference import ModelSettings
from computemesh.models.node import BatchSupport, HarvestState, Health, Node, NodeInfo, Sample
from computemesh.models.plans import Member, MemberTask, Plan, PlanRequest, PlanState
from computemesh.placement.filters import EligibilityLimits
from computemesh.protocol.batch import Outcome
from tests.driver.jobs.helpers import make_report, open_queue, submit

NODES = ("desk", "rack")
MEMBERS = tuple(Member(node, index, 1, 10**9, 10**10) for index, node in enumerate(NODES))
PLAN = Plan("plan-1", "big", "ada", 0.0, PlanState.PLANNED, PlanRequest("big"), members=MEMBERS)


@pytest.fixture
def queue(location):
    queue = open_queue(location)
    with queue.transaction() as transaction:
        ledger.set_settings(transaction.connection, CreditSettings(True, price=3, payout=2))
        ledger.grant(transaction.connection, "ada", 10)
    yield queue
    queue.store.close()


def run(queue, function, *arguments):
    with queue.transaction() as transaction:
        return function(transaction, *arguments)


def start(queue, plan=PLAN):
    return run(queue, groups.submit, plan, MemberTask(plan.id, "", 64, plan.members, ()))


def claim(queue, plan, offered=NODES, served=(), schedulable=NODES, **max_slots):
    limits = ClaimLimits(
        nodes={name: NodeInfo(name, ram=10**10, batch=BatchSupport(())) for name in schedulable},
        offers={name: {"ada": 1} for name in offered},
        grants={"ada": dict.fromkeys(NODES, (1, 10**9, 0))},
        max_slots=max_slots,
        eligible=dict.fromkeys(queue.state.jobs, frozenset(NODES)),
        usage={},
        catalog=Catalog(reports={"desk": ModelSupport(serving=(plan.id,))}, plans={"big": plan}),
        served=dict.fromkeys(served, plan),
    )
    return run(queue, lambda transaction: list(ClaimRound(transaction, limits, 0.0).run()))


def get_credits(queue):
    with queue.store.read() as connection:
        account = ledger.get_account(connection, "ada")
    return account.balance, account.reserved, account.spent


def test_all_members_or_none(queue):
    submit(queue, "ada", [1])  # This older job must not take a slot that waits for the group.
    plan = start(queue)
    assert not claim(queue, plan, offered=["desk"])
    assert not claim(queue, plan, ada=1)
    assert [(node, task.job) for node, task in claim(queue, plan)] == [(item.node, item.job) for item in plan.members]


def test_unstarted_plan_is_refunded(queue):
    plan = start(queue)
    assert get_credits(queue) == (4, 6, 0)
    (node, task), _ = claim(queue, plan)
    run(queue, lambda transaction: transaction.finish(node, make_report(task.lease, Outcome.INTERRUPTED), "olga"))
    assert not claim(queue, plan)
    assert run(queue, groups.pay, plan, NODES) == plan
    run(queue, groups.discard, plan)
    assert (get_credits(queue), queue.state.jobs) == ((10, 0, 0), {})


def test_replacement_is_free(queue):
    plan = run(queue, groups.pay, start(queue), NODES)
    run(queue, groups.discard, plan)
    assert get_credits(queue) == (4, 0, 6)
    with pytest.raises(RequestRejectedError, match="the price of 2 tasks is 6"):
        start(queue)
    run(queue, groups.discard, run(queue, groups.pay, start(queue, replace(PLAN, paid=True)), NODES))
    assert get_credits(queue) == (4, 0, 6)


def submit_requests(queue, user, count):
    spec = JobSpec(ExecutorKind.MODEL, "big", model=ModelSettings(""))
    request = JobRequest(spec, [TaskSpec(msgspec.Raw(b"{}"))] * count)
    return run(queue, lambda transaction: transaction.submit(user, request, [1] * count, free=True))


def serve(queue):
    claim(queue, plan := start(queue))
    return run(queue, groups.pay, plan, NODES)


def test_request_needs_no_slot(queue):
    plan = start(queue, replace(PLAN, paid=True))
    claim(queue, plan)
    job = submit_requests(queue, "ada", 2)
    assert not claim(queue, plan, served=[job])
    plan = run(queue, groups.pay, plan, NODES)
    assert [(node, task.slots, task.plan) for node, task in claim(queue, plan, served=[job])] == [("desk", 0, plan.id)]
    assert not claim(queue, plan, served=[job])


def test_request_needs_no_slot_after_restart(queue):
    plan, job = serve(queue), submit_requests(queue, "bob", 2)
    assert claim(queue, plan, served=[job])
    restarted = JobQueue(queue.store, 10**9)
    assert "bob" not in JobShares(restarted, Catalog(), lambda: None).count_slots()
    assert not claim(restarted, plan, served=[job])


def test_users_take_turns(queue):
    plan, jobs = serve(queue), [submit_requests(queue, "ada", 9)]

    def answer():
        ((node, task),) = claim(queue, plan, served=jobs)
        run(queue, lambda transaction: transaction.finish(node, make_report(task.lease, Outcome.INVALID), "olga"))
        return task.user

    assert [answer() for _ in range(3)] == ["ada"] * 3
    jobs += [submit_requests(queue, "bob", 9) for _ in range(2)]
    assert [answer() for _ in range(4)] == ["bob", "ada"] * 2


def test_request_waits_for_unschedulable_member(queue):
    plan, job = serve(queue), submit_requests(queue, "bob", 1)
    assert not claim(queue, plan, served=[job], schedulable=["desk"])
    assert claim(queue, plan, served=[job])


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"sample": Sample(0, battery=10, charging=False)}, "runs on battery at 10 %, below 60 %"),
        ({"harvest": HarvestState.EVICTING}, "is evicting its tasks"),
        ({"cordoned": True}, "is cordoned"),
        ({"sample": Sample(0, temperature=99)}, ""),
        ({"health": Health.DEAD, "harvest": HarvestState.BLOCKED_BY_POLICY}, ""),  # The driver has just restarted.
    ],
)
def test_member_departure(fields, reason):
    assert groups.explain_departure(Node(NodeInfo("desk"), **fields), EligibilityLimits()) == reason


def test_waiting_job_names_served_model(queue, monkeypatch):
    monkeypatch.setattr("computemesh.driver.jobs.shares.unschedulable_reasons", lambda *_: [])
    monkeypatch.setattr("computemesh.driver.jobs.placement.explain_exclusion", lambda *_: "")
    claim(queue, plan := start(queue))
    job = submit(queue, "ada", [1])
    shares = JobShares(queue, Catalog(plans={"big": replace(plan, state=PlanState.SERVING)}), lambda: None)
    shares.eligible = dict.fromkeys(queue.state.jobs, frozenset(NODES))
    reason = shares.explain_waiting(queue.state.jobs[job], [Node(NodeInfo("desk"))], None)
    assert "big holds some until `mesh models stop`" in reason


def test_user_cannot_submit_member():
    with pytest.raises(InvalidJobError, match="Only the driver"):
        validate_request(JobRequest(JobSpec(ExecutorKind.MEMBER, "big"), [TaskSpec(msgspec.Raw(b"{}"))]))


def test_history_keeps_active_plans(queue, monkeypatch):
    monkeypatch.setattr(groups, "MAX_HISTORY", 2)
    with queue.transaction() as transaction:
        for index in range(5):
            state = PlanState.PLANNED if index else PlanState.SERVING
            groups.save_plan(transaction.connection, replace(PLAN, id=str(index), created_at=index, state=state))
        assert [plan.id for plan in groups.list_plans(transaction.connection)] == ["4", "3", "0"]

"""Model jobs in the queue: allowlists, placement, credits, token counts and streams."""

import asyncio
from dataclasses import replace
from unittest.mock import MagicMock

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.driver.allocation.allocator import NodeOffer, allocate
from computemesh.driver.allocation.quotas import Quotas
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.catalog.rules import add_rule, includes
from computemesh.driver.jobs import credits as ledger
from computemesh.driver.jobs import queries
from computemesh.driver.jobs.claims import ClaimLimits, ClaimRound
from computemesh.driver.jobs.dispatcher import Dispatcher
from computemesh.driver.jobs.model_failures import EngineFailures
from computemesh.driver.jobs.model_usage import list_usage
from computemesh.driver.jobs.shares import JobShares
from computemesh.driver.jobs.streams import DIVERGED, AnswerStream
from computemesh.exceptions import InvalidJobError, RequestRejectedError
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, TaskSpec, validate_request
from computemesh.models.catalog import (
    CatalogEntry,
    EngineKind,
    ModelDetails,
    ModelSource,
    ModelSupport,
    NodeModel,
    Rule,
    Target,
)
from computemesh.models.credits import CreditSettings
from computemesh.models.inference import Answer, ModelSettings, ModelUsage, parse_request
from computemesh.models.node import BatchSupport, Node, NodeInfo
from computemesh.models.plans import Member, Plan, PlanRequest, PlanState
from computemesh.models.requirements import Requirement
from computemesh.placement.filters import EligibilityLimits
from computemesh.protocol.batch import Outcome, TaskFinished, TaskText
from tests.driver.jobs.helpers import make_report, open_queue

EVERYWHERE = (Rule(Target(), include=True),)
GB = 10**9


@pytest.fixture
def queue(location):
    queue = open_queue(location)
    with queue.transaction() as transaction:
        ledger.set_settings(transaction.connection, CreditSettings(enabled=True, price=3, payout=2))
        for user in ("ada", "bob"):
            ledger.grant(transaction.connection, user, 1000)
    yield queue
    queue.store.close()


def make_catalog(*nodes, loaded=(), parallel=1):
    names = ("small", "large")
    entries = {name: CatalogEntry(name, ModelSource(()), name, "", 64, EVERYWHERE, EVERYWHERE) for name in names}

    def report(node):
        models = (NodeModel(name, name, loaded=node in loaded, details=ModelDetails(size=6 * GB)) for name in names)
        return ModelSupport(EngineKind.MANAGED, parallel=parallel, models=tuple(models))

    return Catalog(entries, {node: report(node) for node in nodes})


def make_info(name, **fields):
    return NodeInfo(name, batch=BatchSupport(("model", "member")), ram=10 * GB, cores=8, **fields)


def submit(queue, user, count, model="small", **settings):
    spec = JobSpec(ExecutorKind.MODEL, model, model=ModelSettings(model, **settings))
    request = JobRequest(spec, [TaskSpec(msgspec.Raw(b'{"prompt": "Hi"}'))] * count)
    with queue.transaction() as transaction:
        return transaction.submit(user, request, validate_request(request))


def run_round(queue, catalog, shares=None):
    """Allocate and claim. Nodes have eight slots, and an earlier node has a higher score."""
    shares = shares or JobShares(queue, catalog, lambda: None)
    offers = [NodeOffer(name, 8, 10 * GB, 0, 9.0 - index) for index, name in enumerate(catalog.reports)]
    claims = shares.build_claims([Node(make_info(name)) for name in catalog.reports], offers, {})
    shares.apply(allocate(offers, claims, Quotas()), set(catalog.reports), {})
    return claim(queue, catalog, shares)


def claim(queue, catalog, shares):
    nodes = {name: make_info(name) for name in catalog.reports}
    offers = {name: dict.fromkeys(shares.grants, 8) for name in nodes}
    limits = ClaimLimits(nodes, offers, shares.grants, {}, shares.get_eligible(), {"ada": 60.0}, catalog)
    with queue.transaction() as transaction:
        return list(ClaimRound(transaction, limits, 0.0).run())


def encode_answer(text):
    return msgspec.json.encode(Answer(text=text, prompt_tokens=5, completion_tokens=7, generation_seconds=0.5))


def finish(queue, node, task, outcome=Outcome.SUCCEEDED):
    with queue.transaction() as transaction:
        transaction.finish(node, make_report(task.lease, outcome, encode_answer("Hello")), "olga")


def get_credits(queue, user="ada"):
    with queue.store.read() as connection:
        account = ledger.get_account(connection, user)
    return account.spent, account.reserved


@pytest.mark.parametrize(
    "payload",
    [
        "{}",
        '{"prompt": ""}',
        '{"prompt": "secret", "input": "secret"}',
        '{"prompt": "secret", "temprature": 0}',
        '{"prompt": "secret", "max_tokens": 0}',
        '{"prompt": ["secret"]}',
        '{"input": ["secret", ""]}',
        '{"input": "secret", "temperature": 0}',
        '{"messages": [{"role": "robot", "content": "secret"}]}',
    ],
)
def test_invalid_payload_is_not_quoted(payload):
    with pytest.raises(InvalidJobError) as error:
        parse_request(payload)
    assert "secret" not in str(error.value)


def test_last_matching_rule_applies():
    rules = add_rule(EVERYWHERE, Rule(Target(pool="lab"), include=False))
    rules = add_rule(rules, Rule(Target(node="b"), include=True))
    nodes = [make_info("a", pools=("lab",)), make_info("b", pools=("lab",)), make_info("c")]
    assert [includes(rules, info) for info in nodes] == [False, True, True]
    assert add_rule(rules, EVERYWHERE[0]) == EVERYWHERE


def test_submission_checks_allowlist():
    catalog = make_catalog("desk")
    catalog.entries = {"small": replace(catalog.entries["small"], allowed=())}
    with pytest.raises(RequestRejectedError, match="not allowed"):
        catalog.resolve("small")
    with pytest.raises(RequestRejectedError, match="no model large"):
        catalog.resolve("large")


def test_assignment_checks_allowlist(queue):
    catalog = make_catalog("desk")
    shares = JobShares(queue, catalog, lambda: None)
    submit(queue, "ada", 2)
    (running,) = run_round(queue, catalog, shares)
    finish(queue, *running)
    catalog.entries = {"small": replace(catalog.entries["small"], allowed=(Rule(Target(node="lab"), include=True),))}
    assert not claim(queue, catalog, shares)


def test_job_keeps_its_version(queue):
    catalog = make_catalog("desk", "lab")
    catalog.reports = {**catalog.reports, "desk": ModelSupport(EngineKind.EXTERNAL, models=(NodeModel("small", "x"),))}
    submit(queue, "ada", 2)
    assert [node for node, _ in run_round(queue, catalog)] == ["lab"]
    assert "replaced" in catalog.explain_withdrawal("small", ModelSettings("older"))


def test_node_keeps_models_without_engine():
    catalog = make_catalog()
    catalog.reports = {"desk": ModelSupport(EngineKind.MANAGED, "has no Ollama", allowed=("small",))}
    assert [entry.name for entry in catalog.list_installed(make_info("desk"))] == ["small"]


def test_denial_fails_and_refunds_job(queue):
    job = submit(queue, "ada", 5)
    finish(queue, *run_round(queue, make_catalog("desk", "lab"))[0], Outcome.DENIED)
    with queue.store.read() as connection:
        assert queries.find_job(connection, "ada", job).counts.failed == 5
        assert list_usage(connection, 0, "user") == [ModelUsage("small", "ada", failed=5)]
    assert not queue.state.leases
    assert get_credits(queue) == (0, 0)


@pytest.mark.parametrize(("outcome", "spent"), [(Outcome.SUCCEEDED, 6), (Outcome.INVALID, 0)])
def test_request_is_charged_as_a_whole(queue, outcome, spent):
    submit(queue, "ada", 2, interactive=True)
    first, second = run_round(queue, make_catalog("desk", parallel=2))
    finish(queue, *first)
    assert get_credits(queue) == (0, 6)
    finish(queue, *second, outcome)
    assert get_credits(queue) == (spent, 0)


def test_tokens_are_counted_once(queue):
    submit(queue, "ada", 1)
    (lost,) = run_round(queue, make_catalog("desk"))
    finish(queue, *lost, Outcome.INTERRUPTED)
    (retried,) = run_round(queue, make_catalog("lab"))
    for attempt in (lost, retried, retried):
        finish(queue, *attempt)
    with queue.store.read() as connection:
        assert list_usage(connection, 0, "node") == [ModelUsage("small", "", "lab", 1, 0, 5, 7, 0.5)]
    assert get_credits(queue) == (3, 0)


def test_loaded_node_is_preferred_until_full(queue):
    catalog = make_catalog("cold", "warm", loaded=["warm"], parallel=2)
    nodes = []
    for _ in range(3):
        submit(queue, "ada", 1)
        nodes += [node for node, _ in run_round(queue, catalog)]
    assert nodes == ["warm", "warm", "cold"]


def test_requests_spread_beyond_engine_limit(queue):
    catalog = make_catalog("desk", "lab", parallel=2)
    shares = JobShares(queue, catalog, lambda: None)
    submit(queue, "ada", 4)
    started = run_round(queue, catalog, shares) + run_round(queue, catalog, shares)
    assert sorted(node for node, _ in started) == ["desk", "desk", "lab", "lab"]


def test_request_avoids_memory_of_member(queue):
    catalog = make_catalog("desk", "lab")
    with queue.transaction() as transaction:
        for node, ram in (("desk", 8 * GB), ("lab", GB)):
            spec = JobSpec(ExecutorKind.MEMBER, "large", requirement=Requirement(ram=ram, nodes=(node,)))
            transaction.claim(transaction.submit("bob", JobRequest(spec, [TaskSpec(msgspec.Raw(b"{}"))]), [1]), node)
    submit(queue, "ada", 1)
    assert [node for node, _ in run_round(queue, catalog)] == ["lab"]


@pytest.mark.parametrize("model", ["small", "large"])
def test_batch_does_not_starve_other_user(queue, model):
    catalog = make_catalog("desk", parallel=2)
    shares = JobShares(queue, catalog, lambda: None)
    submit(queue, "ada", 100)
    running = run_round(queue, catalog, shares)
    job = submit(queue, "bob", 1, model)
    for _ in range(2):
        finish(queue, *running.pop(0))
        running += run_round(queue, catalog, shares)
        assert len({task.spec.command for _, task in running}) == 1  # The two models do not fit together.
        if any(task.job == job for _, task in running):
            return
    pytest.fail("The request never started.")


@pytest.mark.parametrize(("nodes", "expected"), [(["broken", "lab"], "lab"), (["broken"], "broken")])
def test_retry_prefers_another_node(queue, nodes, expected):
    catalog = make_catalog(*nodes, loaded=["broken"])
    dispatcher = Dispatcher(queue, MagicMock(), catalog, MagicMock(), MagicMock(), MagicMock(), MagicMock())
    submit(queue, "ada", 1)
    ((node, task),) = run_round(queue, catalog, dispatcher.shares)
    assert node == "broken"
    dispatcher.handle_message(node, TaskFinished(lease=task.lease, outcome=Outcome.FAILED))
    finish(queue, node, task, Outcome.FAILED)
    started = claim(queue, catalog, dispatcher.shares) + run_round(queue, catalog, dispatcher.shares)
    assert [node for node, _ in started] == [expected]


@pytest.mark.parametrize(
    ("user", "state", "nodes", "expected"),
    [
        ("ada", PlanState.SERVING, ["desk", "rogue"], ["desk"]),
        ("ada", PlanState.STARTING, ["rogue"], ["rogue"]),
        ("ada", PlanState.SERVING, ["rogue"], []),
        ("bob", PlanState.SERVING, ["desk", "rogue"], []),
    ],
)
def test_group_takes_other_users_jobs_only_if_needed(queue, user, state, nodes, expected):
    catalog, members = make_catalog(*nodes), (Member("rogue", 0, 1, GB, GB),)
    catalog.plans = {
        "small": Plan("plan-1", "small", "bob", 0.0, state, PlanRequest("small"), "small", members=members)
    }
    submit(queue, user, 1)
    assert [node for node, _ in run_round(queue, catalog)] == expected


@pytest.mark.parametrize("rejected", [True, False])
def test_group_takes_over_from_broken_node(queue, rejected):
    catalog, members = make_catalog("broken"), (Member("head", 0, 1, GB, GB),)
    plan = Plan("plan-1", "small", "bob", 0.0, PlanState.SERVING, PlanRequest("small"), "small", members=members)
    catalog.plans, shares = {"small": plan}, JobShares(queue, catalog, lambda: None)
    job = submit(queue, "ada", 1)
    (attempt,) = run_round(queue, catalog, shares)
    finish(queue, *attempt, Outcome.REJECTED if rejected else Outcome.FAILED)
    if rejected:
        shares.exclude(job, "broken", "Ollama did not start")
    else:
        shares.record_attempt(job, "broken", failed=True)
    catalog.reports = {**catalog.reports, "head": ModelSupport(EngineKind.MANAGED)}
    nodes = [Node(make_info(name)) for name in catalog.reports]
    assert not shares.explain_failure(queue.state.jobs[job], nodes, EligibilityLimits())
    assert shares.find_served(nodes) == {job: plan}


def test_reported_allowlist_needs_no_search():
    assert msgspec.json.decode(b'{"allowed": ["a", "a"]}', type=ModelSupport).allowed == frozenset("a")


def test_repeated_failure_is_avoided_longer():
    nodes, once = frozenset("ab"), EngineFailures().add("job", "a", 0, ["job"]).add("job", "a", 1, ["job"])
    twice = once.add("job", "a", 40, ["job"])
    assert [once.select("job", nodes, now) for now in (20, 40)] == [{"b"}, nodes]
    assert [item.select("job", nodes, 100) for item in (twice, twice.remove("job", "a"))] == [{"b"}, nodes]


@given(st.text(max_size=20), st.lists(st.tuples(st.integers(0, 20), st.integers(1, 5))))
def test_stream_never_repeats_or_skips(text, parts):
    stream = AnswerStream()
    for offset, length in parts:
        assert stream.add(offset, text[offset : offset + length])
        assert text.startswith(stream.text)


@pytest.mark.parametrize(("part", "answer"), [("Lyon", "Paris"), ("", "Lyon"), ("", "Pa")])
async def test_diverging_attempt_ends_stream(queue, part, answer):
    catalog = make_catalog("desk")
    job = submit(queue, "ada", 1, interactive=True, stream=True)
    ((_, task),) = run_round(queue, catalog)
    events = MagicMock()
    events.state.nodes = {"desk": None}
    dispatcher = Dispatcher(queue, MagicMock(), catalog, MagicMock(), events, MagicMock(), MagicMock())
    stream = dispatcher.streams[job] = AnswerStream()
    stream.add(0, "Par")
    dispatcher.handle_message("desk", TaskText(lease=task.lease, offset=0, text=part.encode()))
    result = encode_answer(answer)
    dispatcher.handle_message("desk", TaskFinished(lease=task.lease, outcome=Outcome.SUCCEEDED, result=result))
    running = asyncio.create_task(dispatcher.run())
    await dispatcher.wait_for_end(job, None)
    running.cancel()
    with queue.store.read() as connection:
        assert queries.find_job(connection, "ada", job).error == DIVERGED
    assert (stream.text, get_credits(queue)) == ("Par", (0, 0))

"""The data of the Models view, and model requests in the other views."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest

from computemesh.driver.api.metrics import ModelCollector, render_metrics
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.dashboard import batch, models
from computemesh.driver.dashboard.models import ModelOverview, build_snapshot, select_plans
from computemesh.driver.jobs.model_usage import RequestCounts
from computemesh.driver.jobs.service import JobService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import ExecutorKind, JobFile, JobRequest, JobSpec, TaskSpec
from computemesh.models.catalog import (
    CatalogEntry,
    Download,
    EngineKind,
    ModelDetails,
    ModelSource,
    ModelState,
    ModelSupport,
    NodeModel,
    Rule,
    Target,
)
from computemesh.models.inference import Answer, ModelSettings, ModelUsage
from computemesh.models.plans import Member, Plan, PlanRequest, PlanState
from computemesh.protocol.batch import Outcome
from computemesh.protocol.codec import to_builtins
from tests.driver.dashboard.test_feed import LIMITS, make_node
from tests.driver.jobs.helpers import make_report, open_queue, submit

MODEL, SIZE = "llama3.2:3b", 2 * 10**9


def summarize_mesh(count):
    """Describe a model on `count` nodes, of which the first five are special, and two pulls."""
    everywhere, source = (Rule(Target(), True),), ModelSource((JobFile("model.gguf", "0" * 64, SIZE),))
    allowed = (*everywhere, Rule(Target(node="node-004"), False))
    copy = partial(NodeModel, MODEL, "digest", details=ModelDetails(quantization="Q4_K_M", size=SIZE))
    special = {
        0: copy(loaded=True),
        1: copy(ModelState.INSTALLING, SIZE // 4),
        2: copy(ModelState.FAILED, message="The disk is full."),
    }
    nodes = [make_node(f"node-{number:03}") for number in range(count)]
    reports = {
        node.name: ModelSupport(EngineKind.MANAGED, models=(special.get(number, copy()),))
        for number, node in enumerate(nodes)
    }
    reports["node-003"] = ModelSupport(problem="has no Ollama")
    catalog = Catalog({MODEL: CatalogEntry(MODEL, source, "digest", installed=everywhere, allowed=allowed)}, reports)
    downloads = {"qwen3:8b": Download(10**9, 5 * 10**9), "tiny": Download(0, 10**6, "The download failed.")}
    return catalog.summarize(nodes, LIMITS, downloads)


def make_plan(number, state, model=MODEL, **fields):
    members = (
        Member("node-005", 0, 12, 9 * 10**8, 10**9, job="job-1"),
        Member("node-006", 12, 16, 12 * 10**8, 15 * 10**8, 0.0004, "job-2"),
    )
    return Plan(f"plan-{number}", model, "grace", number, state, PlanRequest(model), **{"members": members, **fields})


def make_overview(jobs, summaries, plans):
    catalog = SimpleNamespace(list_models_in_thread=AsyncMock(return_value=summaries))
    return ModelOverview(catalog, jobs, SimpleNamespace(list_plans=AsyncMock(return_value=plans)))


@pytest.fixture
def queue(location):
    queue = open_queue(location)
    yield queue
    queue.store.close()


@pytest.fixture
def jobs(queue):
    def list_leases(node):
        return [(lease, queue.state.jobs[lease.job]) for lease in queue.state.leases_by_node[node]]

    shares = SimpleNamespace(catalog=None, explain_waiting=lambda *_: "")
    dispatcher = SimpleNamespace(queue=queue, shares=shares, list_leases=list_leases)
    return JobService(dispatcher, None, None, SimpleNamespace(cached=(), limits=LIMITS), None)


def submit_prompts(queue, user, count, interactive=False):
    spec = JobSpec(ExecutorKind.MODEL, MODEL, retries=0, model=ModelSettings("digest", interactive=interactive))
    request = JobRequest(spec, [TaskSpec(msgspec.Raw(b'{"prompt": "secret"}'))] * count)
    with queue.transaction() as transaction:
        return transaction.submit(user, request, [1.0] * count)


def test_node_states():
    snapshot = build_snapshot(summarize_mesh(7), {}, [], [])
    assert snapshot.models[0].nodes == {"loaded": 1, "installing": 1, "failed": 1, "unavailable": 2, "ready": 2}
    rows = snapshot.nodes[MODEL]
    assert [int(row.node[-1]) for row in rows] == [2, 1, 0, 5, 6, 3, 4]
    assert [row.message for row in rows[-2:]] == ["has no Ollama", "is not on the model's allowlist"]


def test_speed_is_weighted_by_time():
    usage = [
        ModelUsage(MODEL, node="node-000", completion_tokens=100, generation_seconds=1),
        ModelUsage(MODEL, node="node-001", completion_tokens=90, generation_seconds=9),
        ModelUsage(MODEL, node="node-002", succeeded=3, prompt_tokens=50),
    ]
    snapshot = build_snapshot(summarize_mesh(3), {}, usage, [])
    assert [model.tokens_per_second for model in snapshot.models] == [19, None, None]
    assert [row.tokens_per_second for row in snapshot.nodes[MODEL]] == [None, 10, 100]


def test_active_plan_comes_first():
    plans = [make_plan(number, PlanState.PLANNED) for number in range(1, 5)]
    plans += [make_plan(0, PlanState.WAITING, reason="desk is dead.", problem="Add nodes.")]
    rows = select_plans([*plans, make_plan(9, PlanState.SERVING, "other")], MODEL)
    assert [row.id for row in rows] == ["plan-0", "plan-4", "plan-3"]
    assert rows[0].message == "desk is dead. Add nodes."


async def test_totals_name_no_user(queue, jobs):
    job = submit_prompts(queue, "grace", 10)
    submit_prompts(queue, "edsger", 1, interactive=True)
    submit(queue, "grace", [1])
    answer = Answer(text="secret", prompt_tokens=5, completion_tokens=20, generation_seconds=2)
    with queue.transaction() as transaction:
        leases = [transaction.claim(job, "node-000").lease for _ in range(6)]
        for lease, outcome in zip(leases, (Outcome.SUCCEEDED, Outcome.SUCCEEDED, Outcome.FAILED), strict=False):
            transaction.finish("node-000", make_report(lease, outcome, msgspec.json.encode(answer)), "ann")
    overview = make_overview(jobs, summarize_mesh(1), [make_plan(1, PlanState.STOPPED, reason="grace stopped it.")])
    rows, nodes = await overview.list_models(), await overview.list_nodes(MODEL)
    assert rows[0].requests == RequestCounts(5, 3, 2, 1, prompt_tokens=10, completion_tokens=40)
    assert rows[0].tokens_per_second == nodes[0].tokens_per_second == 10
    assert not [word for word in ("grace", "edsger", "secret", "job-") if word in str(to_builtins([rows, nodes]))]


async def test_viewers_share_snapshot(jobs, monkeypatch):
    monkeypatch.setattr(models, "MIN_REFRESH_INTERVAL", 3600)
    overview = make_overview(jobs, [], [])
    assert await overview.list_models() is await overview.list_models()
    with pytest.raises(RequestRejectedError, match="no model 'gone'"):
        await overview.list_nodes("gone")


async def test_requests_do_not_displace_jobs(queue, jobs, monkeypatch):
    monkeypatch.setattr(batch, "MAX_JOBS", 1)
    job = submit_prompts(queue, "ada", 2)
    for _ in range(3):
        submit_prompts(queue, "ada", 1, interactive=True)
    topic = await batch.list_batch_jobs(jobs, "ada")
    assert [(row["id"], row["kind"]) for row in topic["batch_jobs"]] == [(job, "model")]
    assert not topic["more_batch_jobs"]


@pytest.mark.parametrize(("user", "model"), [("ada", MODEL), (None, MODEL), ("bob", "")])
def test_node_tasks_hide_model(queue, jobs, user, model):
    started = [submit_prompts(queue, "ada", 1, interactive) for interactive in (False, True)]
    with queue.transaction() as transaction:
        for job in started:
            transaction.claim(job, "desk")
    rows = batch.list_node_tasks(jobs, user, "desk", ())
    assert [(row["model"], row["request"]) for row in rows] == [(model, False), (model, True)]


def test_metrics():
    lines = render_metrics(ModelCollector({"smol": RequestCounts(1, 2, 3, 4, 5, 6)})).decode().splitlines()
    assert [line.removeprefix("computemesh_model_") for line in lines if not line.startswith("#")] == [
        'active_requests{model="smol",state="queued"} 1.0',
        'active_requests{model="smol",state="assigned"} 2.0',
        'requests_total{model="smol",state="done"} 3.0',
        'requests_total{model="smol",state="failed"} 4.0',
        'tokens_total{kind="prompt",model="smol"} 5.0',
        'tokens_total{kind="completion",model="smol"} 6.0',
    ]

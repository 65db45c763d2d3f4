"""The demand, the grants and the exclusions of batch jobs."""

from dataclasses import replace

import pytest

from computemesh.driver.allocation.allocator import NodeOffer, allocate
from computemesh.driver.allocation.quotas import Quotas
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.jobs.shares import JobShares
from computemesh.models.node import BatchSupport, Health, Node, NodeInfo
from computemesh.placement.filters import EligibilityLimits
from tests.driver.jobs.helpers import make_report, open_queue, submit


@pytest.fixture
def queue(location):
    queue = open_queue(location)
    yield queue
    queue.store.close()


def make_node(name):
    return Node(NodeInfo(name, batch=BatchSupport(("shell",), 1 if name == "capped" else None)))


def run_round(shares, **scores):
    offers = [NodeOffer(name, 2, 10**10, 0, score) for name, score in scores.items()]
    claims = shares.build_claims([make_node(name) for name in scores], offers, {})
    shares.apply(allocate(offers, claims, Quotas()), set(scores), {})


def test_restart_keeps_grants_of_running_tasks(queue):
    job = submit(queue, "ada", [1, 1])
    with queue.transaction() as transaction:
        transaction.claim(job, "slow"), transaction.claim(job, "slow")
    shares = JobShares(queue, Catalog(), lambda: None)
    run_round(shares, fast=2.0)  # This node reconnects first.
    run_round(shares, fast=2.0, slow=1.0)
    assert shares.grants["ada"].get("slow") == (2, 0, 0)


def test_job_fails_if_rejected_again_without_progress(queue, monkeypatch):
    monkeypatch.setattr("computemesh.driver.jobs.shares.EXCLUSION_TIMEOUT", -1.0)
    job, shares = submit(queue, "ada", [1] * 3), JobShares(queue, Catalog(), lambda: None)

    def succeed():
        with queue.transaction() as transaction:
            transaction.finish("desk", make_report(transaction.claim(job, "desk").lease), "olga")

    def reject():
        shares.expire_exclusions()
        shares.exclude(job, "desk", "The inputs are too large")
        return shares.explain_failure(queue.state.jobs[job], [make_node("desk")], EligibilityLimits())

    succeed()
    assert not reject()
    shares.expire_exclusions()
    succeed()
    assert not reject()
    assert reject() == "No node could run the job. On desk: The inputs are too large"
    asleep = replace(make_node("laptop"), health=Health.DEAD)
    assert not shares.explain_failure(queue.state.jobs[job], [make_node("desk"), asleep], EligibilityLimits())


def test_tasks_beyond_cap_get_other_nodes(queue):
    job, shares = submit(queue, "ada", [1, 1]), JobShares(queue, Catalog(), lambda: None)
    for node in ("capped", "other"):
        run_round(shares, capped=2.0, other=1.0)
        assert node in shares.grants["ada"]
        with queue.transaction() as transaction:
            transaction.claim(job, node)
    run_round(shares, capped=2.0, other=1.0)
    assert shares.grants["ada"].keys() == {"capped", "other"}

"""The demand, the grants and the exclusions of batch jobs."""

import pytest

from computemesh.driver.allocation.allocator import NodeOffer, allocate
from computemesh.driver.allocation.quotas import Quotas
from computemesh.driver.jobs.shares import JobShares
from computemesh.models.node import BatchSupport, Node, NodeInfo
from tests.driver.jobs.helpers import open_queue, submit


@pytest.fixture
def queue(tmp_path):
    queue = open_queue(tmp_path / "state")
    yield queue
    queue.store.close()


def make_node(name):
    return Node(NodeInfo(name, batch=BatchSupport(("shell",))))


def run_round(shares, **scores):
    offers = [NodeOffer(name, 2, 10**10, 0, score) for name, score in scores.items()]
    claims = shares.build_claims([make_node(name) for name in scores], offers, {})
    shares.apply(allocate(offers, claims, Quotas()), set(scores), {})


def test_restart_keeps_grants_of_running_tasks(queue):
    job = submit(queue, "ada", [1, 1])
    with queue.transaction() as transaction:
        transaction.claim(job, "slow"), transaction.claim(job, "slow")
    shares = JobShares(queue, lambda: None)
    run_round(shares, fast=2.0)  # This node reconnects first.
    run_round(shares, fast=2.0, slow=1.0)
    assert shares.grants["ada"].get("slow") == (2, 0, 0)

"""Attribution of worker deaths to tasks or to nodes."""

from __future__ import annotations

import pytest
from distributed import KilledWorker

from computemesh.models.node import Health
from computemesh.scheduler_plugin.recovery import failure_attribution
from computemesh.testing import async_wait_for
from tests.scheduler_plugin.real_mesh import held, latch, mesh, node

NODES = (node("desk"), node("rack"))
ALLOW_ONE_FAILURE = {"distributed__scheduler__allowed_failures": 1}


@pytest.fixture(autouse=True)
def _no_timeouts(monkeypatch):
    """Each decision in these tests must follow from an event."""
    monkeypatch.setattr(failure_attribution, "EXIT_REASON_TIMEOUT", 3600.0)
    monkeypatch.setattr(failure_attribution, "ATTRIBUTION_TIMEOUT", 3600.0)


async def kill_worker(cluster, name):
    """Remove a worker as if it had crashed. Return its address."""
    address = cluster.workers[name].address
    await cluster.scheduler.remove_worker(address, stimulus_id="test")
    return address


async def wait_until_assigned(cluster, future, name):
    await async_wait_for(
        lambda: future.key in {ts.key for ts in cluster.plugin.registry.get_by_name(name).worker.processing}
    )


async def test_abandoned_task_lists_exit_reasons():
    release = latch("latch")
    async with mesh("desk", nodes=NODES, **ALLOW_ONE_FAILURE) as cluster:
        cluster.plugin.recovery.attribution.has_driver = True
        future = cluster.client.submit(held, 5, key="killer")
        await wait_until_assigned(cluster, future, "desk")
        await cluster.join("rack")
        first = await kill_worker(cluster, "desk")
        cluster.plugin.recovery.attribution.record_exit_reason("desk", first, "was killed by SIGSEGV")
        await wait_until_assigned(cluster, future, "rack")
        await cluster.join("spare")
        last = await kill_worker(cluster, "rack")
        await async_wait_for(lambda: cluster.state(future) == "no-worker")
        assert "is blocked until the cause" in cluster.why(future)["message"]
        assert await cluster.client.submit(int, 7) == 7, "other tasks are not blocked"
        cluster.plugin.recovery.attribution.record_exit_reason("desk", last, "was killed by nobody")
        cluster.plugin.recovery.attribution.record_exit_reason("rack", last, "ended with exit code 3")
        with pytest.raises(KilledWorker) as excinfo:
            await future
        (note,) = excinfo.value.__notes__
        assert "the worker of desk was killed by SIGSEGV, then the worker of rack ended with exit code 3" in note
        causes = [failure["cause"] for failure in cluster.plugin.recovery.failures.newest(2)]
        assert causes == ["its worker was killed by SIGSEGV", "its worker ended with exit code 3"]

        release.set()
        await future.retry()
        assert await future == 5, "an abandoned task can be retried"


async def test_exit_reason_arrives_before_removal():
    latch("latch")
    async with mesh("desk", nodes=NODES, distributed__scheduler__allowed_failures=0) as cluster:
        cluster.plugin.recovery.attribution.has_driver = True
        future = cluster.client.submit(held, 5)
        await wait_until_assigned(cluster, future, "desk")
        cluster.plugin.recovery.attribution.record_exit_reason(
            "desk", cluster.workers["desk"].address, "was killed by SIGBUS"
        )
        await kill_worker(cluster, "desk")
        with pytest.raises(KilledWorker) as excinfo:
            await future
        assert "desk was killed by SIGBUS" in excinfo.value.__notes__[0]


async def test_node_failure_does_not_fail_task():
    release = latch("latch")
    async with mesh("desk", nodes=NODES, distributed__scheduler__allowed_failures=0) as cluster:
        cluster.plugin.recovery.attribution.has_driver = True
        future = cluster.client.submit(held, 5)
        await wait_until_assigned(cluster, future, "desk")
        await kill_worker(cluster, "desk")
        await cluster.join("rack")
        cluster.plugin.set_nodes((node("desk", health=Health.SUSPECTED), node("rack")))
        release.set()
        assert await future == 5
        assert cluster.scheduler.tasks[future.key].suspicious == 0
        assert not cluster.plugin.recovery.attribution.blocked


async def test_fails_immediately_without_driver():
    latch("latch")
    async with mesh("desk", nodes=NODES, distributed__scheduler__allowed_failures=0) as cluster:
        future = cluster.client.submit(held, 5)
        dependent = cluster.client.submit(int, future)
        await wait_until_assigned(cluster, future, "desk")
        await kill_worker(cluster, "desk")
        await async_wait_for(lambda: cluster.state(future) == "erred")
        with pytest.raises(KilledWorker) as excinfo:
            await future
        with pytest.raises(KilledWorker):
            await dependent
        assert excinfo.value.__notes__ == ["Exit reasons: the worker of desk disconnected."]

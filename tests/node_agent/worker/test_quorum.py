"""A user's comparison of two results runs in a capsule: whatever it does, its worker goes on."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import Any

import cloudpickle

from computemesh.models.usage import USAGE_TOPIC, decode_usage
from computemesh.node_agent.worker.quorum import ComparisonPlugin
from computemesh.testing import async_wait_for
from tests.node_agent.conftest import Cluster


async def compared(cluster: Cluster, agree: Callable[[Any, Any], Any], seconds: float = 30.0) -> dict[str, Any]:
    """Let `agree` compare a result with itself, as it comes from another worker."""
    plugin = ComparisonPlugin()
    plugin.setup(cluster.worker)
    future = cluster.client.submit(lambda: [1, 2], pure=False)
    await future
    return await plugin.compare(future.key, cluster.worker.address, cloudpickle.dumps(agree), seconds)


async def test_two_results_are_compared_in_another_process(cluster: Cluster) -> None:
    own = os.getpid()
    assert await compared(cluster, lambda one, other: one == other == [1, 2] and os.getpid() != own) == {"agree": True}


async def test_a_comparison_that_kills_its_process_is_an_error_in_words(cluster: Cluster) -> None:
    answer = await compared(cluster, lambda one, other: os.kill(os.getpid(), signal.SIGSEGV))
    assert "SIGSEGV" in answer["error"]


async def test_a_comparison_without_end_is_ended(cluster: Cluster) -> None:
    def endless(one: Any, other: Any) -> None:
        while True:
            pass

    assert await compared(cluster, endless, 1.0) == {"error": "it took more than 1 s"}
    await async_wait_for(lambda: not cluster.capsules.running, "its capsule has ended")


async def test_a_result_that_is_gone_is_no_error(cluster: Cluster) -> None:
    plugin = ComparisonPlugin()
    plugin.setup(cluster.worker)
    assert await plugin.compare("gone", cluster.worker.address, b"", 30.0) == {}


async def test_the_scheduler_is_told_what_a_task_has_used(cluster: Cluster) -> None:
    def work() -> None:
        import time

        end = time.process_time() + 0.1
        while time.process_time() < end:
            pass

    future = cluster.submit(work)
    await future
    run = cluster.scheduler.tasks[future.key].run_id
    await async_wait_for(lambda: cluster.scheduler.get_events(USAGE_TOPIC), "its usage")
    [used] = [each for _, message in cluster.scheduler.get_events(USAGE_TOPIC) for each in decode_usage(message)]
    assert (used.run_id, used.cpu > 0.05, used.peak_memory > 0) == (run, True, True)

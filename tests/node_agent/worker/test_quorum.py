"""The user's comparison function runs in a task process, so it cannot crash or block the worker."""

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


async def compare(cluster: Cluster, agree: Callable[[Any, Any], Any], seconds: float = 30.0) -> dict[str, Any]:
    """Compare a result with a copy that is fetched over the network."""
    plugin = ComparisonPlugin()
    plugin.setup(cluster.worker)
    future = cluster.client.submit(lambda: [1, 2], pure=False)
    await future
    return await plugin.compare(future.key, cluster.worker.address, cloudpickle.dumps(agree), seconds)


async def test_comparison_runs_in_task_process(cluster: Cluster) -> None:
    worker_pid = os.getpid()
    assert await compare(cluster, lambda left, right: left == right == [1, 2] and os.getpid() != worker_pid) == {
        "agree": True
    }


async def test_comparison_crash_is_reported(cluster: Cluster) -> None:
    reply = await compare(cluster, lambda left, right: os.kill(os.getpid(), signal.SIGSEGV))
    assert "SIGSEGV" in reply["error"]


async def test_comparison_timeout(cluster: Cluster) -> None:
    def endless(left: Any, right: Any) -> None:
        while True:
            pass

    assert await compare(cluster, endless, 1.0) == {"error": "it took more than 1 s"}
    await async_wait_for(lambda: not cluster.executor.running, "the task process to exit")


async def test_missing_result_is_not_an_error(cluster: Cluster) -> None:
    plugin = ComparisonPlugin()
    plugin.setup(cluster.worker)
    assert await plugin.compare("gone", cluster.worker.address, b"", 30.0) == {}


async def test_task_usage_is_reported(cluster: Cluster) -> None:
    def work() -> None:
        import time

        end = time.process_time() + 0.1
        while time.process_time() < end:
            pass

    future = cluster.submit(work)
    await future
    run = cluster.scheduler.tasks[future.key].run_id
    await async_wait_for(lambda: cluster.scheduler.get_events(USAGE_TOPIC), "the usage event")
    [used] = [usage for _, message in cluster.scheduler.get_events(USAGE_TOPIC) for usage in decode_usage(message)]
    assert (used.run_id, used.cpu > 0.05, used.peak_memory > 0) == (run, True, True)

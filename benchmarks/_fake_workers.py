"""Fake Dask workers that load only the scheduler: ``python -m benchmarks._fake_workers SCHEDULER COUNT``.

They use real connections and heartbeats, but report every task as finished without running it.
"""

from __future__ import annotations

import asyncio
import pickle
import sys
import time
from typing import Any

from distributed.comm import connect

RESULT_TYPE = pickle.dumps(int)
TASK_DURATION = 0.001
"""The reported duration of each task, in seconds."""


def make_metrics() -> dict[str, Any]:
    """Return the heartbeat metrics of an idle worker."""
    transfer = dict.fromkeys(
        ("incoming_bytes", "incoming_count", "incoming_count_total", "outgoing_bytes", "outgoing_count",
         "outgoing_count_total"), 0,
    )  # fmt: skip
    return {
        "cpu": 1.0, "memory": 50_000_000, "time": time.time(), "managed_bytes": 0,
        "spilled_bytes": {"memory": 0, "disk": 0}, "event_loop_interval": 0.02, "executing": 0, "in_memory": 0,
        "ready": 0, "in_flight": 0, "num_fds": 20, "transfer": transfer, "task_counts": {},
        "bandwidth": {"total": 100e6, "workers": {}, "types": {}}, "digests_total_since_heartbeat": {},
        "host_net_io": {"read_bps": 0, "write_bps": 0}, "host_disk_io": {"read_bps": 0, "write_bps": 0},
    }  # fmt: skip


def make_reply(message: dict[str, Any]) -> dict[str, Any] | None:
    if message.get("op") != "compute-task":
        return None
    now = time.time()
    return {
        "op": "task-finished", "key": message["key"], "nbytes": 28, "type": RESULT_TYPE, "typename": "int",
        "metadata": {}, "thread": 1, "status": "OK", "stimulus_id": "fake", "run_id": message["run_id"],
        "startstops": [{"action": "compute", "start": now, "stop": now + TASK_DURATION}],
    }  # fmt: skip


async def run_worker(scheduler: str, number: int) -> None:
    """Register a worker and serve until the scheduler disconnects."""
    address = f"tcp://127.0.{1 + number // 250}.{number % 250 + 1}:40000"
    comm = await connect(scheduler)
    await comm.write(
        {
            "op": "register-worker", "reply": False, "address": address, "status": "running", "nthreads": 1,
            "name": f"node-{number}", "now": time.time(), "resources": {}, "memory_limit": 2**34,
            "local_directory": "/tmp", "services": {}, "nanny": None, "pid": 1, "versions": {},
            "metrics": make_metrics(), "extra": {}, "stimulus_id": "fake", "server_id": f"Worker-{number}",
        }
    )  # fmt: skip
    response = await comm.read()
    if response.get("status") != "OK":
        raise RuntimeError(f"The scheduler rejected a fake worker: {response}")
    heartbeat_task = asyncio.create_task(send_heartbeats(scheduler, address, response["heartbeat-interval"]))
    try:
        while True:
            messages = await comm.read()
            replies = [reply for message in messages if (reply := make_reply(message)) is not None]
            if replies:
                await comm.write(replies)
    finally:
        heartbeat_task.cancel()


async def send_heartbeats(scheduler: str, address: str, interval: float) -> None:
    comm = await connect(scheduler)
    while True:
        await asyncio.sleep(interval)
        await comm.write(
            {"op": "heartbeat_worker", "reply": True, "address": address, "now": time.time(), "metrics": make_metrics(),
             "executing": {}, "extensions": {}}
        )  # fmt: skip
        await comm.read()


async def main(scheduler: str, count: int) -> None:
    print("ready", flush=True)
    await asyncio.gather(*(run_worker(scheduler, number) for number in range(count)))


if __name__ == "__main__":
    try:
        asyncio.run(main(sys.argv[1], int(sys.argv[2])))
    except OSError:
        sys.exit(0)

"""Entry point of the worker process, which talks to the agent over stdin and stdout."""

from __future__ import annotations

import asyncio
import gc
import logging
from typing import cast

from computemesh.config import apply_log_level
from computemesh.node_agent.platforms.descriptors import detach_control_pipes
from computemesh.node_agent.worker.config import WorkerConfig
from computemesh.protocol.channel import Channel, PipeTransport
from computemesh.protocol.worker import AgentToWorker
from computemesh.utils.garbage_collection import pause_collection


def _main() -> None:
    channel = Channel(PipeTransport(*detach_control_pipes()), WorkerConfig | AgentToWorker, "agent")
    config = cast(WorkerConfig, next(channel).message)
    logging.basicConfig(format="%(asctime)s %(name)s %(levelname)s %(message)s", level=logging.INFO)
    with pause_collection():
        apply_log_level()
        # Dask and its plugins may print on import, so the pipes must be detached first.
        from computemesh.node_agent.worker.process import run_worker

        gc.freeze()  # Modules are never garbage.

    asyncio.run(run_worker(config, channel))


if __name__ == "__main__":
    _main()

"""The configuration and the exit codes of the worker process. The agent imports this, so it must not import Dask."""

from __future__ import annotations

from enum import IntEnum

from computemesh.node_agent.worker.credentials import Credentials
from computemesh.protocol.base import Message
from computemesh.sandbox.confinement import Confinement

RETIRE_TIMEOUT = 5.0
"""Seconds that a retiring worker waits for its running tasks, and then again for Dask to close."""


class WorkerExit(IntEnum):
    """Exit codes of the worker process. Any other code is a crash."""

    RETIRED = 0  # The agent asked the worker to leave.
    START_FAILED = 3
    SCHEDULER_LOST = 4
    DISK_FULL = 5


class WorkerConfig(Message, frozen=True, tag="worker-config"):
    """The agent's first message to the worker process. Sizes are in bytes."""

    name: str
    scheduler: str
    host: str  # The IP address to listen on.
    nthreads: int
    memory_limit: int
    max_spill: int
    """Limit for results that Dask spills to disk. 0 means unlimited."""
    local_directory: str
    identity_directory: str
    credentials: Credentials | None
    """Replaces `identity_directory` in a sandbox."""
    confinement: Confinement | None
    """The worker's own restrictions, which each task process tightens further."""
    migration_directory: str
    """Contains the directories of migratable task processes. Empty if migration is unavailable."""

"""The configuration and the exit codes of the worker process. The agent imports this, so it must not import Dask."""

from __future__ import annotations

from enum import IntEnum

from computemesh.models.clusters import ClusterCredentials
from computemesh.protocol.base import Message
from computemesh.sandbox.confinement import Confinement

RETIRE_TIMEOUT = 5.0
"""Seconds that a retiring worker waits for its running tasks, and then again for Dask to close."""
COPY_TIMEOUT = 20.0
"""Seconds that a retiring worker may take to copy its results to other workers."""
CREDENTIALS_DIRECTORY = "cluster"
"""The subdirectory of the worker's local directory in which it saves its credentials."""


class WorkerExit(IntEnum):
    """Exit codes of the worker process. Any other code is a crash."""

    RETIRED = 0  # The agent asked the worker to leave.
    START_FAILED = 3
    SCHEDULER_LOST = 4
    DISK_FULL = 5
    CLOSED = 6  # The scheduler closed the worker, for example in `Client.restart`.


class WorkerConfig(Message, frozen=True, tag="worker-config"):
    """The agent's first message to the worker process. Sizes are in bytes."""

    name: str
    credentials: ClusterCredentials
    revoked_nodes: dict[str, float]
    host: str  # The IP address to listen on.
    nthreads: int  # The node's slots.
    slots: int  # The initial limit on running tasks.
    memory_limit: int
    max_spill: int
    """Limit for results that Dask spills to disk. 0 means unlimited."""
    local_directory: str
    confinement: Confinement | None
    """The worker's own restrictions, which each task process tightens further."""
    migration_directory: str
    """Contains the directories of migratable task processes. Empty if migration is unavailable."""

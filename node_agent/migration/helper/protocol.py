"""Messages between an agent and its migration helper, the root process that runs CRIU for it."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from computemesh._version import __version__
from computemesh.protocol.base import Message

MAX_MESSAGE_SIZE = 2**17
"""Limit in bytes. Manifests (a process's requirements) and snapshots are passed as file descriptors."""


class OpenSession(Message, frozen=True, tag="open-session"):
    """First message of an agent that runs tasks. The helper replies with `HelperReady` or rejects the connection."""

    container: msgspec.Raw
    """The container configuration. It is decoded after the version check, because its fields may change."""
    version: str = __version__


class ReplaySnapshot(Message, frozen=True, tag="replay-snapshot"):
    """Request to verify a stored snapshot and sign it for a target node. Uses a connection of its own.

    The helper reads the stored records from the attached stream and writes the signed records back to it.
    """

    cluster: str
    name: str
    """Name of the task process."""
    snapshot_id: str
    transfer_id: str
    nonce: str
    """The value that the target's helper chose for this migration."""
    version: str = __version__


class Operation(StrEnum):
    """An operation on a task process. The `HelperClient` method of the same name documents each."""

    LAUNCH = "launch"
    RENAME = "rename"
    IS_ALIVE = "is-alive"
    REMOVE = "remove"
    SUSPEND = "suspend"
    RESUME = "resume"
    INTERRUPT = "interrupt"
    KILL = "kill"
    INSPECT = "inspect"
    DUMP = "dump"
    SEND = "send"
    SNAPSHOT = "snapshot"
    PREPARE = "prepare"
    CHECK = "check"
    RECEIVE = "receive"
    RESTORE = "restore"
    RESTORE_GPU = "restore-gpu"
    RELEASE = "release"


class TaskRequest(Message, frozen=True, tag="task-request"):
    """Request for an operation on the task process `name`."""

    operation: Operation
    name: str
    argument: str = ""
    """The new name for RENAME, the target's nonce for SEND, or the snapshot ID for SNAPSHOT."""
    post_copy: bool = False  # Whether the process resumes on the target before its memory has arrived.


class Inspection(msgspec.Struct, frozen=True):
    """Result of INSPECT."""

    memory: int
    """Size of the process memory in bytes."""
    uses_gpu: bool
    supports_post_copy: bool


class RestoredProcess(msgspec.Struct, frozen=True):
    """Result of RESTORE."""

    pid: int
    fault_handler_pid: int  # The process that loads the restored memory on demand.


class HelperReady(Message, frozen=True, tag="helper-ready"):
    """Notification that the session is open."""

    pid: int
    task_uid: int
    criu_version: str
    gpu_support: str
    """A sentence for ``mesh doctor`` on whether GPU tasks can migrate."""


class TaskExited(Message, frozen=True, tag="task-exited"):
    """Notification that a task process has exited."""

    name: str
    returncode: int
    cpu_seconds: float
    reason: str = ""
    """Set if the migration caused the exit, so that it does not count as a failure of the task."""
    disk_usage: int = 0
    """Bytes used by all tasks, if the process was killed for exceeding the disk limit."""

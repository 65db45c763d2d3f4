"""Live migration and snapshots of running tasks with CRIU. Linux only.

Each migratable task runs in its own `container`. A root service, the `helper`, starts, dumps and restores it. The
agent's `manager` follows the scheduler's commands and relays the signed dumps to other agents.

A process migrates from the *source* node to the *target* node. An *image* is a file that CRIU writes. A *dump* is a
process's images and task directory, and a *snapshot* is a stored dump.

A *manifest* lists the requirements that the target must meet, such as CPU features and libraries. With *post-copy*, the
process resumes on the target before its memory has arrived. A worker *adopts* a restored process when it uses that
process for the task instead of starting a new one.
"""

from computemesh.exceptions import ComputeMeshError


class MigrationError(ComputeMeshError):
    """A migration or snapshot failed. The message is a lowercase clause that callers embed in a sentence."""


class NotMigratableError(MigrationError):
    """The task cannot migrate to any node in its current state."""


class TransferRejectedError(MigrationError):
    """The other node rejected the transfer."""

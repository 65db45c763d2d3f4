"""Live migration and snapshots of running tasks. Linux only.

CRIU (Checkpoint/Restore In Userspace) saves a running process to files. These processes take part:

- The *agent* routes each command to its cluster (`manager`), and relays signed dumps to other agents (`cluster`).
- The *migration service* is a root daemon (`helper.daemon`). It forks a *helper* for each allocation of an agent.
- The helper starts, dumps and restores task processes (`helper.server`).
- Each *task process* runs in its own namespaces, called a *container*. It has a *name* such as ``m-0123abcd``.
- The *fault handler* loads the memory of a restored process on demand (`postcopy.fault_handler`).
- The *page server* is the CRIU process that sends memory to another node's fault handler (`postcopy.session`).
- The *writer* stores one snapshot on disk (`snapshots.writer`).

The modules share these terms:

- A process migrates from the *source* node to the *target* node.
- The *task directory* holds a task's files and its messages to and from the worker.
- An *image* is a file that CRIU writes. A *dump* is the images and the task directory. A *snapshot* is a stored dump.
- A *manifest* lists the requirements that the target must meet, such as CPU features and libraries.
- A *transfer* sends a dump to another agent as a sequence of *records* (`transfer.stream`).
- The *nonce* is a random value from the target. It makes a signature valid for only one transfer (`transfer.hmac`).
- The *handoff* is the message with which the source gives up the right to resume its copy (`transfer.protocol`).
- With *post-copy*, the process resumes on the target before its memory has arrived.
- A worker *adopts* a restored process when it uses that process for the task instead of starting a new one.
"""

from computemesh.exceptions import ComputeMeshError


class MigrationError(ComputeMeshError):
    """A migration or snapshot failed. The message is a lowercase clause that callers embed in a sentence."""


class NotMigratableError(MigrationError):
    """The task cannot migrate to any node in its current state."""


class TransferRejectedError(MigrationError):
    """The other node rejected the transfer."""

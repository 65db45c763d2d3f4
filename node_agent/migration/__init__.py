"""Running tasks that move to another machine: movable capsules, and CRIU, which saves them and makes them anew."""

from computemesh.exceptions import ComputeMeshError


class MigrationError(ComputeMeshError):
    """Something cannot move, or not from or to this machine: why, in words for whoever waits for it."""


class NotMigratableError(MigrationError):
    """What a task does keeps it where it is: no other machine could take it either."""


class TransferRejectedError(MigrationError):
    """The other machine says why it does not take, or do, something."""

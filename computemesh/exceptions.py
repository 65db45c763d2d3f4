"""Exceptions that ComputeMesh raises to its users.

::

    ComputeMeshError
    ├── InvalidRequirementError
    ├── InvalidJobError
    ├── ConfigurationError
    ├── DriverError
    │   ├── DriverUnreachableError
    │   │   ├── NoLeaderError
    │   │   └── OutcomeUnknownError
    │   ├── AuthenticationError
    │   ├── ClusterStartError
    │   └── RequestRejectedError
    ├── NotConnectedError
    ├── AgentNotRunningError
    ├── JobNotFoundError
    ├── JobFailedError
    │   └── IncompleteAnswersError
    ├── SerializationError
    ├── WorkspaceError
    ├── TaskInterruptedError
    │   └── SchedulerRestartedError
    ├── TaskDiedError
    ├── QuorumError
    └── MultipleTasksFailedError

The CLI prints only the message, so it must say what failed and what to do next. This module must not import third-party
packages, because the installer uses it before they exist.
"""

from __future__ import annotations

from collections.abc import Sequence


class ComputeMeshError(Exception):
    """Base class of all errors that a user can act on."""


class InvalidRequirementError(ComputeMeshError, ValueError):
    """A task requirement or option is invalid."""


class InvalidJobError(ComputeMeshError, ValueError):
    """A batch job has an invalid payload, file or option."""


class ConfigurationError(ComputeMeshError, ValueError):
    """A setting, command option or configuration file is invalid."""


class DriverError(ComputeMeshError):
    """A request to the driver failed."""


class DriverUnreachableError(DriverError, ConnectionError):
    """No driver responds at the address."""


class NoLeaderError(DriverUnreachableError):
    """A driver responds, but no leader does. The request was not processed."""


class OutcomeUnknownError(DriverUnreachableError):
    """The connection failed after a request was sent. The driver may have processed the request."""


class AuthenticationError(DriverError):
    """A certificate is missing, untrusted, expired, revoked or has the wrong role."""


class ClusterStartError(DriverError):
    """The user's environment cannot be built on the mesh, or the cluster's scheduler does not start."""


class RequestRejectedError(DriverError):
    """The driver rejected a request.

    Attributes
    ----------
    status : int
        HTTP status code of the response.
    """

    def __init__(self, message: str, status: int = 400) -> None:
        super().__init__(message)
        self.status = status


class NotConnectedError(ComputeMeshError):
    """No mesh was specified, and this machine has no credentials for one."""


class AgentNotRunningError(ComputeMeshError):
    """No agent is running with this home directory."""


class JobNotFoundError(ComputeMeshError, LookupError):
    """The job does not exist, or its results were released."""


class JobFailedError(ComputeMeshError):
    """A task of a batch job failed or was cancelled."""


class IncompleteAnswersError(JobFailedError):
    """Some items of `computemesh.generate` or `computemesh.embed` have no answer.

    Attributes
    ----------
    job : str
        The ID of the job.
    failed : list of int
        The positions of these items.
    results : object
        The value that the function would have returned, with None or NaN for these items.
    """

    job: str
    failed: list[int]
    results: object


class SerializationError(ComputeMeshError, TypeError):
    """A variable, function or file cannot be sent to a node."""


class WorkspaceError(ComputeMeshError):
    """A task used a path of the client that its node cannot access.

    This is not an `OSError`, because some libraries treat those as a missing file and continue with wrong data.
    """

    def _render_traceback_(self) -> list[str]:
        """Make IPython omit the traceback, which leads through the internals of libraries."""
        return [f"{type(self).__name__}: {self}"]


class TaskInterruptedError(ComputeMeshError):
    """A cell or task was interrupted, was cancelled or timed out."""


class SchedulerRestartedError(TaskInterruptedError):
    """The cluster's scheduler was restarted, and a value, a call or an object such as a queue did not survive that."""


class TaskDiedError(ComputeMeshError, RuntimeError):
    """A task's process exited without a result, or the result cannot be sent."""


class QuorumError(ComputeMeshError):
    """Too few replicas of a task returned the same result."""


class MultipleTasksFailedError(ComputeMeshError):
    """Several tasks of one cell or map failed.

    Attributes
    ----------
    errors : tuple of BaseException
        Exception of each failed task, in input order.
    """

    def __init__(self, message: str, errors: Sequence[BaseException]) -> None:
        super().__init__(message)
        self.errors = tuple(errors)

    def __reduce__(self) -> tuple[type[MultipleTasksFailedError], tuple[str, tuple[BaseException, ...]]]:
        return type(self), (str(self), self.errors)

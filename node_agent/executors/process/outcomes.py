"""Decide whether a task succeeds, fails or is rescheduled, based on how its process ended."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from computemesh.exceptions import ComputeMeshError, TaskDiedError, TaskInterruptedError
from computemesh.utils.formatting import format_exit

SIGNAL_HINTS = {
    "SIGKILL": "The node probably ran out of memory, or a user on the node killed the process.",
    "SIGSEGV": "Native code accessed invalid memory.",
    "SIGBUS": "Native code accessed a mapped file or memory that no longer exists.",
    "SIGILL": "Native code used an instruction that this node's CPU does not support.",
    "SIGABRT": "Native code called abort().",
    "SIGFPE": "Native code divided by zero.",
}


class StopReason(StrEnum):
    """Why a task was asked to stop early."""

    NONE = ""
    CANCEL = "cancel"
    """The scheduler released the task from this worker."""
    INTERRUPT = "interrupt"
    """The user interrupted the task."""
    KILL = "kill"
    """The user or an administrator killed the task."""
    TIMEOUT = "timeout"
    """The task exceeded its timeout."""


@dataclass(frozen=True, slots=True)
class Returned:
    """The process sent the task's result or exception."""


@dataclass(frozen=True, slots=True)
class Interrupted:
    """The task ended with a KeyboardInterrupt."""

    traceback: str


@dataclass(frozen=True, slots=True)
class NoResult:
    """The task called `sys.exit`, or serialization failed. `reason` completes the sentence "The task ..."."""

    reason: str


@dataclass(frozen=True, slots=True)
class Died:
    """The process exited without a result. `code` is negative for a signal, and None if unknown."""

    code: int | None


@dataclass(frozen=True, slots=True)
class NeverStarted:
    """The task was stopped while it was waiting for a process."""


@dataclass(frozen=True, slots=True)
class NotOnNode:
    """The process migrated away, never arrived, or was lost through no fault of the task."""


ProcessOutcome = Returned | Interrupted | NoResult | Died | NeverStarted | NotOnNode


@dataclass(frozen=True, slots=True)
class Deliver:
    """Pass the task's result or exception to Dask."""


@dataclass(frozen=True, slots=True)
class Reschedule:
    """Return the task to the scheduler without counting a failure."""


@dataclass(frozen=True, slots=True)
class Fail:
    """Fail the task with `error`."""

    error: ComputeMeshError


TaskAction = Deliver | Reschedule | Fail


def choose_action(
    outcome: ProcessOutcome, stop_reason: StopReason, node: str, timeout: float | None, grace_period: float
) -> TaskAction:
    """Decide how to complete a task. `node`, `timeout` and `grace_period` (seconds) only appear in error messages."""
    if stop_reason is StopReason.CANCEL or (stop_reason is StopReason.NONE and isinstance(outcome, NotOnNode)):
        return Reschedule()
    if isinstance(outcome, Returned):
        return Deliver()
    if isinstance(outcome, NeverStarted):
        return Fail(TaskInterruptedError(f"Interrupted on {node} before the task started."))
    if isinstance(outcome, NoResult):
        return Fail(TaskDiedError(f"The task on {node} {outcome.reason}"))
    if stop_reason is StopReason.NONE:
        if isinstance(outcome, Interrupted):
            return Fail(TaskInterruptedError(f"The task on {node} raised KeyboardInterrupt."))
        code = outcome.code if isinstance(outcome, Died) else None
        return Fail(TaskDiedError(f"The task process on {node} {describe_exit(code)}"))
    timed_out = stop_reason is StopReason.TIMEOUT
    message = f"Timed out on {node} after {timeout:g} s." if timed_out else f"Interrupted on {node}."
    if isinstance(outcome, Interrupted):
        return Fail(TaskInterruptedError(message))
    if stop_reason is StopReason.KILL:
        message = f"The task on {node} was killed on request."
    else:
        message += f" The task did not stop within {grace_period:g} s and was killed."
    return Fail(TaskInterruptedError(f"{message} Its variables are lost."))


def describe_exit(code: int | None) -> str:
    """Describe an exit code and its likely cause, completing the sentence "The process ..."."""
    if code is None:
        return "exited without a result."
    if code >= 0:
        return f"{format_exit(code)} without a result. The task or a library may have called os._exit()."
    text = format_exit(code)
    return f"{text}. {SIGNAL_HINTS.get(text.split()[-1], '')}".rstrip()

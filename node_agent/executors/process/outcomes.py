"""What the end of a capsule means for its task: one pure decision over how it ended and what was asked of it."""

from __future__ import annotations

import signal
from dataclasses import dataclass
from enum import StrEnum

from computemesh.exceptions import ComputeMeshError, TaskDiedError, TaskInterruptedError


class StopReason(StrEnum):
    """Why somebody wanted a task to end before its time."""

    NONE = ""
    CANCEL = "cancel"
    """The scheduler no longer wants the key here."""
    INTERRUPT = "interrupt"
    """The user interrupted it."""
    KILL = "kill"
    """The user, or an administrator, ended it at once."""
    TIMEOUT = "timeout"
    """It ran out of its time."""


@dataclass(frozen=True, slots=True)
class Returned:
    """The capsule sent a value."""


@dataclass(frozen=True, slots=True)
class Interrupted:
    """A KeyboardInterrupt went through the task's frames."""

    traceback: str


@dataclass(frozen=True, slots=True)
class NoResult:
    """The capsule lives but has no value to send."""

    reason: str


@dataclass(frozen=True, slots=True)
class Died:
    """The process ended without a word; `code` as in `subprocess`: negative for a signal, None when unknown."""

    code: int | None


@dataclass(frozen=True, slots=True)
class NeverStarted:
    """It was still waiting for a capsule."""


@dataclass(frozen=True, slots=True)
class NotOnNode:
    """Its process is not here: it went on on another machine, or did not come from there, or was lost without blame."""


ProcessOutcome = Returned | Interrupted | NoResult | Died | NeverStarted | NotOnNode


@dataclass(frozen=True, slots=True)
class Deliver:
    """The task finished; hand on what it sent."""


@dataclass(frozen=True, slots=True)
class Reschedule:
    """The scheduler decides anew; nothing is to be blamed."""


@dataclass(frozen=True, slots=True)
class Fail:
    """The task erred with `error`."""

    error: ComputeMeshError


TaskAction = Deliver | Reschedule | Fail

LOST = "what it had bound is lost"


def choose_action(
    outcome: ProcessOutcome, stop_reason: StopReason, node: str, timeout: float | None, grace_period: float
) -> TaskAction:
    """Decide what a task's end means.

    `limit` is the task's own time limit in seconds, `grace` how long it was given after an interrupt.
    """
    if stop_reason is StopReason.CANCEL or (stop_reason is StopReason.NONE and isinstance(outcome, NotOnNode)):
        return Reschedule()
    if isinstance(outcome, Returned):
        return Deliver()
    if isinstance(outcome, NeverStarted):
        return Fail(TaskInterruptedError(f"Interrupted on {node} before it had started"))
    if isinstance(outcome, NoResult):
        return Fail(TaskDiedError(f"The task on {node} {outcome.reason}"))
    if isinstance(outcome, Interrupted):
        if stop_reason is StopReason.TIMEOUT:
            return Fail(TaskInterruptedError(f"Ran out of its time on {node}: stopped after {timeout:g} s"))
        if stop_reason is StopReason.NONE:
            return Fail(TaskInterruptedError(f"The task on {node} raised KeyboardInterrupt by itself"))
        return Fail(TaskInterruptedError(f"Interrupted on {node}"))
    if stop_reason is StopReason.INTERRUPT:
        return Fail(
            TaskInterruptedError(
                f"Interrupted on {node}; it did not stop within {grace_period:g} s and was ended: {LOST}"
            )
        )
    if stop_reason is StopReason.KILL:
        return Fail(TaskInterruptedError(f"Ended on {node} at once, as asked: {LOST}"))
    if stop_reason is StopReason.TIMEOUT:
        text = f"Ran out of its time on {node}: after {timeout:g} s it did not stop within {grace_period:g} s and was ended"
        return Fail(TaskInterruptedError(f"{text}: {LOST}"))
    return Fail(
        TaskDiedError(
            f"The task's process on {node} {describe_exit(outcome.code if isinstance(outcome, Died) else None)}"
        )
    )


def describe_exit(code: int | None) -> str:
    """Return an exit code in words, such as ``was killed by SIGSEGV (…)``."""
    if code is None:
        return "is gone without a result"
    if code >= 0:
        return f"ended with exit code {code} before it had a result (os._exit, or a library that ends the process)"
    try:
        name = signal.Signals(-code).name
    except ValueError:
        name = f"signal {-code}"
    hint = SIGNAL_HINTS.get(name, "")
    return f"was killed by {name}{hint}"


SIGNAL_HINTS = {
    "SIGKILL": ": most often the node was out of memory; else somebody ended it there",
    "SIGSEGV": ": compiled code touched memory that is not its own",
    "SIGBUS": ": compiled code read a file or memory that is no longer there",
    "SIGILL": ": compiled code uses instructions that this node's CPU does not have",
    "SIGABRT": ": compiled code called abort()",
    "SIGFPE": ": compiled code divided by zero",
}

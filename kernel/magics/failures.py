"""Makes the exception that a failed cell raises in the notebook."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from distributed import KilledWorker

from computemesh.exceptions import MultipleTasksFailedError, TaskDiedError, TaskInterruptedError
from computemesh.kernel.remote.cell import RunOutcome
from computemesh.kernel.remote.tracebacks import RenderedTraceback, format_traceback
from computemesh.kernel.serialization.pickler import unpack

MAX_TRACEBACKS = 3
"""Tracebacks shown when several runs failed."""


def build_exception(
    failures: Sequence[tuple[int, RunOutcome | BaseException]],
    total: int,
    format_filename: Callable[[str], str],
    namespace: dict[str, Any],
    timeout: float | None,
) -> BaseException:
    """Return what to raise: one failure's own exception, else a `MultipleTasksFailedError` that holds them all.

    `numbered` are the runs that failed, with their numbers.
    """
    failed = [outcome for _, outcome in failures]
    errors = [_to_exception(outcome, namespace, timeout) for outcome in failed]
    tracebacks = [
        _format_failure(outcome, error, format_filename) for outcome, error in zip(failed, errors, strict=True)
    ]
    if len(failed) == 1:
        error = errors[0]
        lines = tracebacks[0]
        if total > 1:
            lines = [*lines, f"1 of {total} runs failed{_which(failures[0][0])}."]
        return _attach_traceback(error, lines)
    first, location = errors[0], _node(failed[0])
    message = f"{len(failed)} of {total} runs failed; the first{location}: {type(first).__name__}: {first}"
    report = [
        line
        for (index, _), text in zip(failures[:MAX_TRACEBACKS], tracebacks, strict=False)
        for line in (f"Failed{_which(index)}:", *text, "")
    ]
    if len(failed) > MAX_TRACEBACKS:
        report.append(f"and {len(failed) - MAX_TRACEBACKS} more; all are in the exception's `.errors`")
    return _attach_traceback(
        MultipleTasksFailedError(message, errors),
        [*report, f"MultipleTasksFailedError: {len(failed)} of {total} runs failed"],
    )


def _to_exception(
    outcome: RunOutcome | BaseException, namespace: dict[str, Any], timeout: float | None
) -> BaseException:
    if not isinstance(outcome, RunOutcome):
        return _translate_dask_error(outcome)
    failure = outcome.failure
    if failure is None:
        return TaskDiedError(f"A run on node {outcome.node} ended without a result")
    if outcome.timed_out:
        return TaskInterruptedError(f"A run on node {outcome.node} took longer than its {timeout:g} s and was stopped")
    if outcome.interrupted:
        return TaskInterruptedError(f"A run was interrupted on node {outcome.node}")
    if failure.exception:
        try:
            error = unpack(failure.exception, namespace)
        except Exception:  # its class may not exist here, or refuse its own arguments
            error = None
        if isinstance(error, BaseException):
            return error
    return MultipleTasksFailedError(
        f"{failure.type_name}: {failure.message} (on node {failure.node}; the exception cannot travel)", ()
    )


def _translate_dask_error(error: BaseException) -> BaseException:
    if isinstance(error, KilledWorker):
        return TaskDiedError(_describe_killed_worker(error))
    if isinstance(error, ModuleNotFoundError) and "computemesh" in str(error):
        return TaskDiedError("The nodes of this cluster have no computemesh installed: install it there as here")
    return error


def _describe_killed_worker(error: KilledWorker) -> str:
    details = " ".join(getattr(error, "__notes__", ())) or f"The last one was on node {error.last_worker.name}."
    memory = " Perhaps it needs more memory than they have." if "SIGKILL" in details or "SIG" not in details else ""
    return (
        f"{error.task} ended each worker that ran it, {error.allowed_failures + 1} in a row. {details}{memory} "
        f"`mesh task {error.task}` shows all that ran"
    )


def _format_failure(
    outcome: RunOutcome | BaseException, error: BaseException, format_filename: Callable[[str], str]
) -> list[str]:
    if isinstance(outcome, RunOutcome) and outcome.failure is not None and not isinstance(error, TaskInterruptedError):
        hint = _missing_file_hint(error, outcome.node)
        return [*format_traceback(outcome.failure, format_filename), *([hint] if hint else [])]
    return [f"{type(error).__name__}: {error}"]


def _missing_file_hint(error: BaseException, node: str) -> str:
    """Return what to do about a file that is here and not on the node; empty for all other errors."""
    if not isinstance(error, FileNotFoundError) or not isinstance(error.filename, str) or not error.filename:
        return ""
    try:
        exists = Path(error.filename).exists()
    except (OSError, ValueError):
        return ""
    if not exists:
        return ""
    name = error.filename
    return (
        f"{name} is on this machine and not on node {node}: send it along with `%%mesh --file {shlex.quote(name)}`, or "
        f"once for all with `mesh.upload({name!r})`"
    )


def _which(index: int) -> str:
    return f": run {index}, counted from 0"


def _node(outcome: RunOutcome | BaseException) -> str:
    return f", on node {outcome.node}" if isinstance(outcome, RunOutcome) else ""


def _attach_traceback(error: BaseException, lines: list[str]) -> BaseException:
    try:
        error._render_traceback_ = RenderedTraceback(lines)  # type: ignore[attr-defined]
        error.add_note("\n".join(["On the mesh:", *lines]))
    except (AttributeError, TypeError):
        # An exception with slots is shown as Python shows it.
        pass
    return error

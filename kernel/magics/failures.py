"""Conversion of failed runs into the exception that the cell raises.

A *run* is one execution of a cell, such as one iteration of ``%%mesh for``.
"""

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
from computemesh.utils.errors import log_and_suppress

MAX_TRACEBACKS = 3


def build_exception(
    failures: Sequence[tuple[int, RunOutcome | BaseException]],
    total: int,
    format_filename: Callable[[str], str],  # returns a label such as "Cell In[3]"
    namespace: dict[str, Any],
    timeout: float | None,
) -> BaseException:
    """Return the original exception for one failure, or a `MultipleTasksFailedError` for several.

    `failures` holds (run index, outcome) pairs.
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
            lines = [*lines, f"1 of {total} runs failed: run {failures[0][0]} (zero-based)."]
        return _attach_traceback(error, lines)
    first = errors[0]
    location = f" (on node {failed[0].node})" if isinstance(failed[0], RunOutcome) else ""
    message = f"{len(failed)} of {total} runs failed. First error{location}: {type(first).__name__}: {first}"
    report = [
        line
        for (index, _), text in zip(failures[:MAX_TRACEBACKS], tracebacks, strict=False)
        for line in (f"Run {index} (zero-based) failed:", *text, "")
    ]
    if len(failed) > MAX_TRACEBACKS:
        report.append(f"... and {len(failed) - MAX_TRACEBACKS} more. See the exception's `errors` attribute.")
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
        return TaskDiedError(f"A run on node {outcome.node} returned no result.")
    if outcome.timed_out:
        return TaskInterruptedError(f"A run on node {outcome.node} timed out after {timeout:g} s.")
    if outcome.interrupted:
        return TaskInterruptedError(f"A run was interrupted on node {outcome.node}.")
    if failure.exception:
        # The exception class may be missing locally, or its constructor may reject the pickled arguments.
        with log_and_suppress(Exception):
            error = unpack(failure.exception, namespace)
            if isinstance(error, BaseException):
                return error
    return MultipleTasksFailedError(
        f"{failure.type_name}: {failure.message} (on node {failure.node}; the exception is not serializable)", ()
    )


def _translate_dask_error(error: BaseException) -> BaseException:
    if isinstance(error, KilledWorker):
        return TaskDiedError(_describe_killed_worker(error))
    if isinstance(error, ModuleNotFoundError) and "computemesh" in str(error):
        return TaskDiedError("The workers of this cluster cannot import computemesh. Install it on every worker.")
    return error


def _describe_killed_worker(error: KilledWorker) -> str:
    details = " ".join(getattr(error, "__notes__", ())) or f"The last worker was on node {error.last_worker.name}."
    # The out-of-memory killer sends SIGKILL, so any other signal rules it out.
    memory = " The task may have run out of memory." if "SIGKILL" in details or "SIG" not in details else ""
    return (
        f"Every worker that ran {error.task} died, {error.allowed_failures + 1} in a row. {details}{memory} "
        f"`mesh task {error.task}` lists the attempts."
    )


def _format_failure(
    outcome: RunOutcome | BaseException, error: BaseException, format_filename: Callable[[str], str]
) -> list[str]:
    if isinstance(outcome, RunOutcome) and outcome.failure is not None and not isinstance(error, TaskInterruptedError):
        hint = _missing_file_hint(error, outcome.node)
        return [*format_traceback(outcome.failure, format_filename), *([hint] if hint else [])]
    return [f"{type(error).__name__}: {error}"]


def _missing_file_hint(error: BaseException, node: str) -> str:
    """Return an upload hint if `error` is about a file that exists locally, otherwise an empty string."""
    if not isinstance(error, FileNotFoundError) or not isinstance(error.filename, str) or not error.filename:
        return ""
    name = error.filename
    try:
        if not Path(name).exists():
            return ""
    except (OSError, ValueError):  # The name is not a usable path on this machine.
        return ""
    return (
        f"{name} exists locally but not on node {node}. Upload it with `%%mesh --file {shlex.quote(name)}`, "
        f"or for all cells with `mesh.upload({name!r})`."
    )


def _attach_traceback(error: BaseException, lines: list[str]) -> BaseException:
    # Exceptions that reject new attributes keep their default traceback.
    with log_and_suppress(AttributeError, TypeError):
        error._render_traceback_ = RenderedTraceback(lines)  # type: ignore[attr-defined]
        error.add_note("\n".join(["Remote traceback:", *lines]))
    return error

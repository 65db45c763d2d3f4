"""Subcommands of the ``%mesh`` line magic."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from computemesh.kernel.remote.source import InvalidCellError

if TYPE_CHECKING:
    # The client is imported lazily to keep completion and help fast.
    from computemesh.kernel.magics.handle import MeshJob


COMMANDS = {
    "status": ("", "show the current connection (default)"),
    "nodes": ("", "list the nodes"),
    "connect": ("[ADDRESS]", "connect to the configured mesh, or to the Dask scheduler at ADDRESS"),
    "jobs": ("", "list this notebook's cells and submitted jobs"),
    "why": ("[KEY | JOB | VARIABLE]", "explain a task's placement (default: the latest cell)"),
    "task": ("[KEY | JOB | VARIABLE]", "list a task's attempts (default: the latest cell)"),
    "cancel": ("[JOB]", "cancel a cell job (default: the latest running job)"),
    "help": ("", "show this help"),
}
"""Optional argument and help text of each subcommand."""


class JobTable:
    """Output of ``%mesh jobs``: cell jobs, followed by the jobs of `mesh.jobs`."""

    def __init__(self, cells: Sequence[MeshJob], submitted: Sequence[Any]) -> None:
        self.cells = tuple(cells)
        self.submitted = submitted

    def __repr__(self) -> str:
        lines = [f"{job.number:>4}  {job.status:<9}  {job.title[:50]:<50}  {job._describe()}" for job in self.cells]
        parts = ["\n".join(["Cell jobs:", *lines])] if lines else []
        if self.submitted:
            parts.append(f"Submitted with mesh.submit and mesh.map (`mesh.jobs()`):\n{self.submitted!r}")
        return "\n\n".join(parts) or "This notebook has no jobs."


def run_command(line: str, namespace: Mapping[str, Any] = MappingProxyType({})) -> object:
    """Run a subcommand and return the object to display. Raise `InvalidCellError` for usage errors."""
    try:
        command, *arguments = shlex.split(line) or ["status"]
    except ValueError as error:
        raise InvalidCellError(f"%mesh {line}: {error}") from None
    if command in {"help", "-h", "--help"}:
        print(format_line_help())
        return None
    if command not in COMMANDS:
        raise InvalidCellError(
            f"%mesh {line}: unknown command `{command}`. Choose from {', '.join(COMMANDS)}. "
            "To run a cell on the mesh, use two percent signs: `%%mesh`."
        )
    _check_argument_count(command, arguments)
    from computemesh.kernel.client.connection import connect, get_mesh

    if command == "status":
        return get_mesh()
    if command == "nodes":
        return get_mesh().nodes()
    if command == "connect":
        return connect(*arguments)
    if command == "jobs":
        from computemesh.kernel.client.jobs import jobs

        return JobTable(_list_cell_jobs(), jobs())
    if command == "why":
        return get_mesh().why(_resolve_task(command, arguments, namespace))
    if command == "task":
        from computemesh.kernel.client.submit import executions

        return executions(_resolve_task(command, arguments, namespace))
    return _cancel_job(arguments, namespace)


def format_line_help() -> str:
    """Format the output of ``%mesh help``, which covers both magics."""
    from computemesh.kernel.magics.arguments import format_help

    lines = [f"  %mesh {name + ' ' + argument:<28} {text}" for name, (argument, text) in COMMANDS.items()]
    return "\n".join(["Line magic:", *lines, "", "Cell magic:", format_help()])


def _check_argument_count(command: str, arguments: Sequence[str]) -> None:
    argument, _ = COMMANDS[command]
    if len(arguments) > (1 if argument else 0):
        usage = f"%mesh {command} {argument}".rstrip()
        raise InvalidCellError(f"%mesh {command}: too many arguments ({len(arguments)}). Usage: {usage}")


def _resolve_task(command: str, arguments: Sequence[str], namespace: Mapping[str, Any]) -> Any:
    """Resolve the argument as a variable name, a job number or a task key, in that order."""
    cells = _list_cell_jobs()
    if not arguments:
        if not cells:
            raise InvalidCellError(
                f"%mesh {command}: no cell has been submitted yet. Pass a task key or the name of a future."
            )
        return cells[-1]
    text = arguments[0]
    if _is_future_or_job(namespace.get(text)):
        return namespace[text]
    return next((job for job in cells if text == str(job.number)), text)


def _list_cell_jobs() -> list[MeshJob]:
    from computemesh.kernel.magics.handle import list_cell_jobs

    return list_cell_jobs()


def _is_future_or_job(value: object) -> bool:
    from distributed import Future

    from computemesh.kernel.magics.handle import is_job

    return isinstance(value, Future | list) or is_job(value)  # `Mesh.query_task` rejects a list with a hint.


def _resolve_job(text: str, namespace: Mapping[str, Any]) -> MeshJob:
    jobs = {job.number: job for job in _list_cell_jobs()}
    text = next((str(number) for number, job in jobs.items() if job is namespace.get(text)), text)
    if not text.isdecimal() or int(text) not in jobs:
        numbers = ", ".join(map(str, jobs)) or "none"
        raise InvalidCellError(
            f"%mesh: unknown cell job {text!r}. Known cell jobs: {numbers} (see `%mesh jobs`). "
            f"To cancel a job from mesh.submit or mesh.map, use `mesh.job({text!r}).cancel()`."
        )
    return jobs[int(text)]


def _cancel_job(arguments: Sequence[str], namespace: Mapping[str, Any]) -> object:
    if arguments:
        job = _resolve_job(arguments[0], namespace)
        if job.done():
            raise InvalidCellError(f"%mesh cancel: job {job.number} is no longer running ({job.status}).")
    else:
        running = [job for job in _list_cell_jobs() if not job.done()]
        if not running:
            raise InvalidCellError("%mesh cancel: no cell job is running.")
        job = running[-1]
    job.cancel()
    print(f"Job {job.number} is being cancelled.")
    return None

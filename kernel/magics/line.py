"""``%mesh``: the line magic, which asks about the mesh and about this notebook's jobs."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from computemesh.kernel.remote.source import InvalidCellError

if TYPE_CHECKING:
    # A kernel that loads the extension at its start should not wait for Dask's client.
    from computemesh.kernel.magics.handle import MeshJob

COMMANDS = {
    "status": "the mesh in use, as plain %mesh",
    "nodes": "its nodes",
    "connect": "connect [ADDRESS]: to the mesh known here, or to a Dask scheduler",
    "jobs": "this notebook's cells on the mesh",
    "why": "why [KEY, JOB or a future's name]: where it runs and why there, or why it does not; else the last cell",
    "task": "task [KEY, JOB or a future's name]: all its executions, with what became of each; else the last cell",
    "cancel": "cancel [JOB]: stop a job, by default the last that runs",
    "help": "this, and the options of %%mesh",
}


class JobTable:
    """A notebook's cells on the mesh, and what `mesh.jobs` knows; shows itself as text."""

    def __init__(self, cells: Sequence[MeshJob], submitted: Sequence[Any]) -> None:
        self.cells = tuple(cells)
        self.submitted = submitted

    def __repr__(self) -> str:
        lines = [f"{job.number:>4}  {job.status:<9}  {job.title[:50]:<50}  {job._describe()}" for job in self.cells]
        parts = ["\n".join(["Cells of this notebook:", *lines])] if lines else []
        if self.submitted:
            parts.append(f"Submitted with mesh.submit and mesh.map (`mesh.jobs()`):\n{self.submitted!r}")
        return "\n\n".join(parts) or "Nothing of this notebook is on the mesh."


def run_command(line: str, namespace: Mapping[str, Any] = MappingProxyType({})) -> Any:
    """Do what stands after ``%mesh`` and return what is to be shown; `names` are the notebook's.

    Raises:
        InvalidCellError: there is no such command, or its argument makes no sense.
        ComputeMeshError: the mesh cannot answer.
    """
    try:
        command, *arguments = shlex.split(line) or ["status"]
    except ValueError as error:
        raise InvalidCellError(f"%mesh {line}: {error}") from None
    if command in {"help", "-h", "--help"}:
        print(format_line_help())
        return None
    if command not in COMMANDS:
        raise InvalidCellError(
            f"%mesh {line}: there is no `{command}`; there are {', '.join(COMMANDS)}. A cell that is to run on the "
            "mesh begins with two percent signs: `%%mesh`"
        )
    _check_argument_count(command, arguments)
    from computemesh.kernel.client.connection import connect, get_mesh
    from computemesh.kernel.magics.handle import list_cell_jobs

    if command == "status":
        return get_mesh()
    if command == "nodes":
        return get_mesh().nodes()
    if command == "connect":
        return connect(*arguments)
    if command == "jobs":
        from computemesh.kernel.client.jobs import jobs as submitted

        return JobTable(list_cell_jobs(), submitted())
    if command == "why":
        return get_mesh().why(_resolve_task(command, arguments, namespace))
    if command == "task":
        from computemesh.kernel.display.reports import executions

        return executions(_resolve_task(command, arguments, namespace))
    return _cancel_job(arguments, namespace)


def format_line_help() -> str:
    """Return the help of both magics."""
    from computemesh.kernel.magics.arguments import format_help

    width = max(map(len, COMMANDS))
    lines = [f"  %mesh {name:<{width}}  {text}" for name, text in COMMANDS.items()]
    return "\n".join(["The line magic:", *lines, "", "The cell magic:", format_help()])


def _check_argument_count(command: str, arguments: Sequence[str]) -> None:
    least, most = {"why": (0, 1), "task": (0, 1), "connect": (0, 1), "cancel": (0, 1)}.get(command, (0, 0))
    if not least <= len(arguments) <= most:
        raise InvalidCellError(f"%mesh {command}: {COMMANDS[command]}; {len(arguments)} arguments were given")


def _resolve_task(command: str, arguments: Sequence[str], namespace: Mapping[str, Any]) -> Any:
    """Return what the mesh is to be asked about: a future or job by its variable, a job by its number, a key."""
    cells = _list_cell_jobs()
    if not arguments:
        if not cells:
            raise InvalidCellError(
                f"%mesh {command}: no cell of this notebook has run on the mesh yet; give a future's name or key"
            )
        return cells[-1]
    text = arguments[0]
    if _is_future_or_job(namespace.get(text)):
        return namespace[text]
    return next((job for job in cells if text == str(job.number)), text)


def _list_cell_jobs() -> list[MeshJob]:
    from computemesh.kernel.magics.handle import list_cell_jobs

    return list_cell_jobs()


def _is_future_or_job(value: Any) -> bool:
    from distributed import Future

    from computemesh.kernel.magics.handle import is_job

    return isinstance(value, Future | list) or is_job(value)


def _resolve_job(text: str, namespace: Mapping[str, Any]) -> MeshJob:
    jobs = {job.number: job for job in _list_cell_jobs()}
    text = next((str(number) for number, job in jobs.items() if job is namespace.get(text)), text)
    if not text.isdecimal() or int(text) not in jobs:
        numbers = ", ".join(map(str, jobs)) or "none"
        raise InvalidCellError(
            f"%mesh: no cell of this notebook has job {text!r}; there are {numbers}: see `%mesh jobs`. What "
            f"mesh.submit and mesh.map have sent ends with `mesh.job({text!r}).cancel()`"
        )
    return jobs[int(text)]


def _cancel_job(arguments: Sequence[str], namespace: Mapping[str, Any]) -> Any:
    if arguments:
        job = _resolve_job(arguments[0], namespace)
        if job.done():
            raise InvalidCellError(f"%mesh cancel {job.number}: job {job.number} has ended already ({job.status})")
    else:
        running = [job for job in _list_cell_jobs() if not job.done()]
        if not running:
            raise InvalidCellError("%mesh cancel: no cell of this notebook has a job that runs")
        job = running[-1]
    job.cancel()
    print(f"Job {job.number} is being cancelled.")
    return None

"""The notebook, cell and function definitions that a client reports with its graphs, for the dashboard."""

from __future__ import annotations

import ast
import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import PurePath
from typing import TYPE_CHECKING

from distributed.client import SourceCode

from computemesh.environments.forwarding import redact
from computemesh.kernel.remote.context import get_shell
from computemesh.models.jobs import CELL_FILENAME_PREFIX, MAX_DEFINITIONS, FunctionDefinition

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

MAX_TITLE_LENGTH = 120
MAX_DEFINITION_LENGTH = 20_000
"""Characters. The source of a longer function is not sent."""

JobLabel = tuple[SourceCode, ...]
"""A job's ID and dashboard title, encoded as the source code that Dask sends with a graph. Empty outside notebooks."""

_job_label: ContextVar[JobLabel | None] = ContextVar("job_label", default=None)


def current_job_label() -> JobLabel:
    """Return the label set by `use_job_label`, or else the name of the notebook and the number of the running cell."""
    if (label := _job_label.get()) is not None:
        return label
    shell = get_shell()
    if shell is None or not (number := get_cell_number(shell)):
        return ()
    name = get_notebook_name(shell)
    return make_job_label(number, f"{name}, cell {number}" if name else f"Cell {number}")


def make_job_label(cell_id: object, title: str) -> JobLabel:
    """Create a label from a cell's execution count or the ID of a notebook run."""
    return (SourceCode(title[-MAX_TITLE_LENGTH:], 0, 0, f"{CELL_FILENAME_PREFIX}{cell_id}"),)


@contextmanager
def use_job_label(label: JobLabel) -> Iterator[None]:
    """Label the graphs submitted in this block. A background thread needs this while other cells run."""
    token = _job_label.set(label)
    try:
        yield
    finally:
        _job_label.reset(token)


def get_cell_number(shell: InteractiveShell) -> int:
    """Return the number in the prompt of the running cell. ``execution_count`` is ahead of it in newer IPython."""
    return int(shell.displayhook.prompt_count)


def get_notebook_name(shell: InteractiveShell) -> str:
    """Return the notebook's file name as VS Code or the Jupyter server reports it, or an empty string."""
    path = shell.user_ns.get("__vsc_ipynb_file__") or os.environ.get("JPY_SESSION_NAME", "")
    return PurePath(str(path)).name


class DefinitionReporter:
    """Reports each function that the notebook defines once, so that the dashboard can show the line that failed.

    cloudpickle removes the file name from such a function, so a worker's traceback has only its name and a line number.
    """

    def __init__(self) -> None:
        self._last_cell = 0

    def take_new(self) -> list[SourceCode]:
        """Return the definitions in the cells that have run since the previous call."""
        shell = get_shell()
        if shell is None or shell.history_manager is None or (current := get_cell_number(shell)) <= self._last_cell:
            return []
        cells = shell.history_manager.input_hist_raw[self._last_cell - current :]
        self._last_cell = current
        definitions = [
            definition
            for number, text in enumerate(cells, current - len(cells) + 1)
            if "def " in text or "lambda" in text
            for definition in find_definitions(_to_python(shell, text), number)
        ]
        return [SourceCode(redact(item.source), item.line, 0, item.filename) for item in definitions[-MAX_DEFINITIONS:]]


def _to_python(shell: InteractiveShell, text: str) -> str:
    """Return a cell's code with the line numbers that it was compiled with."""
    if text.lstrip().startswith("%%"):
        magic, _, body = text.lstrip().partition("\n")
        # Other magics, such as `%%time`, number the lines of their body from 1.
        return "\n" * magic.startswith("%%mesh") + str(shell.transform_cell(body))
    return str(shell.transform_cell(text))


def find_definitions(code: str, cell: int) -> list[FunctionDefinition]:
    """Return the functions, methods and lambdas in the code of a cell. Invalid code has none."""
    lines, definitions = code.split("\n"), []
    try:
        pending: list[tuple[ast.AST, str]] = [(compile(code, "<cell>", "exec", ast.PyCF_ONLY_AST), "")]
    except (SyntaxError, ValueError, RecursionError):
        return []
    while pending:
        node, name = pending.pop()
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef | ast.Lambda):
            name = f"{name}.{getattr(node, 'name', '<lambda>')}".removeprefix(".")
            source = "\n".join(lines[node.lineno - 1 : node.end_lineno])
            if not isinstance(node, ast.ClassDef) and len(source) <= MAX_DEFINITION_LENGTH:
                definitions.append(FunctionDefinition(cell, name, node.lineno, source))
        pending += [(child, name) for child in ast.iter_child_nodes(node)]
    return sorted(definitions, key=lambda definition: definition.line)

"""Job metadata that a notebook passes to the scheduler through Dask's source code and dataset features."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field

CELL_FILENAME_PREFIX = "computemesh cell "
"""Dask sends source code entries with each graph. An entry with this filename prefix names the submitting cell."""
DEFINITION_FILENAME_PREFIX = "computemesh function "
"""Marks an entry with the source of a function that the notebook defines."""
MAX_DEFINITIONS = 1000
"""Number of function definitions that the scheduler retains for each client."""
DATASET_PREFIX = "computemesh-job "
"""Marks the published dataset of a detached job, which is a job that outlives its notebook."""


def find_source_cell(code: Iterable[object]) -> tuple[str, str]:
    """Return the ID and title of the cell that submitted a graph, or empty strings if no cell did."""
    for source in code:
        file, text = getattr(source, "filename", ""), getattr(source, "code", "")
        if isinstance(file, str) and isinstance(text, str) and file.startswith(CELL_FILENAME_PREFIX):
            return file.removeprefix(CELL_FILENAME_PREFIX), text
    return "", ""


@dataclass(frozen=True, slots=True)
class FunctionDefinition:
    """A function that a notebook cell defines."""

    cell: int
    name: str
    """Includes the enclosing classes and functions, such as ``Model.fit``."""
    line: int
    """Number of the first line of `source` in the cell."""
    source: str

    @property
    def filename(self) -> str:
        """The filename of the source code entry that carries this definition."""
        return f"{DEFINITION_FILENAME_PREFIX}{self.cell} {self.name}"

    def get_line(self, number: int) -> str:
        """Return a line of the cell, or an empty string if it is outside this function."""
        lines = self.source.split("\n")
        return lines[number - self.line] if 0 <= number - self.line < len(lines) else ""


def decode_definitions(code: Iterable[object]) -> list[FunctionDefinition]:
    """Return the function definitions among the source code entries of a graph."""
    definitions = []
    for source in code:
        file, text, line = (getattr(source, name, None) for name in ("filename", "code", "lineno_frame"))
        if isinstance(file, str) and file.startswith(DEFINITION_FILENAME_PREFIX):
            cell, _, name = file.removeprefix(DEFINITION_FILENAME_PREFIX).partition(" ")
            if cell.isdecimal() and isinstance(line, int) and isinstance(text, str):
                definitions.append(FunctionDefinition(int(cell), name, line, text))
    return definitions


@dataclass(frozen=True, slots=True)
class ClientProgress:
    """The task counts of the jobs that a notebook cell waits for. Cancelled tasks are not counted."""

    total: int = 0
    done: int = 0
    """Includes the failed tasks."""
    failed: int = 0
    running: dict[str, int] = field(default_factory=dict)
    """By node name."""
    stage: str = ""
    """The name of a running stage, if there is one."""


@dataclass(frozen=True, slots=True)
class DetachedJobRecord:
    """Metadata of a `computemesh.Job` of `count` tasks that outlives its notebook. Times are Unix timestamps."""

    id: str
    user: str
    kind: str  # ``submit``, ``map`` or the label passed to `computemesh.keep`.
    title: str
    count: int
    created_at: float
    expires_at: float

    @property
    def dataset(self) -> str:
        """The name of the job's published dataset, which encodes this record."""
        return DATASET_PREFIX + json.dumps(asdict(self), sort_keys=True)


def parse_job_record(dataset: object) -> DetachedJobRecord | None:
    """Decode a dataset name. Return None if the dataset is not a detached job."""
    if not isinstance(dataset, str) or not dataset.startswith(DATASET_PREFIX):
        return None
    try:
        fields = json.loads(dataset.removeprefix(DATASET_PREFIX))
        return DetachedJobRecord(
            str(fields["id"]), str(fields["user"]), str(fields["kind"]), str(fields["title"]), int(fields["count"]),
            float(fields["created_at"]), float(fields["expires_at"]),
        )  # fmt: skip
    except (ValueError, KeyError, TypeError):
        return None

"""Job metadata that a notebook passes to the scheduler through Dask's source code and dataset features."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass

CELL_FILENAME_PREFIX = "computemesh cell "
"""Dask sends source code entries with each graph. An entry with this filename prefix names the submitting cell."""
DATASET_PREFIX = "computemesh-job "
"""Marks the published dataset of a detached job, which is a job that outlives its notebook."""


def find_source_cell(code: Iterable[object]) -> tuple[str, str]:
    """Return the ID and first line of the cell that submitted a graph, or empty strings if no cell did."""
    for source in code:
        file, text = getattr(source, "filename", ""), getattr(source, "code", "")
        if isinstance(file, str) and isinstance(text, str) and file.startswith(CELL_FILENAME_PREFIX):
            return file.removeprefix(CELL_FILENAME_PREFIX), text
    return "", ""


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

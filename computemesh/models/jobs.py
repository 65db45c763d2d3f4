"""What a notebook tells the scheduler of its work beside the tasks: which cell sends them, and which jobs are kept."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any

CELL_FILENAME_PREFIX = "computemesh cell "
"""Begins the name of the source file that Dask's clients send with a graph, where a cell's first line is its text."""
DATASET_PREFIX = "computemesh-job "


def find_source_cell(code: Iterable[Any]) -> tuple[str, str]:
    """Return from what came with a graph which cell sent it, and its first line; empty: no notebook of ours did."""
    for source in code:
        file, text = getattr(source, "filename", ""), getattr(source, "code", "")
        if isinstance(file, str) and isinstance(text, str) and file.startswith(CELL_FILENAME_PREFIX):
            return file.removeprefix(CELL_FILENAME_PREFIX), text
    return "", ""


@dataclass(frozen=True, slots=True)
class DetachedJobRecord:
    """What the mesh remembers of a kept job. Times are seconds since the epoch, since several machines read them."""

    id: str
    user: str
    kind: str
    title: str
    count: int
    created_at: float
    expires_at: float

    @property
    def dataset(self) -> str:
        """The name of its published data set."""
        return DATASET_PREFIX + json.dumps(asdict(self), sort_keys=True)


def parse_job_record(dataset: Any) -> DetachedJobRecord | None:
    """Read the name of a published data set; None when it is none of ours."""
    if not isinstance(dataset, str) or not dataset.startswith(DATASET_PREFIX):
        return None
    try:
        fields = json.loads(dataset[len(DATASET_PREFIX) :])
        return DetachedJobRecord(
            str(fields["id"]), str(fields["user"]), str(fields["kind"]), str(fields["title"]), int(fields["count"]),
            float(fields["created_at"]), float(fields["expires_at"]),
        )  # fmt: skip
    except (ValueError, KeyError, TypeError):
        return None

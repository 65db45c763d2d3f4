"""What a notebook tells the scheduler of its work beside the tasks: which cell sends them, and which jobs are kept."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Any

CELL = "computemesh cell "
"""Begins the name of the source file that Dask's clients send with a graph, where a cell's first line is its text."""
PREFIX = "computemesh-job "


def sender_of(code: Iterable[Any]) -> tuple[str, str]:
    """Return from what came with a graph which cell sent it, and its first line; empty: no notebook of ours did."""
    for source in code:
        file, text = getattr(source, "filename", ""), getattr(source, "code", "")
        if isinstance(file, str) and isinstance(text, str) and file.startswith(CELL):
            return file.removeprefix(CELL), text
    return "", ""


@dataclass(frozen=True, slots=True)
class KeptRecord:
    """What the mesh remembers of a kept job. Times are seconds since the epoch, since several machines read them."""

    id: str
    user: str
    kind: str
    title: str
    count: int
    since: float
    until: float

    @property
    def dataset(self) -> str:
        """The name of its published data set."""
        return PREFIX + json.dumps(asdict(self), sort_keys=True)


def record_from(dataset: Any) -> KeptRecord | None:
    """Read the name of a published data set; None when it is none of ours."""
    if not isinstance(dataset, str) or not dataset.startswith(PREFIX):
        return None
    try:
        found = json.loads(dataset[len(PREFIX) :])
        return KeptRecord(
            str(found["id"]), str(found["user"]), str(found["kind"]), str(found["title"]), int(found["count"]),
            float(found["since"]), float(found["until"]),
        )  # fmt: skip
    except (ValueError, KeyError, TypeError):
        return None

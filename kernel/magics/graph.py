"""Turns the runs of a cell into Dask tasks: the ones that run it, and for ``--keep`` the ones that tell of them."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any

import dask

from computemesh.kernel.client.connection import current_job_label, use_job_label
from computemesh.kernel.client.futures import as_mesh_future
from computemesh.kernel.remote.cell import CellSpec, get_outcome, load_kept_value, run_and_keep, run_cell, run_chunk
from computemesh.kernel.remote.source import VALUE_KEY
from computemesh.kernel.serialization.blobs import MIN_SHARED_SIZE, submit_shared
from computemesh.kernel.serialization.pickler import Packed
from computemesh.models.requirements import Requirement
from computemesh.models.task_options import CheckpointOption
from computemesh.protocol.dask_extensions import REUSE_GROUP_ANNOTATION

MIN_RUNS_TO_CHUNK = 32
"""Fewer runs than that are each a task of their own."""
CHUNKS_PER_SLOT = 2
"""Stretches of its size that each slot could still take when one is cut: so the last are short, and all slots end
together (guided self-scheduling, Polychronopoulos and Kuck 1987)."""
MAX_CHUNK_SIZE, MIN_CHUNK_SIZE = 50, 4
"""Items; shorter ones only where each slot would not get one else. A stretch costs as much as an item of some
milliseconds, and one that takes long is cut on its node and spread."""


@dataclass(frozen=True, slots=True)
class CellOptions:
    """How a cell is to run."""

    requirement: Requirement = field(default_factory=Requirement)
    retries: int = 0
    replicas: int = 1
    """Machines that run each at once."""
    timeout: float | None = None
    progress_after: float = 2.0
    """Seconds; negative for never."""
    priority: int = 0
    workers: tuple[str, ...] = ()
    """The workers that may run it, by ``--where``; empty for all."""
    max_output_lines: int = -1
    """Lines shown of each run when there are several; negative for all."""
    max_output_characters: int = 64_000
    checkpoint: CheckpointOption = False
    """As in `TaskSpec`."""
    migrate: bool = False
    """Each run may move to another node."""
    job_variable: str = "_mesh"
    """How the user reaches the job, for what is not shown."""


@dataclass(frozen=True, slots=True)
class RunInput:
    """One run of a cell."""

    packed: Packed | None = None
    """The loop's item; None for a single run."""
    worker: str = ""
    """The worker that it must run on, for ``--each``."""


class CellGraph:
    """The runs of one cell as Dask tasks; a task may run a stretch of several short ones."""

    def __init__(
        self, client: Any, cell: CellSpec, shared: Packed, items: Sequence[RunInput], options: CellOptions
    ) -> None:
        self._client, self._cell, self._shared = client, cell, shared
        self._items, self._options = items, options
        self._prefix = f"cell_{_short_hash(cell.source.text)}-{cell.run}"
        self._data: Any = shared.data
        self._submissions = 0
        self._origin = current_job_label()
        self._reuse_group = uuid.uuid4().hex
        """Not to be guessed: whoever knows it could have a task run in the same process."""
        self.runs: list[Any] = [None] * len(items)
        """The future of each run's task."""
        self.outcomes: list[Any] = [None] * len(items)
        """The future of each run's `Outcome`; the same, unless its names are kept."""
        self.keys: list[str] = []
        """The key of each run's task; they stay when the futures have been let go."""
        self.indices: dict[Any, tuple[int, ...]] = {}
        """The runs of each outcome's future, by its key."""

    def submit(self) -> list[Any]:
        """Send all runs; return the futures of their outcomes."""
        several = len(self._items) > 1
        with self._annotate():
            if several and len(self._data) > MIN_SHARED_SIZE:
                self._data = submit_shared(self._client, self._data, self._prefix.replace("-", "_names-", 1))
            if self._can_chunk():
                sizes = chunk_sizes(len(self._items), max(1, sum(self._client.nthreads().values())))
                if sizes[0] > 1:
                    self.keys = [""] * len(self._items)
                    return self._submit_chunks(range(len(self._items)), sizes)
            arguments = (self._client, self._prefix, self._cell, self._shared, self._data, self._items)
            if several and not any(item.worker for item in self._items):
                runs = _map_runs(*arguments, self._options)
            else:
                runs = [_submit_run(*arguments, index, self._options) for index in range(len(self._items))]
        self.runs = self.outcomes = runs
        self.keys = [future.key for future in runs]
        if self._cell.keep:
            with dask.annotate(mesh={}):
                keys = [f"{self._prefix.replace('-', '_outcome-', 1)}-{index}" for index in range(len(runs))]
                self.outcomes = self._client.map(get_outcome, runs, key=keys, pure=False)
        self.indices = {future.key: (index,) for index, future in enumerate(self.outcomes)}
        return self.outcomes

    def resubmit(self, indices: Sequence[int], size: int) -> list[Any]:
        """Send some runs anew, in stretches of `size`; return the futures of their outcomes."""
        with self._annotate():
            full_chunks, rest = divmod(len(indices), size)
            return self._submit_chunks(indices, [size] * full_chunks + [rest] * bool(rest))

    def release(self) -> None:
        """Let go of all futures, and of what was sent."""
        self.runs, self.outcomes = [], []
        self._data, self._items = b"", ()

    @contextmanager
    def _annotate(self) -> Iterator[None]:
        reuse = {REUSE_GROUP_ANNOTATION: self._reuse_group} if len(self._items) > 1 else {}
        with use_job_label(self._origin), dask.annotate(mesh=_build_annotation(self._options), **reuse):
            yield

    def _can_chunk(self) -> bool:
        """Return whether a task may run several items."""
        options = self._options
        needs_own_task = options.retries or options.replicas > 1 or options.timeout is not None
        needs_own_task = needs_own_task or bool(options.checkpoint) or options.migrate
        if self._cell.keep or needs_own_task or any(item.packed is None or item.packed.futures for item in self._items):
            return False
        return len(self._items) >= MIN_RUNS_TO_CHUNK

    def _submit_chunks(self, indices: Sequence[int], sizes: Sequence[int]) -> list[Any]:
        ends = list(accumulate(sizes))
        chunks = [tuple(indices[end - size : end]) for size, end in zip(sizes, ends, strict=True)]
        self._submissions += 1
        futures: list[Any] = self._client.map(
            run_chunk,
            [self._cell] * len(chunks),
            [self._data] * len(chunks),
            [[self._item_data(index) for index in chunk] for chunk in chunks],
            chunks,
            [list(self._shared.futures)] * len(chunks),
            key=[f"{self._prefix}-{chunk[0]}.{self._submissions}" for chunk in chunks],
            workers=list(self._options.workers) or None,
            priority=self._options.priority,
            pure=False,
        )
        for chunk, future in zip(chunks, futures, strict=True):
            self.indices[future.key] = chunk
            for index in chunk:
                self.runs[index] = self.outcomes[index] = future
                self.keys[index] = future.key
        return futures

    def _item_data(self, index: int) -> bytes:
        packed = self._items[index].packed
        return packed.data if packed is not None else b""


def chunk_sizes(items: int, slots: int) -> list[int]:
    """Return into stretches of how many items a loop is cut: long ones first."""
    sizes: list[int] = []
    while items:
        fair_share = max(1, items // slots)
        size = min(MAX_CHUNK_SIZE, max(items // (slots * CHUNKS_PER_SLOT), min(MIN_CHUNK_SIZE, fair_share)))
        sizes.append(size)
        items -= size
    return sizes


def submit_kept_value(client: Any, run: Any, name: str) -> Any:
    """Return a `MeshFuture` of a name that `run` has kept."""
    label = "value" if name == VALUE_KEY else name
    with dask.annotate(mesh={}):
        return as_mesh_future(client.submit(load_kept_value, run, name, key=f"{label}-of-{run.key}", pure=False))


def _map_runs(
    client: Any, prefix: str, cell: CellSpec, shared: Packed, data: Any, items: Sequence[RunInput], options: CellOptions
) -> list[Any]:
    count = len(items)
    futures: list[Any] = client.map(
        run_and_keep if cell.keep else run_cell,
        [cell] * count,
        [data] * count,
        [item.packed.data if item.packed else None for item in items],
        range(count),
        # Futures in the packed values are numbered; Dask fills these arguments with their results.
        [list(shared.futures)] * count,
        [list(item.packed.futures) if item.packed else [] for item in items],
        key=[f"{prefix}-{index}" for index in range(count)],
        workers=list(options.workers) or None,
        retries=options.retries,
        priority=options.priority,
        pure=False,
    )
    return futures


def _submit_run(
    client: Any,
    prefix: str,
    cell: CellSpec,
    shared: Packed,
    data: Any,
    items: Sequence[RunInput],
    index: int,
    options: CellOptions,
) -> Any:
    item = items[index]
    return client.submit(
        run_and_keep if cell.keep else run_cell,
        cell,
        data,
        item.packed.data if item.packed else None,
        index,
        list(shared.futures),
        list(item.packed.futures) if item.packed else [],
        key=f"{prefix}-{index}",
        workers=[item.worker] if item.worker else list(options.workers) or None,
        retries=options.retries,
        priority=options.priority,
        pure=False,
    )


def _build_annotation(options: CellOptions) -> dict[str, Any]:
    annotation: dict[str, Any] = {**options.requirement.to_spec(), "executor": "process"}
    if options.checkpoint:
        annotation["checkpoint"] = options.checkpoint
    if options.migrate:
        annotation["migrate"] = True
    if options.replicas > 1:
        annotation["replicas"] = options.replicas
    if options.timeout is not None:
        # The cell interrupts itself in time and keeps what it has; this limit is for one that does not.
        annotation["timeout"] = options.timeout + 1.0
    return annotation


def _short_hash(text: str) -> str:
    import hashlib

    return hashlib.sha256(text.encode()).hexdigest()[:6]

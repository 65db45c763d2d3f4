"""Submission of a cell's runs as Dask tasks.

A *run* is one execution of a cell, such as one iteration of ``%%mesh for``. A *chunk* is a group of runs that one task
executes in sequence. A *slot* is one worker thread.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any

import dask
from dask.typing import Key
from distributed import Client, Future

from computemesh.kernel.client.futures import as_mesh_future
from computemesh.kernel.client.job_labels import current_job_label, use_job_label
from computemesh.kernel.remote.cell import CellSpec, get_outcome, load_kept_value, run_and_keep, run_cell, run_chunk
from computemesh.kernel.remote.source import VALUE_KEY
from computemesh.kernel.serialization.blobs import MIN_SHARED_SIZE, submit_shared
from computemesh.kernel.serialization.pickler import Packed
from computemesh.models.requirements import Requirement
from computemesh.models.task_options import CheckpointOption
from computemesh.protocol.dask_extensions import LOOP_ANNOTATION

MIN_RUNS_TO_CHUNK = 32
"""Loops with fewer items use one task per item."""
CHUNKS_PER_SLOT = 2
"""Chunks are sized so that the remaining items fill this many chunks per task slot."""
MAX_CHUNK_SIZE = 50
MIN_CHUNK_SIZE = 4
"""Amortizes the task overhead of a few milliseconds. Chunks are smaller only if a slot would otherwise be idle."""


@dataclass(frozen=True, slots=True)
class CellOptions:
    """Execution options of a cell, with configuration defaults applied."""

    requirement: Requirement = field(default_factory=Requirement)
    retries: int = 0
    replicas: int = 1
    timeout: float | None = None
    progress_after: float = 2.0
    """Delay in seconds. A negative value disables progress."""
    priority: int = 0
    nodes: tuple[str, ...] = ()
    """The nodes selected by ``--where``. Empty allows all nodes."""
    nodes_by_name: bool = False
    """Whether nodes are given by name, as on a mesh, where they may have no worker yet. Otherwise by worker address."""
    max_output_lines: int = -1
    """A negative value disables truncation."""
    max_output_characters: int = 64_000
    checkpoint: CheckpointOption = False
    migrate: bool = False
    job_variable: str = "_mesh"
    """Name of the job handle to mention when output is truncated."""


@dataclass(frozen=True, slots=True)
class RunInput:
    """Input that is specific to one run."""

    packed: Packed | None = None
    """Serialized loop item, if the cell has a loop."""
    node: str = ""
    """The required node, for ``--each``."""


class CellGraph:
    """The Dask tasks of one cell. A task executes one run or a chunk of runs."""

    def __init__(
        self,
        client: Client,
        cell: CellSpec,
        shared: Packed,
        items: Sequence[RunInput],
        options: CellOptions,
        count_slots: Callable[[], int],
    ) -> None:
        self._count_slots = count_slots
        self._client, self._cell, self._shared = client, cell, shared
        self._items, self._options = items, options
        # Dask groups tasks by the text before the first hyphen, so auxiliary tasks insert their suffix there.
        self._prefix = f"cell_{hashlib.sha256(cell.source.text.encode()).hexdigest()[:6]}-{cell.submission_id}"
        self._data: bytes | Future[Any] = shared.data
        self._submissions = 0  # Gives resubmitted chunks new keys.
        self._job_label = current_job_label()
        self.runs: list[Any] = [None] * len(items)
        """Future of the task that executes each run."""
        self.outcomes: list[Any] = [None] * len(items)
        """Future of each `RunOutcome`. Differs from `runs` only with ``--keep``."""
        self.keys: list[str] = []
        """Task key of each run. Still available after `release`."""
        self.indices: dict[Key, tuple[int, ...]] = {}
        """Run indices by the key of their outcome future."""

    def submit(self) -> list[Future[Any]]:
        """Submit all runs and return their outcome futures."""
        several = len(self._items) > 1
        with self._annotate():
            if several and len(self._shared.data) > MIN_SHARED_SIZE:
                self._data = submit_shared(self._client, self._shared.data, self._prefix.replace("-", "_names-", 1))
            if self._can_chunk():
                sizes = chunk_sizes(len(self._items), self._count_slots())
                if sizes[0] > 1:
                    self.keys = [""] * len(self._items)
                    return self._submit_chunks(range(len(self._items)), sizes)
            function = run_and_keep if self._cell.keep else run_cell
            arguments = [self._run_arguments(index) for index in range(len(self._items))]
            self.keys = [f"{self._prefix}-{index}" for index in range(len(self._items))]
            if several and not any(item.node for item in self._items):
                runs = self._client.map(
                    function, *zip(*arguments, strict=True), key=self.keys, **self._submit_options()
                )
            else:
                runs = []
                for args, key, item in zip(arguments, self.keys, self._items, strict=True):
                    with self._annotate(item.node):
                        runs.append(self._client.submit(function, *args, key=key, **self._submit_options(item.node)))
        self.runs = self.outcomes = runs
        if self._cell.keep:
            with dask.annotate(mesh={}):  # Auxiliary tasks must not inherit any requirements.
                keys = [f"{self._prefix.replace('-', '_outcome-', 1)}-{index}" for index in range(len(runs))]
                self.outcomes = self._client.map(get_outcome, runs, key=keys, pure=False)
        self.indices = {future.key: (index,) for index, future in enumerate(self.outcomes)}
        return self.outcomes

    def resubmit(self, indices: Sequence[int], size: int) -> list[Future[Any]]:
        """Submit runs again in chunks of `size`, and return their outcome futures."""
        with self._annotate():
            full_chunks, rest = divmod(len(indices), size)
            return self._submit_chunks(indices, [size] * full_chunks + ([rest] if rest else []))

    def release(self) -> None:
        """Drop the references to all futures and inputs."""
        self.runs, self.outcomes = [], []
        self._data, self._items = b"", ()

    @contextmanager
    def _annotate(self, node: str = "") -> Iterator[None]:
        loop = {LOOP_ANNOTATION: True} if len(self._items) > 1 else {}
        annotation = _build_annotation(self._options)
        if self._options.nodes_by_name and (node or self._options.nodes):
            annotation["nodes"] = [node] if node else list(self._options.nodes)
        with use_job_label(self._job_label), dask.annotate(mesh=annotation, **loop):
            yield

    def _run_arguments(self, index: int) -> tuple[object, ...]:
        item = self._items[index].packed
        item_data, item_futures = (item.data, item.futures) if item else (None, ())
        # The pickles refer to futures by index. Dask replaces the futures in these lists with their results.
        return self._cell, self._data, item_data, index, list(self._shared.futures), list(item_futures)

    def _get_workers(self, node: str = "") -> list[str] | None:
        if self._options.nodes_by_name:
            return None
        return [node] if node else list(self._options.nodes) or None

    def _submit_options(self, node: str = "") -> dict[str, Any]:
        workers = self._get_workers(node)
        return {"workers": workers, "retries": self._options.retries, "priority": self._options.priority, "pure": False}

    def _can_chunk(self) -> bool:
        options = self._options
        needs_own_task = options.retries or options.replicas > 1 or options.timeout is not None
        needs_own_task = needs_own_task or bool(options.checkpoint) or options.migrate
        if self._cell.keep or needs_own_task or any(item.packed is None or item.packed.futures for item in self._items):
            return False
        return len(self._items) >= MIN_RUNS_TO_CHUNK

    def _submit_chunks(self, indices: Sequence[int], sizes: Sequence[int]) -> list[Future[Any]]:
        ends = list(accumulate(sizes))
        chunks = [tuple(indices[end - size : end]) for size, end in zip(sizes, ends, strict=True)]
        self._submissions += 1
        futures: list[Future[Any]] = self._client.map(
            run_chunk,
            [self._cell] * len(chunks),
            [self._data] * len(chunks),
            [[self._item_data(index) for index in chunk] for chunk in chunks],
            chunks,
            [list(self._shared.futures)] * len(chunks),
            key=[f"{self._prefix}-{chunk[0]}.{self._submissions}" for chunk in chunks],
            workers=self._get_workers(),
            priority=self._options.priority,
            pure=False,
        )
        for chunk, future in zip(chunks, futures, strict=True):
            self.indices[future.key] = chunk
            for index in chunk:
                self.runs[index] = self.outcomes[index] = future
                self.keys[index] = str(future.key)
        return futures

    def _item_data(self, index: int) -> bytes:
        packed = self._items[index].packed
        return packed.data if packed is not None else b""


def chunk_sizes(items: int, slots: int) -> list[int]:
    """Split a loop into chunks of decreasing size, so that all slots finish at about the same time.

    This is guided self-scheduling (Polychronopoulos and Kuck, 1987).
    """
    sizes: list[int] = []
    while items:
        fair_share = max(1, items // slots)
        size = min(MAX_CHUNK_SIZE, max(items // (slots * CHUNKS_PER_SLOT), min(MIN_CHUNK_SIZE, fair_share)))
        sizes.append(size)
        items -= size
    return sizes


def submit_kept_value(client: Client, run: Future[Any], name: str) -> Any:
    """Return a future for one variable of a ``--keep`` run."""
    label = "value" if name == VALUE_KEY else name
    with dask.annotate(mesh={}):
        return as_mesh_future(client.submit(load_kept_value, run, name, key=f"{label}-of-{run.key}", pure=False))


def _build_annotation(options: CellOptions) -> dict[str, Any]:
    annotation: dict[str, Any] = {**options.requirement.to_spec(), "executor": "process"}
    if options.checkpoint:
        annotation["checkpoint"] = options.checkpoint
    if options.migrate:
        annotation["migrate"] = True
    if options.replicas > 1:
        annotation["replicas"] = options.replicas
    if options.timeout is not None:
        # The run enforces its own timeout and returns partial results. The executor's timeout is a fallback.
        annotation["timeout"] = options.timeout + 1.0
    return annotation

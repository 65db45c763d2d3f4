"""The joblib backend selected by ``joblib.parallel_config(backend="mesh")``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, Unpack

from joblib._parallel_backends import AutoBatchingMixin, ParallelBackendBase, SequentialBackend

from computemesh.kernel.client.connection import get_mesh
from computemesh.kernel.client.futures import MeshFuture
from computemesh.kernel.client.options import TaskKeywords, validate_options
from computemesh.kernel.client.submit import submit_calls
from computemesh.utils.errors import log_and_suppress

T = TypeVar("T")


class MeshBackend(AutoBatchingMixin, ParallelBackendBase):
    """Runs each joblib batch as a task, with the given options of `computemesh.task`."""

    supports_retrieve_callback = True
    default_n_jobs = -1
    # joblib adjusts its batch size to this range of seconds, which amortizes the network latency.
    MIN_IDEAL_BATCH_DURATION = 0.2
    MAX_IDEAL_BATCH_DURATION = 2.0

    def __init__(
        self,
        nesting_level: int | None = None,
        inner_max_num_threads: int | None = None,
        **options: Unpack[TaskKeywords],
    ) -> None:
        super().__init__(nesting_level=nesting_level or 0, inner_max_num_threads=inner_max_num_threads)
        self._options = validate_options(options)
        self._futures: set[MeshFuture[Any]] = set()

    def __reduce__(self) -> tuple[Any, ...]:
        # Nested calls on a node run sequentially.
        return SequentialBackend, ()

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return `n_jobs`, limited to the number of slots that the cluster can get."""
        if n_jobs == 0:
            raise ValueError("Invalid value n_jobs=0. Expected a positive number, or -1 to use the whole mesh.")
        slots = get_mesh().count_slots()
        if n_jobs is None or n_jobs == 1:
            return 1
        return slots if n_jobs < 0 else min(n_jobs, slots)

    def configure(self, n_jobs: int = 1, parallel: object = None, **_settings: object) -> int:
        """Attach a `Parallel` object and return its concurrency."""
        self.parallel = parallel
        return self.effective_n_jobs(n_jobs)

    def submit(self, func: Callable[[], T], callback: Callable[[MeshFuture[T]], None] | None = None) -> MeshFuture[T]:
        """Submit one batch."""
        # Arguments are hashed for every batch, because a generator may modify an array between batches.
        # Generators are copied, as by joblib's own process backends. Reseeding would depend on the timing of batches.
        (future,) = submit_calls(_batch, self._options, [[func]], streams="copy")
        self._futures.add(future)

        def on_done(done: MeshFuture[T]) -> None:
            self._futures.discard(done)
            if callback is not None:
                callback(future)

        future.add_done_callback(on_done)  # type: ignore[no-untyped-call]
        return future

    def retrieve_result_callback(self, out: MeshFuture[T]) -> T:
        """Return the results of a batch, or raise its exception."""
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel all unfinished batches after a failure."""
        futures, self._futures = list(self._futures), set()
        if futures:
            # If the scheduler is unreachable, the tasks are already lost.
            with log_and_suppress(OSError):
                futures[0].client.cancel(futures, force=True)

    def get_nested_backend(self) -> tuple[SequentialBackend, None]:
        """Run nested calls sequentially, because the outer calls already fill the mesh."""
        return SequentialBackend(nesting_level=(self.nesting_level or 0) + 1), None


def _batch(calls: Callable[[], T]) -> T:
    return calls()

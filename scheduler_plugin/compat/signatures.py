"""A startup check that the installed Dask has the scheduler internals that the plugin relies on."""

from __future__ import annotations

import inspect

import distributed
from distributed import Scheduler
from distributed.active_memory_manager import ActiveMemoryManagerExtension
from distributed.shuffle import ShuffleSchedulerPlugin
from distributed.spans import SpansSchedulerExtension
from distributed.stealing import WorkStealing
from packaging.version import Version

from computemesh.exceptions import ComputeMeshError

MIN_VERSION = "2026.8.0"
SUPPORTED_VERSIONS = f">={MIN_VERSION},<2026.12"
"""The tested versions of dask and distributed, as declared in pyproject.toml."""

SIGNATURES: dict[type, dict[str, str]] = {
    Scheduler: {
        "_create_taskstate_from_graph": (
            "self, start, dsk, keys, ordered, client, annotations_by_type, global_annotations, stimulus_id, "
            "submitting_task, span_metadata, user_priority, actors, fifo_timeout, code"
        ),
        "_get_prefix_duration": "self, prefix",
        "_reschedule": "self, key, worker, stimulus_id",
        "_task_to_msg": "self, ts",
        "add_replica": "self, ts, ws",
        "bulk_schedule_unrunnable_after_adding_worker": "self, ws",
        "check_idle_saturated": "self, ws, occ",
        "client_releases_keys": "self, keys, client, stimulus_id",
        "decide_worker_non_rootish": "self, ts",
        "decide_worker_rootish_queuing_disabled": "self, ts",
        "decide_worker_rootish_queuing_enabled": "self",
        "gather": "self, keys, serializers",
        "gather_on_worker": "self, worker_address, who_has",
        "handle_long_running": "self, key, worker, run_id, compute_duration, stimulus_id",
        "handle_request_refresh_who_has": "self, keys, worker, stimulus_id",
        "handle_task_erred": "self, key, stimulus_id, msg",
        "handle_task_finished": "self, key, worker, stimulus_id, msg",
        "handle_worker_status_change": "self, status, worker, stimulus_id",
        "identity": "self, n_workers",
        "is_rootish": "self, ts",
        "rebalance": "self, keys, workers, stimulus_id",
        "remove_plugin": "self, name",
        "remove_worker": "self, address, stimulus_id, expected, close",
        "restart_workers": "self, workers, client, timeout, wait_for_workers, on_error, stimulus_id",
        "stimulus_cancel": "self, keys, client, force, reason, msg",
        "stimulus_queue_slots_maybe_opened": "self, stimulus_id",
        "unregister_scheduler_plugin": "self, name",
        "update_data": "self, who_has, nbytes, client",
        "valid_workers": "self, ts",
        "worker_objective": "self, ts, ws",
    },
    WorkStealing: {
        "_combined_occupancy": "self, ws, occupancies",
        "_get_thief": "self, scheduler, ts, potential_thieves, occupancies",
        "_remove_from_in_flight": "self, ts",
        "move_task_confirm": "self, key, state, stimulus_id, worker",
        "move_task_request": "self, ts, victim, thief",
        "stealing_objective": "self, ts, ws, occupancies",
    },
    ShuffleSchedulerPlugin: {
        "_calculate_worker_for": "self, spec",
        "_restart_shuffle": "self, id, scheduler, stimulus_id",
    },
    SpansSchedulerExtension: {"heartbeat": "self, ws, data"},
    ActiveMemoryManagerExtension: {
        "_find_dropper": "self, ts, candidates, pending_drop",
        "_find_recipient": "self, ts, candidates, pending_repl",
    },
}
"""The parameter names of the private or patched methods, by class."""


class UnsupportedDaskError(ComputeMeshError):
    """The installed version of distributed is incompatible with the scheduler plugin."""


def check_compatibility(scheduler: Scheduler) -> None:
    """Raise `UnsupportedDaskError` if distributed is too old, or if a method differs from `SIGNATURES`."""
    if problem := _find_incompatibility(scheduler):
        raise UnsupportedDaskError(
            f"ComputeMesh does not support distributed {distributed.__version__}: {problem}. "
            f'Run `pip install "distributed{SUPPORTED_VERSIONS}"`.'
        )


def _find_incompatibility(scheduler: Scheduler) -> str | None:
    if Version(distributed.__version__) < Version(MIN_VERSION):
        return f"it is older than {MIN_VERSION}"
    instances = [scheduler, *scheduler.extensions.values()]
    for base, methods in SIGNATURES.items():
        cls = next((type(instance) for instance in instances if isinstance(instance, base)), base)
        for name, expected in methods.items():
            if not hasattr(cls, name):
                return f"{base.__name__}.{name} does not exist"
            actual = ", ".join(inspect.signature(getattr(cls, name)).parameters)
            if actual != expected:
                return f"{base.__name__}.{name} takes ({actual}) instead of ({expected})"
    return None

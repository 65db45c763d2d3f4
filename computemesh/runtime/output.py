"""Send the output of a running task to the client, and announce task logs to the scheduler.

Cells stream their output to the notebook with `emit`. The process executor installs an emitter for this. With the
thread executor, messages go through the worker's event log.

The output of submitted functions stays on the worker as a task log. The worker sends one event when an attempt first
prints, and the scheduler fetches the text only when a user views it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import TYPE_CHECKING, Any, TypeGuard

if TYPE_CHECKING:
    from dask.typing import Key

TASK_LOG_TOPIC = "mesh-task-logs"
"""Dask event topic on which workers announce task logs. A scheduler without the plugin only records the events."""
MAX_LOG_CHARACTERS = 20_000
"""Length of the log tail that is retained per attempt."""

Emitter = Callable[[str, Mapping[str, Any]], None]
"""Called with a topic and a message of plain JSON-like data (str, numbers, bytes, lists, dicts)."""

_process_emitter: Emitter | None = None


def output_topic(client: str) -> str:
    """Return the Dask event topic for the task output of the client with this ID."""
    return f"mesh-output-{client}"


def install(emitter: Emitter | None) -> None:
    """Set the emitter of this task process."""
    global _process_emitter  # A task process runs one task at a time.
    _process_emitter = emitter


def current_emitter() -> Emitter:
    """Return the calling task's emitter, which any thread may then use. Raises `RuntimeError` outside a task."""
    if _process_emitter is not None:
        return _process_emitter
    try:
        from distributed import get_worker

        worker = get_worker()
    except (ImportError, ValueError):
        raise RuntimeError("emit() was called outside a task that runs on the mesh") from None
    return lambda topic, message: worker.log_event(topic, dict(message))


def emit(topic: str, message: Mapping[str, Any]) -> None:
    """Send `message` to the subscribers of `topic`. Raises `RuntimeError` outside a task."""
    current_emitter()(topic, message)


def make_log_event(key: Hashable, run_id: int) -> dict[str, Any]:
    """Return the event that announces the first output of an attempt. `run_id` is Dask's ``TaskState.run_id``."""
    return {"key": key, "run": run_id}


def parse_log_event(message: object) -> tuple[Key, int] | None:
    """Return the key and run ID of a log event, or None if it is malformed. Any client can send events."""
    if not isinstance(message, Mapping):
        return None
    key, run_id = message.get("key"), message.get("run")
    return (key, run_id) if _is_hashable(key) and isinstance(run_id, int) else None


def _is_hashable(key: object) -> TypeGuard[Key]:
    try:
        hash(key)
    except TypeError:  # a tuple that holds a list
        return False
    return True

"""Where a running task sends what it prints: one small seam between the code that runs and the process around it.

A capsule installs its emitter before the task runs; a task in a plain Dask thread uses the worker's event log.
Whoever wants to talk to the notebook calls `emit` and knows neither.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import Any

Emitter = Callable[[str, Mapping[str, Any]], None]
"""Called with a topic and a message of plain JSON-like data (str, numbers, bytes, lists, dicts)."""

_process_emitter: Emitter | None = None


def output_topic(client: str) -> str:
    """Return the topic of the event stream on which the notebook with this Dask client hears of its tasks."""
    return f"mesh-output-{client}"


def install(emitter: Emitter | None) -> None:
    """Make `emitter` the one of this process; a capsule does so once, at its start."""
    global _process_emitter  # one process runs one task; that is what a capsule is
    _process_emitter = emitter


def current_emitter() -> Emitter:
    """Return the emitter of the task that calls; unlike `emit` it may then be used from any thread.

    Raises:
        RuntimeError: called outside a task.
    """
    if _process_emitter is not None:
        return _process_emitter
    try:
        from distributed import get_worker

        worker = get_worker()
    except (ImportError, ValueError):
        raise RuntimeError("emit() was called outside a task that runs on the mesh") from None
    return lambda topic, message: worker.log_event(topic, dict(message))


def emit(topic: str, message: Mapping[str, Any]) -> None:
    """Send `message` to whoever listens to `topic` at the notebook.

    Raises:
        RuntimeError: called outside a task.
    """
    current_emitter()(topic, message)


# What functions print as tasks: the end of it stays on their worker, which the scheduler asks when somebody looks.  A
# worker says once of each execution that it has begun to print. A task that prints nothing is never spoken of, and
# text travels only while its page is open. What a cell prints goes to its notebook (`output`) and is none of this.


TASK_LOG_TOPIC = "mesh-printed"
"""Topic of Dask's events under which workers say it: a scheduler without the plugin merely logs them."""
MAX_LOG_CHARACTERS = 20_000
"""Of what one execution has printed, the last, that are kept and shown."""


def make_log_event(key: Hashable, run: int) -> dict[str, Any]:
    """Return a worker's message of `TOPIC`: `run`, Dask's number of an execution of `key`, has begun to print."""
    return {"key": key, "run": run}


def parse_log_event(message: Any) -> tuple[Any, int] | None:
    """Read such a message; None: it is none. Any client of the scheduler can log events."""
    if not isinstance(message, Mapping):
        return None
    key, run = message.get("key"), message.get("run")
    return (key, run) if _is_hashable(key) and isinstance(run, int) else None


def _is_hashable(key: Any) -> bool:
    try:
        hash(key)
    except TypeError:  # a tuple that holds a list
        return False
    return True

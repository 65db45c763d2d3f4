"""Messages that the scheduler shows in the notebooks that wait for a task."""

from __future__ import annotations

from distributed.scheduler import Scheduler, TaskState

from computemesh.runtime.output import output_topic


def notify_clients(scheduler: Scheduler, ts: TaskState, text: str) -> None:
    """Show a message about a task in the clients that hold its future."""
    for client in ts.who_wants or ():
        scheduler.log_event(output_topic(client.client_key), {"task_key": str(ts.key), "text": text})

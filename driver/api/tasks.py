"""Endpoints that inspect and control tasks. Users can control their own tasks, and administrators all tasks."""

from __future__ import annotations

from typing import Any

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.nodes.processes import ProcessService, with_resource_usage
from computemesh.driver.scheduler.service import SchedulerService
from computemesh.driver.state.event_log import EventLog
from computemesh.exceptions import RequestRejectedError
from computemesh.security.certificates import Role

DEFAULT_DUTY_CYCLE = 0.25
"""Fraction of the time that a throttled task runs."""
MIGRATION_TIMEOUT = 900.0
PAST_TENSE = {"stop": "stopped", "kill": "killed", "pause": "paused", "throttle": "throttled", "resume": "resumed"}


class SchedulerProxyHandler(ApiHandler):
    """Base class of the handlers that forward requests to the scheduler."""

    scheduler: SchedulerService

    @property
    def user(self) -> str:
        """The name against which the scheduler checks task ownership. Empty for administrators."""
        return "" if self.peer.role is Role.ADMIN else self.peer.name


class TaskQueryHandler(SchedulerProxyHandler):
    """``/v1/why`` and ``/v1/task``."""

    async def post(self, method: str) -> None:
        """Explain a task's placement (``why``) or list its attempts (``task``). ``key`` can be a prefix."""
        self.write_json(await self.scheduler.request(method, self.get_string_field("key"), user=self.user))


class TaskHistoryHandler(SchedulerProxyHandler):
    """``/v1/placements`` and ``/v1/failures``."""

    async def get(self, method: str) -> None:
        """List the most recent placements or failed attempts."""
        response = await self.scheduler.request(method, str(self.get_int_argument("count", 100)))
        self.write_json(response[method])


class TaskDetailsHandler(SchedulerProxyHandler):
    """``/v1/details/KIND``, for data that is not broadcast in the dashboard feed."""

    processes: ProcessService

    async def post(self, kind: str) -> None:
        """Return the details of a task or stage, or the titles of the caller's jobs."""
        method = "task-details" if kind == "task" else kind  # A stage is the part of a job in one Dask task group.
        details = await self.scheduler.request(method, self.get_string_field("name"), user=self.user)
        if details.get("running"):
            (details["running"],) = with_resource_usage([details["running"]], self.processes.watch)
        self.write_json(details)


class TaskActionHandler(SchedulerProxyHandler):
    """``/v1/ACTION``."""

    events: EventLog
    processes: ProcessService

    async def post(self, action: str) -> None:
        """Stop, kill, pause, throttle or resume the running task ``key``."""
        key, duty_cycle = self.get_string_field("key"), self.json_body().get("duty_cycle", DEFAULT_DUTY_CYCLE)
        if not isinstance(duty_cycle, int | float) or not 0 < duty_cycle < 1:
            raise RequestRejectedError(f"Invalid duty_cycle={duty_cycle!r}. Use a number between 0 and 1.")
        if action in ("stop", "kill"):
            task = await self.scheduler.request(action, key, user=self.user)
        else:
            task = await self._set_duty_cycle(key, {"pause": 0.0, "resume": 1.0}.get(action, duty_cycle))
        text = f"{self.peer.name} {PAST_TENSE[action]} {task['key']} on {task['node']}"
        # str(): the scheduler is untrusted, and other types could produce a record that fails to load.
        self.events.record(f"task-{PAST_TENSE[action]}", text, str(task["node"]), key=str(task["key"]))
        self.write_json(task)

    async def _set_duty_cycle(self, key: str, duty_cycle: float) -> dict[str, Any]:
        task = await self.scheduler.request("throttle" if duty_cycle < 1 else "unthrottle", key, user=self.user)
        try:
            await self.processes.throttle(task["node"], task["key"], duty_cycle)
        except RequestRejectedError:
            await self.scheduler.request("unthrottle", key, user=self.user)
            raise
        return task


class MigrateHandler(SchedulerProxyHandler):
    """``/v1/migrate``."""

    events: EventLog

    async def post(self) -> None:
        """Migrate the running task ``key`` to ``node``, by default to the best node."""
        key, node = self.get_string_field("key"), self.json_body().get("node", "")
        if not isinstance(node, str):
            raise RequestRejectedError(f"Invalid node={node!r}. Use a node name, or omit the field.")
        result = await self.scheduler.request("migrate", key, MIGRATION_TIMEOUT, node=node, user=self.user)
        if result["migrated"]:
            text = f"{self.peer.name} migrated {result['key']} from {result['from']} to {result['to']}"
            self.events.record("migration-requested", text, str(result["to"]), key=str(result["key"]))
        self.write_json(result)

"""Endpoints that inspect and control tasks. Users reach their own clusters, and administrators all clusters.

Task keys and stage IDs are unique only within a cluster. Every endpoint therefore takes an optional ``cluster``.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Any

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.clusters.cluster import Cluster
from computemesh.driver.clusters.service import ClusterService
from computemesh.driver.dashboard import responses
from computemesh.driver.dashboard.queries import Query, get_scope
from computemesh.driver.dashboard.responses import stamp
from computemesh.driver.nodes.processes import ProcessService, with_resource_usage
from computemesh.exceptions import RequestRejectedError

DEFAULT_DUTY_CYCLE = 0.25
"""Fraction of the time that a throttled task runs."""
MIGRATION_TIMEOUT = 900.0
PAST_TENSE = {"stop": "stopped", "kill": "killed", "pause": "paused", "throttle": "throttled", "resume": "resumed"}
UNKNOWN_KEY = "No task key starts with"
"""The start of a scheduler's error message if it does not know a task."""
MAX_RECORDED_KEY_LENGTH = 500


class SchedulerProxyHandler(ApiHandler):
    """Base class of the handlers that forward requests to schedulers."""

    clusters: ClusterService

    def get_clusters(self) -> list[Cluster]:
        """Return the cluster that the request names, or else all running clusters that the caller may inspect."""
        name = self.json_body().get("cluster") or self.get_query_argument("cluster", "")
        if not isinstance(name, str):
            raise RequestRejectedError(f"Invalid cluster={name!r}. Use a cluster ID, or omit the field.")
        if name:
            return [self.clusters.get(name, self.peer)]
        return [cluster for cluster in self.clusters.list(get_scope(self.peer)) if cluster.running]

    async def find_cluster(self, key: str) -> Cluster:
        """Return the cluster that has the task `key`. The caller's own clusters take precedence.

        Raises
        ------
        RequestRejectedError
            If no cluster or several clusters have a matching task.
        """
        clusters = self.get_clusters()
        if len(clusters) == 1:
            return clusters[0]
        own = [cluster for cluster in clusters if cluster.user == self.peer.name]
        failed: list[RequestRejectedError] = []
        for group in (own, [cluster for cluster in clusters if cluster.user != self.peer.name]):
            matches, errors = await Query("task", responses.TaskSummary, key).send_all(group)
            errors = [error for error in errors if not str(error).startswith(UNKNOWN_KEY)]
            if len(matches) > 1:
                names = ", ".join(f"{cluster.id} ({cluster.user})" for cluster, _ in matches)
                raise RequestRejectedError(f"{key!r} matches tasks in the clusters {names}. Pass --cluster.", 409)
            if group is own and (ambiguous := [error for error in errors if error.status == 404]):
                raise ambiguous[0]  # The prefix matches several tasks of one cluster.
            if matches:
                return matches[0][0]
            failed += errors
        if failed:
            raise RequestRejectedError(f"No single task matches {key!r}. A cluster reported: {failed[0]}", 404)
        raise RequestRejectedError(
            f"{UNKNOWN_KEY} {key!r} in the running clusters that you can access. Run `mesh clusters list` to see them, "
            "and use `future.key` to get the key of a task.",
            404,
        )


class TaskQueryHandler(SchedulerProxyHandler):
    """``/v1/why`` and ``/v1/task``."""

    async def post(self, method: str) -> None:
        """Explain a task's placement (``why``) or list its attempts (``task``). ``key`` can be a prefix."""
        key = self.get_string_field("key")
        model: type[responses.TaskSummary] = responses.Explanation if method == "why" else responses.TaskReport
        cluster = await self.find_cluster(key)
        self.write_json(stamp(cluster, await Query(method, model, key).send(cluster)))


class TaskHistoryHandler(SchedulerProxyHandler):
    """``/v1/placements`` and ``/v1/failures``."""

    async def get(self, method: str) -> None:
        """List the most recent placements or failed attempts, oldest first."""
        count = self.get_int_argument("count", 100)
        model = responses.Placements if method == "placements" else responses.Failures
        histories, errors = await Query(method, model, str(count)).send_all(self.get_clusters())
        if errors and not histories:
            raise errors[0]
        rows = [stamp(cluster, row) for cluster, history in histories for row in _last(getattr(history, method), count)]
        self.write_json(_last(sorted(rows, key=itemgetter("time")), count))


class TaskDetailsHandler(SchedulerProxyHandler):
    """``/v1/details/KIND``, for data that is not in the dashboard feed."""

    processes: ProcessService

    async def post(self, kind: str) -> None:
        """Return the details of a task or stage. A stage is the part of a job in one Dask task group."""
        name = self.get_string_field("name")
        self.write_json(await (self._describe_task(name) if kind == "task" else self._describe_stage(name)))

    async def _describe_task(self, key: str) -> dict[str, Any]:
        cluster = await self.find_cluster(key)
        details = await Query("task-details", responses.TaskDetails, key).send(cluster)
        running = None
        if details.running is not None and details.running.node in cluster.allocations:
            (running,) = with_resource_usage([stamp(cluster, details.running)], self.processes.watch)
        return {**stamp(cluster, details), "running": running}

    async def _describe_stage(self, name: str) -> dict[str, Any]:
        clusters = self.get_clusters()
        if len(clusters) != 1:
            raise RequestRejectedError("A stage ID is unique only within its cluster. Set the field 'cluster'.")
        return stamp(clusters[0], await Query("stage", responses.StageDetails, name).send(clusters[0]))


class TaskCommandHandler(SchedulerProxyHandler):
    """Base class of the handlers that change a task."""

    def record(self, kind: str, action: str, cluster: Cluster, key: str, node: str) -> None:
        """Record an action as an event of the cluster. `action` is the text between the caller and the node."""
        if node not in cluster.allocations:
            node = ""  # The scheduler must not add events to the history of other nodes.
        text = f"{self.peer.name} {action} {node or 'an unknown node'}"
        cluster.record_event(kind, text, node, key=key[:MAX_RECORDED_KEY_LENGTH])


class TaskActionHandler(TaskCommandHandler):
    """``/v1/ACTION``."""

    processes: ProcessService

    async def post(self, action: str) -> None:
        """Stop, kill, pause, throttle or resume the running task ``key``."""
        key, duty_cycle = self.get_string_field("key"), self.json_body().get("duty_cycle", DEFAULT_DUTY_CYCLE)
        if not isinstance(duty_cycle, int | float) or not 0 < duty_cycle < 1:
            raise RequestRejectedError(f"Invalid duty_cycle={duty_cycle!r}. Use a number between 0 and 1.")
        cluster = await self.find_cluster(key)
        if action in ("stop", "kill"):
            task = await Query(action, responses.TaskLocation, key).send(cluster)
        else:
            task = await self._set_duty_cycle(cluster, key, {"pause": 0.0, "resume": 1.0}.get(action, duty_cycle))
        verb = PAST_TENSE[action]
        self.record(f"task-{verb}", f"{verb} {task.key:.200} on", cluster, task.key, task.node)
        self.write_json(stamp(cluster, task))

    async def _set_duty_cycle(self, cluster: Cluster, key: str, duty_cycle: float) -> responses.TaskLocation:
        task = await Query("throttle" if duty_cycle < 1 else "unthrottle", responses.TaskLocation, key).send(cluster)
        if task.node not in cluster.allocations:
            raise RequestRejectedError(f"The cluster has no worker on {task.node!r:.100}. Try again.", 409)
        try:
            await self.processes.throttle(task.node, cluster.id, task.key, duty_cycle)
        except RequestRejectedError:
            await Query("unthrottle", responses.TaskLocation, key).send(cluster)
            raise
        return task


class MigrateHandler(TaskCommandHandler):
    """``/v1/migrate``."""

    async def post(self) -> None:
        """Migrate the running task ``key`` to ``node``, by default to the best node."""
        key, node = self.get_string_field("key"), self.json_body().get("node", "")
        if not isinstance(node, str):
            raise RequestRejectedError(f"Invalid node={node!r}. Use a node name, or omit the field.")
        cluster = await self.find_cluster(key)
        result = await Query("migrate", responses.MigrationResult, key, node).send(cluster, MIGRATION_TIMEOUT)
        if result.migrated:
            self.record("migration-requested", f"migrated {result.key:.200} to", cluster, result.key, result.target)
        self.write_json(stamp(cluster, result))


class StopClusterHandler(SchedulerProxyHandler):
    """``/v1/stop-cluster``. The dashboard and its proxies send every action as a POST request."""

    def post(self) -> None:
        """Stop ``cluster``. Its tasks and results are lost."""
        cluster = self.clusters.get(self.get_string_field("cluster"), self.peer)
        self.clusters.stop(cluster, f"{self.peer.name} requested it")
        self.write_json({})


def _last(rows: list[Any], count: int) -> list[Any]:
    return rows[max(0, len(rows) - count) :]

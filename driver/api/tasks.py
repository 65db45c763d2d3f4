"""Endpoints that inspect and control tasks. Users reach their own clusters, and administrators all clusters.

Task keys and stage IDs are unique only within a cluster. Every endpoint therefore takes an optional ``cluster``.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Annotated, Any

from msgspec import Meta, Struct

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.api.validation import NonEmpty, NonNegative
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


class TaskRequest(Struct):
    """A task's key or a unique prefix of it. Without `cluster`, all accessible clusters are searched."""

    key: NonEmpty
    cluster: str = ""


class TaskActionRequest(TaskRequest):
    """A running task. `duty_cycle` is the fraction of the time that it runs after ``throttle``."""

    duty_cycle: Annotated[float, Meta(gt=0, lt=1)] = DEFAULT_DUTY_CYCLE


class MigrationRequest(TaskRequest):
    """A running task, and the node to move it to."""

    node: str = ""


class DetailsRequest(Struct):
    """A task's key or a stage's ID."""

    name: NonEmpty
    cluster: str = ""


class StopClusterRequest(Struct):
    """The ID of the cluster to stop."""

    cluster: NonEmpty


class SchedulerProxyHandler(ApiHandler):
    """Base class of the handlers that forward requests to schedulers."""

    clusters: ClusterService

    def get_clusters(self, name: str) -> list[Cluster]:
        """Return the cluster `name`, or if it is empty, all running clusters that the caller may inspect."""
        if name:
            return [self.clusters.get(name, self.peer)]
        return [cluster for cluster in self.clusters.list(get_scope(self.peer)) if cluster.running]

    async def find_cluster(self, key: str, name: str) -> Cluster:
        """Return the cluster of `get_clusters` that has the task `key`. The caller's own clusters take precedence.

        Raises
        ------
        RequestRejectedError
            If no cluster or several clusters have a matching task.
        """
        clusters = self.get_clusters(name)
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

    @operation(response=responses.Explanation | responses.TaskReport)
    async def post(self, method: str, *, body: TaskRequest) -> dict[str, Any]:
        """Explain a task's placement (``why``) or list its attempts (``task``). ``key`` can be a prefix."""
        model: type[responses.TaskSummary] = responses.Explanation if method == "why" else responses.TaskReport
        cluster = await self.find_cluster(body.key, body.cluster)
        return stamp(cluster, await Query(method, model, body.key).send(cluster))


class TaskHistoryHandler(SchedulerProxyHandler):
    """``/v1/placements`` and ``/v1/failures``."""

    @operation(response=list[responses.Placement] | list[responses.Failure])
    async def get(self, method: str, *, count: NonNegative = 100, cluster: str = "") -> list[dict[str, Any]]:
        """List the most recent placements or failed attempts, oldest first."""
        model = responses.Placements if method == "placements" else responses.Failures
        histories, errors = await Query(method, model, str(count)).send_all(self.get_clusters(cluster))
        if errors and not histories:
            raise errors[0]
        rows = [stamp(source, row) for source, history in histories for row in _last(getattr(history, method), count)]
        return _last(sorted(rows, key=itemgetter("time")), count)


class TaskDetailsHandler(SchedulerProxyHandler):
    """``/v1/details/KIND``, for data that is not in the dashboard feed."""

    processes: ProcessService

    @operation(response=responses.TaskDetails | responses.StageDetails)
    async def post(self, kind: str, *, body: DetailsRequest) -> dict[str, Any]:
        """Return the details of a task or stage. A stage is the part of a job in one Dask task group."""
        return await (self._describe_task(body) if kind == "task" else self._describe_stage(body))

    async def _describe_task(self, body: DetailsRequest) -> dict[str, Any]:
        cluster = await self.find_cluster(body.name, body.cluster)
        details = await Query("task-details", responses.TaskDetails, body.name).send(cluster)
        running = None
        if details.running is not None and details.running.node in cluster.allocations:
            (running,) = with_resource_usage([stamp(cluster, details.running)], self.processes.watch)
        return {**stamp(cluster, details), "running": running}

    async def _describe_stage(self, body: DetailsRequest) -> dict[str, Any]:
        clusters = self.get_clusters(body.cluster)
        if len(clusters) != 1:
            raise RequestRejectedError("A stage ID is unique only within its cluster. Set the field 'cluster'.")
        return stamp(clusters[0], await Query("stage", responses.StageDetails, body.name).send(clusters[0]))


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

    @operation(response=responses.TaskLocation)
    async def post(self, action: str, *, body: TaskActionRequest) -> dict[str, Any]:
        """Stop, kill, pause, throttle or resume the running task ``key``."""
        key, duty_cycle = body.key, body.duty_cycle
        cluster = await self.find_cluster(key, body.cluster)
        if action in ("stop", "kill"):
            task = await Query(action, responses.TaskLocation, key).send(cluster)
        else:
            task = await self._set_duty_cycle(cluster, key, {"pause": 0.0, "resume": 1.0}.get(action, duty_cycle))
        verb = PAST_TENSE[action]
        self.record(f"task-{verb}", f"{verb} {task.key:.200} on", cluster, task.key, task.node)
        return stamp(cluster, task)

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

    @operation(response=responses.MigrationResult)
    async def post(self, *, body: MigrationRequest) -> dict[str, Any]:
        """Migrate the running task ``key`` to ``node``, by default to the best node."""
        key, node = body.key, body.node
        cluster = await self.find_cluster(key, body.cluster)
        result = await Query("migrate", responses.MigrationResult, key, node).send(cluster, MIGRATION_TIMEOUT)
        if result.migrated:
            self.record("migration-requested", f"migrated {result.key:.200} to", cluster, result.key, result.target)
        return stamp(cluster, result)


class StopClusterHandler(SchedulerProxyHandler):
    """``/v1/stop-cluster``. The dashboard and its proxies send every action as a POST request."""

    @operation()
    def post(self, *, body: StopClusterRequest) -> dict[str, str]:
        """Stop ``cluster``. Its tasks and results are lost."""
        cluster = self.clusters.get(body.cluster, self.peer)
        self.clusters.stop(cluster, f"{self.peer.name} requested it")
        return {}


def _last(rows: list[Any], count: int) -> list[Any]:
    return rows[max(0, len(rows) - count) :]

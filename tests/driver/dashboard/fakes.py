"""Clusters whose schedulers return prepared responses."""

import asyncio
from types import SimpleNamespace

from computemesh.driver.clusters.service import ClusterService
from computemesh.exceptions import RequestRejectedError
from computemesh.models.clusters import AllocationStatus, ClusterInfo, ClusterPhase

HANG = object()
"""A response that never arrives."""


class FakeCluster:
    """Has two slots on the node ``desk``. `responses` are by method, with underscores instead of hyphens."""

    running = True
    scheduler_starts = 1

    def __init__(self, name, user, **responses):
        self.id, self.user, self.responses = name, user, responses
        self.allocations = {"desk": SimpleNamespace(slots=2)}
        self.requests, self.events = [], []

    def get_status(self, node):
        return AllocationStatus(self.id, slots=2)

    def describe(self):
        return ClusterInfo(self.id, self.user, phase=ClusterPhase.RUNNING)

    def record_event(self, kind, text, node="", **data):
        self.events.append((kind, node))

    async def request(self, method, argument="", timeout=10.0, node=""):
        self.requests.append(method)
        response = self.responses.get(method.replace("-", "_"), f"No task key starts with {argument!r}.")
        if response is HANG:
            await asyncio.Event().wait()
        if isinstance(response, str):
            raise RequestRejectedError(response, 404)
        return response


class FakeClusters(ClusterService):
    """Uses the real service's lookup and authorization."""

    def __init__(self, *clusters):
        self._clusters = {cluster.id: cluster for cluster in clusters}
        self._stop_reasons, self._stopped_scheduler_starts = {}, 0

    def stop(self, cluster, reason):
        del self._clusters[cluster.id]


def make_task(key, **fields):
    task = {"key": key, "name": key, "node": "desk", "seconds": 1.0, "isolated": True, "migratable": False}
    return {**task, "progress": None, **fields}


def make_failure(key, **fields):
    return {"key": key, "prefix": key, "node": "desk", "time": 1.0, "cause": f"{key} raised", "seconds": 1.0, **fields}

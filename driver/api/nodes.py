"""Endpoints for nodes and pools."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any

from msgspec import Meta, Struct

from computemesh.driver.allocation.service import AllocationService
from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler
from computemesh.driver.api.events import serialize_events
from computemesh.driver.api.operations import operation
from computemesh.driver.api.validation import NonEmpty
from computemesh.driver.jobs.service import JobService
from computemesh.driver.nodes.processes import ProcessService
from computemesh.driver.nodes.registry import add_node_details
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.nodes.wake_on_lan import WakeOnLan
from computemesh.driver.state.event_log import EventLog
from computemesh.exceptions import RequestRejectedError
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Role

MAX_DRAIN_TIMEOUT = 3600.0
MAX_NODE_EVENTS = 20


class NodeDetailsRequest(Struct):
    """The node to describe."""

    name: NonEmpty


class DrainRequest(Struct):
    """The seconds to wait until the node is empty."""

    timeout: Annotated[float, Meta(gt=0, le=MAX_DRAIN_TIMEOUT)] = MAX_DRAIN_TIMEOUT


class LabelRequest(Struct):
    """A node's site and assigned pools. Null keeps a value, and an empty site clears it."""

    site: str | None = None
    pools: tuple[NonEmpty, ...] | None = None


class NodeQueryHandler(ApiHandler):
    """Base class of the handlers that describe nodes."""

    nodes: NodeService
    allocations: AllocationService
    jobs: JobService

    def add_allocations(self, description: dict[str, Any]) -> dict[str, Any]:
        """Add a node's allocations and batch tasks. Build messages and images can have private names."""
        sees_images = self.peer.role is Role.ADMIN or self.peer.name == description["info"]["owner"]
        description["batch_tasks"] = [
            to_builtins(task if sees_images or self.peer.name == task.user else replace(task, image=""))
            for task in self.jobs.describe_node(description["info"]["name"])
        ]
        description["allocations"] = []
        for cluster, status in self.allocations.describe_node(description["info"]["name"]):
            allowed = self.peer.role is Role.ADMIN or self.peer.name == cluster.user
            visible = status if allowed else replace(status, progress="", error="")
            description["allocations"].append({**to_builtins(visible), "user": cluster.user})
        return description


class NodesHandler(NodeQueryHandler):
    """``/v1/nodes``."""

    @operation()
    def get(self) -> list[dict[str, Any]]:
        """List the nodes with their scores and unschedulable reasons."""
        return [self.add_allocations(node) for node in self.nodes.describe_all()]


class PoolsHandler(ApiHandler):
    """``/v1/pools``."""

    nodes: NodeService

    @operation()
    def get(self) -> list[dict[str, Any]]:
        """List the pools."""
        return self.nodes.describe_pools()


class NodeHandler(NodeQueryHandler):
    """``/v1/nodes/NAME``."""

    events: EventLog

    @operation()
    def get(self, name: str) -> dict[str, Any]:
        """Return a node with its packages, metrics history and recent events."""
        enrolled, runtime = self.nodes.get_enrolled(name), self.nodes.registry.runtime(name)
        events = serialize_events(self.events.newest(MAX_NODE_EVENTS, name), self.peer)
        return add_node_details(self.add_allocations(self.nodes.describe(name)), enrolled, runtime, events)


class NodeDetailsHandler(ApiHandler):
    """``/v1/details/node``."""

    nodes: NodeService

    @operation()
    def post(self, *, body: NodeDetailsRequest) -> dict[str, Any]:
        """Return the node details that the dashboard feed omits, such as addresses, versions and packages."""
        name = body.name
        enrolled, runtime = self.nodes.get_enrolled(name), self.nodes.registry.runtime(name)
        info = self.nodes.get(name).info
        return {
            "addresses": [runtime.address] if runtime.address else [],
            "owner": info.owner,
            "is_owner": bool(info.owner) and info.owner == self.peer.name,
            "cpu": info.cpu_model,
            "system": info.system,
            "architecture": info.architecture,
            "container": info.container,
            "priority": info.priority,
            "sandbox": info.sandbox,
            "versions": {
                "Python": info.python,
                "ComputeMesh": info.computemesh,
                "distributed": info.distributed,
                "CUDA": ".".join(map(str, info.cuda)) if any(info.cuda) else "",
            },
            "packages": info.packages or {},
            "labels": {"site": enrolled.site, "pools": enrolled.pools},
        }


class CordonHandler(ApiHandler):
    """``/v1/nodes/NAME/cordon`` and ``/v1/nodes/NAME/uncordon``."""

    allowed_roles = ADMIN_ROLES
    nodes: NodeService

    @operation()
    def post(self, name: str, action: str) -> dict[str, str]:
        """Mark a node as unschedulable (``cordon``) or schedulable (``uncordon``)."""
        (self.nodes.cordon if action == "cordon" else self.nodes.uncordon)(name, self.peer.name)
        return {"node": name, "action": action}


class DrainHandler(ApiHandler):
    """``/v1/nodes/NAME/drain``."""

    allowed_roles = ADMIN_ROLES
    allocations: AllocationService

    @operation()
    async def get(self, name: str) -> dict[str, Any]:
        """Return the progress of a drain."""
        return await self.allocations.get_drain_progress(name)

    @operation()
    async def post(self, name: str, *, body: DrainRequest) -> dict[str, Any]:
        """Cordon a node, and move its tasks and results to other nodes."""
        return await self.allocations.drain(name, body.timeout, self.peer.name)


class LabelHandler(ApiHandler):
    """``/v1/nodes/NAME/label``."""

    allowed_roles = ADMIN_ROLES
    nodes: NodeService

    @operation()
    def post(self, name: str, *, body: LabelRequest) -> dict[str, Any]:
        """Assign a site or pools to a node."""
        return self.nodes.label(name, body.site, body.pools, self.peer.name)


class WakeHandler(ApiHandler):
    """``/v1/nodes/NAME/wake``."""

    allowed_roles = ADMIN_ROLES
    wake_on_lan: WakeOnLan

    @operation()
    def post(self, name: str) -> dict[str, Any]:
        """Wake a sleeping node."""
        return {"node": name, "by": self.wake_on_lan.wake(name, f"requested by {self.peer.name}")}


class OwnerActionHandler(ApiHandler):
    """``/v1/nodes/NAME/ACTION`` for the node's owner."""

    nodes: NodeService
    events: EventLog
    processes: ProcessService

    @operation()
    async def post(self, name: str, action: str) -> dict[str, str]:
        """Pause or resume sharing of a node."""
        owner = self.nodes.get(name).info.owner
        if not owner or owner != self.peer.name:
            raise RequestRejectedError(
                f"Only the owner of {name} may {action} sharing. Administrators can use `mesh cordon {name}`.", 403
            )
        await self.processes.send_owner_command(name, action == "pause")
        self.events.record(f"node-{action}-requested", f"{owner} remotely {action}d sharing of {name}", name)
        return {"node": name, "action": action}

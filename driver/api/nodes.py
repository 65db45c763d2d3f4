"""Endpoints for nodes and pools."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from computemesh.driver.allocation.service import AllocationService
from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler
from computemesh.driver.api.events import serialize_events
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


class NodeQueryHandler(ApiHandler):
    """Base class of the handlers that describe nodes."""

    nodes: NodeService
    allocations: AllocationService

    def add_allocations(self, description: dict[str, Any]) -> dict[str, Any]:
        """Add a node's allocations. Build messages can name private packages, so other users do not get them."""
        description["allocations"] = []
        for cluster, status in self.allocations.describe_node(description["info"]["name"]):
            allowed = self.peer.role is Role.ADMIN or self.peer.name == cluster.user
            visible = status if allowed else replace(status, progress="", error="")
            description["allocations"].append({**to_builtins(visible), "user": cluster.user})
        return description


class NodesHandler(NodeQueryHandler):
    """``/v1/nodes``."""

    def get(self) -> None:
        """List the nodes with their scores and unschedulable reasons."""
        self.write_json([self.add_allocations(node) for node in self.nodes.describe_all()])


class PoolsHandler(ApiHandler):
    """``/v1/pools``."""

    nodes: NodeService

    def get(self) -> None:
        """List the pools."""
        self.write_json(self.nodes.describe_pools())


class NodeHandler(NodeQueryHandler):
    """``/v1/nodes/NAME``."""

    events: EventLog

    def get(self, name: str) -> None:
        """Return a node with its packages, metrics history and recent events."""
        enrolled, runtime = self.nodes.get_enrolled(name), self.nodes.registry.runtime(name)
        events = serialize_events(self.events.newest(MAX_NODE_EVENTS, name), self.peer)
        self.write_json(add_node_details(self.add_allocations(self.nodes.describe(name)), enrolled, runtime, events))


class NodeDetailsHandler(ApiHandler):
    """``/v1/details/node``."""

    nodes: NodeService

    def post(self) -> None:
        """Return the node details that the dashboard feed omits, such as addresses, versions and packages."""
        name = self.get_string_field("name")
        enrolled, runtime = self.nodes.get_enrolled(name), self.nodes.registry.runtime(name)
        info = self.nodes.get(name).info
        details = {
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
        self.write_json(to_builtins(details))


class NodeActionHandler(ApiHandler):
    """``/v1/nodes/NAME/ACTION`` for administrators."""

    allowed_roles = ADMIN_ROLES
    nodes: NodeService
    allocations: AllocationService
    wake_on_lan: WakeOnLan

    async def get(self, name: str, action: str) -> None:
        """Return the progress of a drain."""
        if action != "drain":
            raise RequestRejectedError(f"GET is not supported for {action}. Use POST.", 405)
        self.write_json(await self.allocations.get_drain_progress(name))

    async def post(self, name: str, action: str) -> None:
        """Cordon, uncordon, drain, label or wake a node."""
        body, actor = self.json_body(), self.peer.name
        response: dict[str, object] = {"node": name, "action": action}
        match action:
            case "cordon":
                self.nodes.cordon(name, actor)
            case "uncordon":
                self.nodes.uncordon(name, actor)
            case "drain":
                timeout = body.get("timeout", MAX_DRAIN_TIMEOUT)
                if not isinstance(timeout, int | float) or not 0 < timeout <= MAX_DRAIN_TIMEOUT:
                    raise RequestRejectedError(f"Invalid timeout={timeout!r}. Use 1 to {MAX_DRAIN_TIMEOUT:g} seconds.")
                response = await self.allocations.drain(name, timeout, actor)
            case "label":
                response = self.nodes.label(name, body.get("site"), body.get("pools"), actor)
            case "wake":
                response = {"node": name, "by": self.wake_on_lan.wake(name, f"requested by {actor}")}
        self.write_json(response)


class OwnerActionHandler(ApiHandler):
    """``/v1/nodes/NAME/ACTION`` for the node's owner."""

    nodes: NodeService
    events: EventLog
    processes: ProcessService

    async def post(self, name: str, action: str) -> None:
        """Pause or resume sharing of a node."""
        owner = self.nodes.get(name).info.owner
        if not owner or owner != self.peer.name:
            raise RequestRejectedError(
                f"Only the owner of {name} may {action} sharing. Administrators can use `mesh cordon {name}`.", 403
            )
        await self.processes.send_owner_command(name, action == "pause")
        self.events.record(f"node-{action}-requested", f"{owner} remotely {action}d sharing of {name}", name)
        self.write_json({"node": name, "action": action})

"""What people ask about and order on screens: one table, for certificates and for the sessions of browsers."""

from __future__ import annotations

from typing import Any

from computemesh.driver.api.rest import Handler, Migrate, NodeAction
from computemesh.driver.core import Driver
from computemesh.driver.nodes.processes import with_resource_usage
from computemesh.exceptions import RequestRejectedError
from computemesh.protocol.dashboard import DETAIL_KINDS, NODE_ACTIONS, OWNER_ACTIONS
from computemesh.security.certificates import Role

SLOWED = 0.25
"""Part of the time for which a slowed task runs, where nobody says another."""
TASK_EVENTS = {
    "stop": "task-stopped",
    "kill": "task-killed",
    "pause": "task-paused",
    "slow": "task-throttled",
    "resume": "task-resumed",
}
DONE = {"stop": "stopped", "kill": "killed", "pause": "paused", "throttle": "throttled", "resume": "let go on"}


class TaskOrder(Handler):
    """Stops, kills, pauses or slows a running task, or lets it go on; its owner may, and an administrator."""

    async def post(self, what: str) -> None:
        """Do it to the task ``key``, and write down who said so."""
        asked = self.json_body()
        key, part = asked.get("key"), asked.get("duty_cycle", SLOWED)
        if not isinstance(key, str) or not key:
            raise RequestRejectedError("Give the task's key", 400)
        if not isinstance(part, int | float) or not 0 < part < 1:
            raise RequestRejectedError(f"duty_cycle={part!r} is not usable: give a part of the time, such as 0.25", 400)
        user = "" if self.peer.role is Role.ADMIN else self.peer.name
        if what in ("stop", "kill"):
            said = await self.driver.child.request(what, key, user=user)
        else:
            said = await self._pace(key, {"pause": 0.0, "resume": 1.0}.get(what, float(part)), user)
        text = f"{self.peer.name} {DONE[what]} {said['key']} on {said['node']}"
        if what == "resume":
            text = f"{self.peer.name} let {said['key']} go on at {said['node']}"
        self.driver.record(TASK_EVENTS[what], text, said["node"], key=said["key"])
        self.write_json(said)

    async def _pace(self, key: str, part: float, user: str) -> dict[str, Any]:
        ask = self.driver.child.request
        said = await ask("throttle" if part < 1 else "unthrottle", key, user=user)
        try:
            await self.driver.processes.throttle(said["node"], said["key"], part)
        except RequestRejectedError:
            await ask("unthrottle", key, user=user)
            raise
        return said


class OwnersWord(Handler):
    """The owner of a machine pauses its lending from elsewhere, or ends that pause."""

    async def post(self, name: str, what: str) -> None:
        """Tell the machine's agent, and write it down."""
        owner = self.driver.about(name)["info"]["owner"]
        if not owner or owner != self.peer.name:
            raise RequestRejectedError(
                f"Only the owner of {name} may {what} its lending: `mesh cordon {name}` is for others", 403
            )
        await self.driver.processes.send_owner_command(name, what == "pause")
        self.driver.record(f"node-{what}-requested", f"{owner} {what}d the lending of {name}, from elsewhere", name)
        self.write_json({"node": name, "action": what})


class About(Handler):
    """One thing whole, for who opens its page: what no stream tells to everybody."""

    async def post(self, what: str) -> None:
        """Return what is known of the task, stage or node ``name``, or what the jobs of who asks are called."""
        name = self.json_body().get("name")
        if not isinstance(name, str) or not name:
            raise RequestRejectedError(f"Give the {what}'s name", 400)
        if what == "node":
            self.write_json(machine(self.driver, name, self.peer.name))
            return
        user = "" if self.peer.role is Role.ADMIN else self.peer.name
        found = await self.driver.child.request("task-details" if what == "task" else what, name, user=user)
        if found.get("running"):
            (found["running"],) = with_resource_usage([found["running"]], self.driver.processes.watch)
        self.write_json(found)


def machine(driver: Driver, name: str, who: str) -> dict[str, Any]:
    """Return of a node what its page shows beside the stream: addresses, versions, libraries; and if it is `who`'s.

    Raises:
        Refused: no such node.
    """
    facts, live, enrolled = driver.about(name)["info"], driver.registry.runtime(name), driver.books.nodes[name]
    return {
        "addresses": sorted({address for address in (live.address, live.worker) if address}),
        "owner": facts["owner"],
        "is_owner": bool(facts["owner"]) and facts["owner"] == who,
        "cpu": facts["cpu_model"],
        "system": facts["system"],
        "architecture": facts["architecture"],
        "container": facts["container"],
        "priority": facts["priority"],
        "sandbox": facts["sandbox"],
        "versions": {
            "Python": facts["python"],
            "ComputeMesh": facts["computemesh"],
            "distributed": facts["distributed"],
            "CUDA": ".".join(map(str, facts["cuda"])) if any(facts["cuda"]) else "",
        },
        "packages": (enrolled.facts.packages if enrolled.facts else None) or {},
        "labels": {"site": enrolled.site, "pools": list(enrolled.pools)},
    }


SCREENS: list[tuple[str, type[Handler]]] = [
    (rf"/v1/nodes/([^/]+)/({'|'.join(NODE_ACTIONS)})", NodeAction),
    (rf"/v1/nodes/([^/]+)/({'|'.join(OWNER_ACTIONS)})", OwnersWord),
    (rf"/v1/({'|'.join(DONE)})", TaskOrder),
    (r"/v1/migrate", Migrate),
    (rf"/v1/details/({'|'.join(DETAIL_KINDS)})", About),
]
"""All that a screen may ask and order beside the feed."""

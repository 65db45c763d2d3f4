"""The driver's HTTPS routes: thin handlers that check who asks, call one method of `Driver`, and answer in JSON."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from typing import Any, ClassVar

from computemesh.driver.accounting.savings import DAY_SECONDS, GROUPINGS
from computemesh.driver.api.base import JsonHandler
from computemesh.driver.cli import drain as draining
from computemesh.driver.core import Driver
from computemesh.driver.nodes.labels import label
from computemesh.driver.scheduler.migration_relay import migrate
from computemesh.driver.state.model import JournalRecord
from computemesh.exceptions import AuthenticationError, RequestRejectedError
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Peer, Role, parse_peer

logger = logging.getLogger("computemesh.driver")
EVERYONE = frozenset({Role.NODE, Role.USER, Role.ADMIN, Role.DRIVER})
"""Excludes the scheduler, which runs user code."""
PEOPLE = frozenset({Role.USER, Role.ADMIN})
ADMINS = frozenset({Role.ADMIN})
LARGEST_BODY = 8 * 2**20
DRAIN_SECONDS = 3600.0


def peer_behind(request: Any) -> Peer | None:
    """Return whom a request's client certificate names; None without one."""
    return parse_peer(request.get_ssl_certificate(), request.get_ssl_certificate(binary_form=True))


def host_asked(request: Any) -> str:
    """Return the host under which the other end reached the driver: it reaches the scheduler under the same."""
    host: str = request.host or "127.0.0.1"
    return (host.rpartition(":")[0] if host.rpartition(":")[2].isdigit() else host).strip("[]")


class Handler(JsonHandler):
    """What all routes share: rights, beside JSON and errors in words."""

    allowed: ClassVar[frozenset[Role]] = PEOPLE

    def initialize(self, driver: Driver) -> None:
        """Keep the driver; called by tornado."""
        self.driver = driver

    def caller(self) -> Peer | None:
        """Return who asks; None if nobody can tell.

        Raises:
            Refused: a page asks, which could be anybody's, with a certificate that its browser holds.
        """
        if "Origin" in self.request.headers:
            raise RequestRejectedError("Pages may not ask here: `mesh ui` opens the one that shows the mesh", 403)
        return peer_behind(self.request)

    def prepare(self) -> None:
        """Let only the roles in `allowed` pass."""
        if self.allowed:
            self.peer = self.driver.rights.authenticate(self.caller())
            if self.peer.role not in self.allowed:
                needed = "/".join(sorted(self.allowed))
                raise RequestRejectedError(
                    f"A {self.peer.role} certificate may not do this; it needs one of role {needed}", 403
                )

    def count(self) -> str:
        """Return how many the peer asks for.

        Raises:
            Refused: it is no number.
        """
        count: str = self.get_query_argument("count", "100")
        if not count.isdigit():
            raise RequestRejectedError(f"count={count} is not usable: give a whole number", 400)
        return count


class Enrol(Handler):
    """For those who have no certificate yet."""

    allowed = frozenset()

    def post(self) -> None:
        """Trade a token for a certificate."""
        self.write_json(self.driver.rights.enrol(self.json_body(), self.request.remote_ip or ""))


class Renew(Handler):
    """A new certificate for one that still counts."""

    allowed = EVERYONE

    def post(self) -> None:
        """Sign a new certificate of the same role and name."""
        self.write_json(self.driver.rights.renew(self.peer, self.json_body(), self.request.remote_ip or ""))


class StatusRoute(Handler):
    """Where the scheduler is."""

    allowed = EVERYONE

    def get(self) -> None:
        """Return `Status`."""
        self.write_json(to_builtins(self.driver.status(host_asked(self.request))))


class Throughput(Handler):
    """Lets an agent measure the network between it and the driver."""

    allowed = frozenset({Role.NODE})

    def post(self) -> None:
        """Take a body and say that it came."""
        self.set_status(204)

    def get(self) -> None:
        """Return as many bytes as asked for, within a bound."""
        asked = self.get_query_argument("bytes", "0")
        if not asked.isdigit() or int(asked) > LARGEST_BODY:
            raise RequestRejectedError(f"bytes={asked} is not usable: give 0 to {LARGEST_BODY}", 400)
        self.set_header("content-type", "application/octet-stream")
        self.finish(bytes(int(asked)))


class NodesRoute(Handler):
    """All nodes."""

    def get(self) -> None:
        """Return the nodes with scores and gates."""
        self.write_json(self.driver.described())


class SavingsRoute(Handler):
    """What was harvested."""

    async def get(self) -> None:
        """Return hours, share of capacity and money of the last ``days``, by node, pool, site or day."""
        days, by = self.get_query_argument("days", "30"), self.get_query_argument("by", "node")
        try:
            since = time.time() - DAY_SECONDS * float(days)
        except ValueError:
            since = -1.0
        if not 0 <= since <= time.time():
            raise RequestRejectedError(f"days={days} is not usable: give a number of days", 400)
        if by not in GROUPINGS:
            raise RequestRejectedError(f"by={by} is not usable: give one of {', '.join(GROUPINGS)}", 400)
        self.write_json(await self.driver.savings(since, by))


class MetricsRoute(Handler):
    """For Prometheus, which shows a user's certificate as everybody does."""

    async def get(self) -> None:
        """Return the metrics as text."""
        found = await self.driver.metrics()
        self.set_header("content-type", "text/plain; version=0.0.4; charset=utf-8")
        self.finish(found)


class PoolsRoute(Handler):
    """All pools."""

    def get(self) -> None:
        """Return a row a pool."""
        self.write_json(self.driver.pools())


class NodeRoute(Handler):
    """One node."""

    def get(self, name: str) -> None:
        """Return a node whole, with history and events."""
        self.write_json(self.driver.node(name))


class NodeAction(Handler):
    """What an administrator does with a node."""

    allowed = ADMINS

    async def get(self, name: str, action: str) -> None:
        """Return what is still to be taken off a node that is being drained."""
        if action != "drain":
            raise RequestRejectedError(f"Nothing can be read of {action}: `mesh node {name}` shows the node", 405)
        self.write_json(await self.driver.child.request("draining", name))

    async def post(self, name: str, action: str) -> None:
        """Cordon, uncordon, drain, label or wake a node."""
        if action == "drain":
            seconds = self.json_body().get("timeout", DRAIN_SECONDS)
            if not isinstance(seconds, int | float) or not 0 < seconds <= DRAIN_SECONDS:
                raise RequestRejectedError(
                    f"timeout={seconds!r} is not usable: give 1 to {DRAIN_SECONDS:g} seconds", 400
                )
            self.write_json(await draining.drain(self.driver, name, seconds, self.peer.name))
            return
        if action == "cordon":
            self.driver.cordon(name, self.peer.name)
        elif action == "label":
            self.write_json(
                label(self.driver, name, self.json_body().get("site"), self.json_body().get("pools"), self.peer.name)
            )
            return
        elif action == "wake":
            self.write_json({"node": name, "by": self.driver.wake_on_lan.wake(name, f"{self.peer.name} said so")})
            return
        else:
            self.driver.uncordon(name, self.peer.name)
        self.write_json({"node": name, "action": action})


class OneTask(Handler):
    """What the scheduler knows of one task."""

    async def post(self, question: str) -> None:
        """Return its explanation of where the task runs (``why``), or the record of its executions (``task``)."""
        key = self.json_body().get("key")
        if not isinstance(key, str) or not key:
            raise RequestRejectedError("Give the task's key, as `future.key` shows it, or the beginning of it", 400)
        user = "" if self.peer.role is Role.ADMIN else self.peer.name
        self.write_json(await self.driver.child.request(question, key, user=user))


class Migrate(Handler):
    """Moves a running task; its owner may, and an administrator."""

    async def post(self) -> None:
        """Move the task ``key`` to ``node``, or to the best one, and answer from where to where."""
        key, node = self.json_body().get("key"), self.json_body().get("node", "")
        if not isinstance(key, str) or not key or not isinstance(node, str):
            raise RequestRejectedError("Give the task's key, and the name of a node or nothing", 400)
        user = "" if self.peer.role is Role.ADMIN else self.peer.name
        said = await migrate(self.driver.child, key, node, user)
        if said["migrated"]:
            text = f"{self.peer.name} had {said['key']} moved from {said['from']} to {said['to']}"
            self.driver.record("migration-requested", text, said["to"], key=said["key"])
        self.write_json(said)


class Placements(Handler):
    """Where tasks went."""

    async def get(self) -> None:
        """Return the newest placements that the scheduler remembers: key, prefix, node, when."""
        self.write_json((await self.driver.child.request("placements", self.count()))["placements"])


class Failures(Handler):
    """Executions that came to nothing."""

    async def get(self) -> None:
        """Return the newest: task, node, when, cause, seconds lost, and where the task went on."""
        self.write_json((await self.driver.child.request("failures", self.count()))["failures"])


class Tokens(Handler):
    """Tokens are made and seen by administrators."""

    allowed = ADMINS

    def get(self) -> None:
        """Return all tokens, without anything secret."""
        hidden = {"digest"}
        tokens = [to_builtins(token) for token in self.driver.books.tokens.values()]
        self.write_json([{key: value for key, value in token.items() if key not in hidden} for token in tokens])

    def post(self) -> None:
        """Make a token."""
        asked = self.json_body()
        try:
            role = Role(asked.get("role", "node"))
            lifetime, uses = float(asked["lifetime"]), int(asked.get("uses", 1))
            name, pools = str(asked.get("name", "")), [str(pool) for pool in asked.get("pools", ())]
            networks = [str(network) for network in asked.get("networks", ())]
        except (ValueError, TypeError, KeyError) as error:
            raise RequestRejectedError(f"The token asked for is not usable: {error}", 400) from None
        if role in (Role.DRIVER, Role.SCHEDULER) or lifetime <= 0 or uses < 1:
            raise RequestRejectedError(
                "A token is for a node, user or admin, lives for a while and has at least one use", 400
            )
        made = self.driver.rights.create_token(role, lifetime, uses, name, networks, pools)
        self.write_json({**made, "install": self.driver.offer.command(made["token"]) if role is Role.NODE else ""})


class Token(Handler):
    """One token."""

    allowed = ADMINS

    def delete(self, identifier: str) -> None:
        """Make a token worthless."""
        self.driver.rights.revoke_token(identifier)
        self.write_json({"revoked": identifier})


class Revoke(Handler):
    """Certificates that no longer count."""

    allowed = ADMINS

    def post(self) -> None:
        """Turn a node or person away from now on."""
        self.write_json(self.driver.revoke(str(self.json_body().get("name", "")), self.peer.name))


class Events(Handler):
    """The journal for people, once or live."""

    async def get(self) -> None:
        """Return the newest events; with ``follow=1`` go on with each new one, a line each."""
        count = self.get_query_argument("count", "100")
        node = self.get_query_argument("node", "")
        if not count.isdigit() or int(count) > 10_000:
            raise RequestRejectedError(f"count={count} is not usable: give 0 to 10000", 400)
        recent = self.driver.events(int(count), node)
        if self.get_query_argument("follow", "") != "1":
            self.write_json([self._shown(record) for record in recent])
            return
        await self._follow(recent, node)

    async def _follow(self, recent: list[JournalRecord], node: str) -> None:
        queue: asyncio.Queue[JournalRecord | None] = asyncio.Queue(maxsize=1000)

        def hear(record: JournalRecord) -> None:
            try:
                self.driver.rights.check_not_revoked(self.peer)
            except AuthenticationError:
                self._gone.set()
                return
            # A reader that is a thousand events behind is cut rather than let grow: it can ask again.
            if queue.full():
                self._gone.set()
            elif not node or record.node == node:
                queue.put_nowait(record)

        self._gone = asyncio.Event()
        forget = self.driver.follow(hear)
        self.set_header("content-type", "application/x-ndjson")
        try:
            for record in recent:
                self.write(json.dumps(self._shown(record)) + "\n")
            await self.flush()
            gone = asyncio.create_task(self._gone.wait())
            while not self._gone.is_set():
                following = asyncio.create_task(queue.get())
                await asyncio.wait({following, gone}, return_when=asyncio.FIRST_COMPLETED)
                if following.done() and (found := following.result()) is not None:
                    self.write(json.dumps(self._shown(found)) + "\n")
                    await self.flush()
                else:
                    following.cancel()
            gone.cancel()
        finally:
            forget()

    def on_connection_close(self) -> None:
        """End following when the reader has gone; called by tornado."""
        if hasattr(self, "_gone"):
            self._gone.set()

    def _shown(self, record: JournalRecord) -> dict[str, Any]:
        about: dict[str, Any] = to_builtins(record)
        if self.peer.role is not Role.ADMIN:
            about.pop("data")
        else:
            for secret in (about["data"], about["data"].get("token", {})):
                secret.pop("digest", None)
        return about


class Unknown(Handler):
    """All other paths."""

    def prepare(self) -> None:
        """Say so, in the one form in which all is said."""
        super().prepare()
        raise RequestRejectedError(f"This driver knows no {self.request.path}: is it of another version?", 404)


def routes(driver: Driver) -> list[Any]:
    """Return all routes but the agents' WebSocket."""
    name = "([^/]+)"
    table: list[tuple[str, type[Handler]]] = [
        (r"/v1/enroll", Enrol),
        (r"/v1/renew", Renew),
        (r"/v1/status", StatusRoute),
        (r"/v1/throughput", Throughput),
        (r"/v1/nodes", NodesRoute),
        (r"/v1/pools", PoolsRoute),
        (r"/v1/savings", SavingsRoute),
        (r"/metrics", MetricsRoute),
        (rf"/v1/nodes/{name}", NodeRoute),
        (r"/v1/(why|task)", OneTask),
        (r"/v1/placements", Placements),
        (r"/v1/failures", Failures),
        (r"/v1/tokens", Tokens),
        (rf"/v1/tokens/{name}", Token),
        (r"/v1/revoke", Revoke),
        (r"/v1/events", Events),
    ]
    return [(path, handler, {"driver": driver}) for path, handler in table]

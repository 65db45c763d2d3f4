"""Endpoints for named environments and for the nodes' libraries."""

from __future__ import annotations

from dataclasses import replace

from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler
from computemesh.driver.environments.libraries import LibraryRequest, LibraryService
from computemesh.driver.environments.named import NamedEnvironments
from computemesh.models.environment import EnvironmentSpec
from computemesh.models.libraries import EnvironmentSummary, LibraryOverview, NamedEnvironment
from computemesh.protocol.codec import from_builtins, to_builtins

DASHBOARD_NODES = 200
"""Number of nodes that the dashboard lists. Failed nodes come first."""


class EnvironmentsHandler(ApiHandler):
    """``/v1/environments`` and ``/v1/environments/NAME``."""

    environments: NamedEnvironments

    def get(self, name: str = "") -> None:
        """Return one environment, or list the caller's and the shared ones."""
        user = self.peer.name
        self.write_json(to_builtins(self.environments.get(user, name) if name else self.environments.get_all(user)))

    def post(self, name: str = "") -> None:
        """Store the ``spec`` in the body. The flags ``shared`` and ``replace`` are optional."""
        body = self.json_body()
        request = from_builtins({**body, "name": name}, NamedEnvironment)
        self.write_json(to_builtins(self.environments.create(self.peer, request, body.get("replace") is True)))

    def delete(self, name: str = "") -> None:
        """Remove the caller's environment, or with ``?shared=1`` the shared one."""
        self.environments.remove(self.peer, name, bool(self.get_int_argument("shared", 0, 1)))
        self.write_json({"removed": name})


class UseEnvironmentHandler(ApiHandler):
    """``/v1/environments/NAME/use``."""

    environments: NamedEnvironments

    async def post(self, name: str) -> None:
        """Return an environment with which the caller can start a cluster."""
        self.write_json(to_builtins(await self.environments.use(self.peer.name, name)))


class LibrariesHandler(ApiHandler):
    """``/v1/libraries``, and ``details/libraries`` for the dashboard."""

    libraries: LibraryService
    environments: NamedEnvironments

    async def get(self) -> None:
        """Return the `LibraryOverview`."""
        self.write_json(to_builtins(await self._describe()))

    async def post(self) -> None:
        """Return the `LibraryOverview` with shortened lists of nodes, and with their full lengths as ``node_count``."""
        overview = await self._describe()
        packages = [{**to_builtins(item.package), "node_count": len(item.nodes)} for item in overview.packages]
        shortened = to_builtins(replace(overview, nodes=overview.nodes[:DASHBOARD_NODES], packages=()))
        self.write_json({**shortened, "packages": packages, "node_count": len(overview.nodes)})

    async def _describe(self) -> LibraryOverview:
        user, records = self.peer.name, self.libraries.events.state.clusters.values()
        summaries = [_summarize(record.id, "cluster", record.environment) for record in records if record.user == user]
        stored = self.environments.get_all(user)
        summaries += [_summarize(item.name, "shared" if item.shared else "named", item.spec) for item in stored]
        return await self.libraries.describe(summaries)


class LibraryActionHandler(ApiHandler):
    """``/v1/install-library`` and ``/v1/uninstall-library``."""

    allowed_roles = ADMIN_ROLES
    libraries: LibraryService

    def post(self, action: str) -> None:
        """Apply a `LibraryRequest`, and return the added or removed rollouts. This does not wait for the nodes."""
        apply = self.libraries.install if action == "install-library" else self.libraries.uninstall
        self.write_json(to_builtins(apply(from_builtins(self.json_body(), LibraryRequest), self.peer.name)))


def _summarize(name: str, kind: str, spec: EnvironmentSpec) -> EnvironmentSummary:
    return EnvironmentSummary(name, kind, spec.python, {package.name: package.version for package in spec.packages})

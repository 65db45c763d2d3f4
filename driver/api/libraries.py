"""Endpoints for named environments and for the nodes' libraries."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from msgspec import Struct

from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.environments.libraries import LibraryRequest, LibraryService
from computemesh.driver.environments.named import NamedEnvironments
from computemesh.models.environment import EnvironmentSpec
from computemesh.models.libraries import EnvironmentSummary, LibraryOverview, NamedEnvironment, Rollout
from computemesh.protocol.codec import to_builtins

DASHBOARD_NODES = 200
"""Number of nodes that the dashboard lists. Failed nodes come first."""


class EnvironmentRequest(Struct):
    """An environment to store. `shared` makes it available to all users, and `replace` allows overwriting."""

    spec: EnvironmentSpec
    shared: bool = False
    replace: bool = False


class EnvironmentsHandler(ApiHandler):
    """``/v1/environments``."""

    environments: NamedEnvironments

    @operation()
    def get(self) -> list[NamedEnvironment]:
        """List the caller's environments and the shared ones."""
        return self.environments.get_all(self.peer.name)


class EnvironmentHandler(ApiHandler):
    """``/v1/environments/NAME``."""

    environments: NamedEnvironments

    @operation()
    def get(self, name: str) -> NamedEnvironment:
        """Return an environment."""
        return self.environments.get(self.peer.name, name)

    @operation()
    def post(self, name: str, *, body: EnvironmentRequest) -> NamedEnvironment:
        """Store an environment."""
        return self.environments.create(self.peer, NamedEnvironment(name, body.spec, body.shared), body.replace)

    @operation()
    def delete(self, name: str, *, shared: bool = False) -> dict[str, str]:
        """Remove the caller's environment, or with ``shared=1`` the shared one."""
        self.environments.remove(self.peer, name, shared)
        return {"removed": name}


class UseEnvironmentHandler(ApiHandler):
    """``/v1/environments/NAME/use``."""

    environments: NamedEnvironments

    @operation()
    async def post(self, name: str) -> NamedEnvironment:
        """Return an environment with which the caller can start a cluster."""
        return await self.environments.use(self.peer.name, name)


class LibrariesHandler(ApiHandler):
    """``/v1/libraries``, and ``details/libraries`` for the dashboard."""

    libraries: LibraryService
    environments: NamedEnvironments

    @operation()
    async def get(self) -> LibraryOverview:
        """Return the `LibraryOverview`."""
        return await self._describe()

    @operation()
    async def post(self) -> dict[str, Any]:
        """Return the `LibraryOverview` with shortened lists of nodes, and with their full lengths as ``node_count``."""
        overview = await self._describe()
        packages = [{**to_builtins(item.package), "node_count": len(item.nodes)} for item in overview.packages]
        shortened = to_builtins(replace(overview, nodes=overview.nodes[:DASHBOARD_NODES], packages=()))
        return {**shortened, "packages": packages, "node_count": len(overview.nodes)}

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

    @operation()
    def post(self, action: str, *, body: LibraryRequest) -> list[Rollout]:
        """Apply a `LibraryRequest`, and return the added or removed rollouts. This does not wait for the nodes."""
        apply = self.libraries.install if action == "install-library" else self.libraries.uninstall
        return apply(body, self.peer.name)


def _summarize(name: str, kind: str, spec: EnvironmentSpec) -> EnvironmentSummary:
    return EnvironmentSummary(name, kind, spec.python, {package.name: package.version for package in spec.packages})

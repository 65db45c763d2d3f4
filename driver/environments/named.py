"""Stores the users' named environments, and those that administrators share."""

from __future__ import annotations

import time
from dataclasses import replace

from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.model import ClusterState
from computemesh.environments.compatibility import validate_environment
from computemesh.exceptions import RequestRejectedError
from computemesh.models.libraries import SHARED_OWNER, NamedEnvironment
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Peer, Role
from computemesh.security.credentials import NAME_PATTERN, NAME_RULE

MAX_ENVIRONMENTS = 20
"""Limit for each user, and for the shared environments."""


def list_used_wheels(state: ClusterState, user: str) -> set[str]:
    """Return the digests of the wheels of `user` that a cluster or a named environment needs."""
    specs = [record.environment for record in state.clusters.values() if record.user == user]
    for owner in (user, SHARED_OWNER):
        specs += [item.spec for item in state.environments.get(owner, {}).values() if item.user == user]
    return {package.sha256 for spec in specs for package in spec.packages if package.wheel}


class NamedEnvironments:
    """Each user sees only their own and the shared environments. Invalid requests raise `RequestRejectedError`."""

    def __init__(self, events: EventLog, wheels: WheelStore) -> None:
        self._events, self._wheels = events, wheels

    def get_all(self, user: str) -> list[NamedEnvironment]:
        """Return the environments of `user`, and then the shared ones."""
        stored = self._events.state.environments
        return [item for owner in (user, SHARED_OWNER) for _, item in sorted(stored.get(owner, {}).items())]

    def get(self, user: str, name: str) -> NamedEnvironment:
        """Return an environment. The user's own takes precedence over a shared one."""
        for environment in self.get_all(user):
            if environment.name == name:
                return environment
        raise RequestRejectedError(f"You have no environment {name!r:.100}. Run `mesh env list`.", 404)

    async def use(self, user: str, name: str) -> NamedEnvironment:
        """Like `get`, but also give `user` the wheels of a shared environment, so that they can start a cluster."""
        environment = self.get(user, name)
        for package in self._wheels.missing(user, environment.spec):
            await self._wheels.copy(environment.user, user, package.sha256)
        return environment

    def create(self, peer: Peer, request: NamedEnvironment, overwrite: bool) -> NamedEnvironment:
        """Store an environment whose wheels `peer` has uploaded."""
        owner, name = _get_owner(peer, request.shared), request.name
        if not NAME_PATTERN.fullmatch(name):
            raise RequestRejectedError(f"Invalid environment name {name!r:.100}: {NAME_RULE}.")
        validate_environment(request.spec)
        if not any(package.name == "computemesh" for package in request.spec.packages):
            raise RequestRejectedError("The environment lacks ComputeMesh. Create it with `mesh env create`.")
        existing = self._events.state.environments.get(owner, {})
        if name in existing and not overwrite:
            raise RequestRejectedError(f"The environment {name} exists. Add --replace, or use another name.", 409)
        if name not in existing and len(existing) >= MAX_ENVIRONMENTS:
            raise RequestRejectedError(
                f"There are already {MAX_ENVIRONMENTS} environments. Remove one with `mesh env remove`.", 409
            )
        if missing := self._wheels.missing(peer.name, request.spec):
            names = ", ".join(package.name for package in missing)
            raise RequestRejectedError(f"The driver lacks the wheels of {names}. Upload them first.", 428)
        environment = replace(request, user=peer.name, created_at=time.time())
        text, record = f"{peer.name} created the environment {name}", to_builtins(environment)
        self._events.record("environment-created", text, owner=owner, user=peer.name, environment=name, record=record)
        return environment

    def remove(self, peer: Peer, name: str, shared: bool) -> None:
        """Remove an environment. Clusters that use it keep running."""
        owner = _get_owner(peer, shared)
        if name not in self._events.state.environments.get(owner, {}):
            if self.get(peer.name, name).shared:
                raise RequestRejectedError(f"{name} is shared. An administrator can remove it with --shared.", 403)
            raise RequestRejectedError(f"The environment {name} is not shared. Omit --shared.", 404)
        text = f"{peer.name} removed the environment {name}"
        self._events.record("environment-removed", text, owner=owner, user=peer.name, environment=name)


def _get_owner(peer: Peer, shared: bool) -> str:
    if shared and peer.role is not Role.ADMIN:
        raise RequestRejectedError("Only an administrator can change shared environments. Omit --shared.", 403)
    return SHARED_OWNER if shared else peer.name

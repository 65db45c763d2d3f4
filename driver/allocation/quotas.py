"""The quotas in effect: each user's overrides, applied over the mesh's default."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from computemesh.driver.state.model import ClusterState
from computemesh.models.quota import DEFAULT_USER, Quota

__all__ = ["Quota", "Quotas", "get_quotas"]


@dataclass(frozen=True, slots=True)
class Quotas:
    """A snapshot of all quotas, which another thread can read while the state changes."""

    default: Quota = field(default_factory=Quota)
    users: Mapping[str, Quota] = field(default_factory=dict)

    def get(self, user: str) -> Quota:
        """Return the quota of `user`."""
        return self.users.get(user, self.default)


def get_quotas(state: ClusterState) -> Quotas:
    """Return the quotas that `state` defines."""
    default = Quota().override(state.quotas.get(DEFAULT_USER, {}))
    users = {user: default.override(limits) for user, limits in state.quotas.items() if user != DEFAULT_USER}
    return Quotas(default, users)

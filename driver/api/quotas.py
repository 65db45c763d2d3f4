"""Endpoints that show and change quotas."""

from __future__ import annotations

import time
from dataclasses import fields
from typing import TYPE_CHECKING

from msgspec import UNSET, Struct, UnsetType

from computemesh.driver.allocation.quotas import get_quotas
from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import operation
from computemesh.driver.state.event_log import EventLog
from computemesh.exceptions import RequestRejectedError
from computemesh.models.quota import DEFAULT_USER, Quota, QuotaInfo, QuotaOverrides
from computemesh.protocol.codec import to_builtins
from computemesh.security.certificates import Role

if TYPE_CHECKING:
    from computemesh.driver.clusters.service import ClusterService


class QuotaChanges(Struct, forbid_unknown_fields=True):
    """The fields of a quota to set. For a limit, null means unlimited."""

    weight: float | UnsetType = UNSET
    max_slots: int | UnsetType | None = UNSET
    max_memory: int | UnsetType | None = UNSET
    max_gpus: int | UnsetType | None = UNSET
    max_clusters: int | UnsetType = UNSET
    max_priority: int | UnsetType = UNSET


class QuotasHandler(ApiHandler):
    """``/v1/quotas`` and ``/v1/quotas/USER``. A change without a user applies to the default quota."""

    events: EventLog
    clusters: ClusterService

    @operation()
    def get(self, user: str = "") -> QuotaInfo | list[QuotaInfo]:
        """Return one user's quota, or list the quotas that the caller may see."""
        is_admin = self.peer.role is Role.ADMIN
        if user:
            if user != self.peer.name:
                self._require_admin("see the quota of another user")
                self._require_known(user)
            return self._describe([user])[0]
        users = [DEFAULT_USER, *sorted(self._list_users())] if is_admin else [self.peer.name]
        return self._describe(users)

    @operation()
    def post(self, user: str = DEFAULT_USER, *, body: QuotaChanges) -> QuotaInfo:
        """Set the fields in the body, and keep the others. For a limit, null means unlimited."""
        self._require_admin("change quotas")
        self._require_known(user)
        changes = to_builtins(body)
        if not changes:
            raise RequestRejectedError("The request body must contain at least one field of the quota.")
        try:
            Quota().override(changes)
        except ValueError as error:
            raise RequestRejectedError(str(error)) from None
        summary = ", ".join(f"{name}={'unlimited' if value is None else value}" for name, value in changes.items())
        return self._save(user, self.events.state.quotas.get(user, {}) | changes, f"set {summary}")

    @operation()
    def delete(self, user: str = DEFAULT_USER, *, field: tuple[str, ...] = ()) -> QuotaInfo:
        """Restore the inherited values of the fields given as ``?field=NAME``, or of all fields."""
        self._require_admin("change quotas")
        self._require_known(user)
        valid = [item.name for item in fields(Quota)]
        names = field or valid
        if unknown := [name for name in names if name not in valid]:
            raise RequestRejectedError(f"A quota has no field {unknown[0]!r}. The fields are {', '.join(valid)}.")
        current = self.events.state.quotas.get(user, {})
        remaining = {name: value for name, value in current.items() if name not in names}
        return self._save(user, remaining, f"unset {', '.join(name for name in current if name in names)}")

    def _save(self, user: str, overrides: QuotaOverrides, change: str) -> QuotaInfo:
        if overrides != self.events.state.quotas.get(user, {}):
            subject = "the default quota" if user == DEFAULT_USER else f"the quota of {user}"
            text = f"{self.peer.name} changed {subject}: {change}."
            self.events.record("quota-updated", text, user=user, overrides=overrides)
        return self._describe([user])[0]

    def _require_admin(self, action: str) -> None:
        if self.peer.role is not Role.ADMIN:
            raise RequestRejectedError(f"Only an administrator can {action}.", 403)

    def _require_known(self, user: str) -> None:
        if user != DEFAULT_USER and user not in self._list_users():
            raise RequestRejectedError(
                f"There is no user {user!r}. Run `mesh quota list` to see all users, or add one with "
                "`mesh token create --role user --name NAME`.",
                404,
            )

    def _list_users(self) -> set[str]:
        """Return the users that have a valid certificate, a token or a quota."""
        state, now, roles = self.events.state, time.time(), (Role.USER, Role.ADMIN)
        enrolled = {
            issued.name
            for serial, issued in state.certificates.items()
            if issued.role in roles and issued.expires > now and serial not in state.revoked_serials
        }
        invited = {token.name for token in state.tokens.values() if token.role in roles and token.uses > 0}
        return (enrolled | invited | state.quotas.keys()) - {"", DEFAULT_USER}

    def _describe(self, users: list[str]) -> list[QuotaInfo]:
        state = self.events.state
        quotas, descriptions = get_quotas(state), []
        for user in users:
            clusters = [] if user == DEFAULT_USER else [cluster.describe() for cluster in self.clusters.list(user)]
            descriptions.append(
                QuotaInfo(
                    user,
                    quotas.get(user),
                    tuple(state.quotas.get(user, ())),
                    slots=sum(cluster.slots for cluster in clusters),
                    demand=sum(cluster.demand for cluster in clusters),
                    clusters=len(clusters),
                )
            )
        return descriptions

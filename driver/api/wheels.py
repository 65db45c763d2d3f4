"""Endpoints with which users prepare to upload wheels, and nodes download them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, ClassVar

from msgspec import Meta, Struct

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import BINARY, operation
from computemesh.driver.api.transfers import send_file
from computemesh.driver.environments.wheels import WheelStore
from computemesh.environments.compatibility import MAX_PACKAGES
from computemesh.exceptions import RequestRejectedError
from computemesh.security.certificates import Role
from computemesh.storage.content import MIN_CHARGED_SIZE


class WheelSizes(Struct):
    """The sizes of wheels in bytes, by SHA-256 digest."""

    sizes: Annotated[dict[str, Annotated[int, Meta(ge=0, lt=2**50)]], Meta(max_length=MAX_PACKAGES)]


class MissingWheelsHandler(ApiHandler):
    """``/v1/wheels``."""

    wheels: WheelStore

    @operation()
    def post(self, *, body: WheelSizes) -> dict[str, list[str]]:
        """Return the digests that the caller must upload, and make room. ``sizes`` maps digests to bytes."""
        sizes = body.sizes
        missing = [sha256 for sha256 in sizes if not self.wheels.contains(self.peer.name, sha256)]
        if missing:
            self.wheels.reserve(self.peer.name, sum(max(sizes[item], MIN_CHARGED_SIZE) for item in missing), sizes)
        return {"missing": missing}


class WheelDownloadHandler(ApiHandler):
    """``/v1/wheels/USER/SHA256``."""

    allowed_roles: ClassVar[frozenset[Role] | None] = frozenset({Role.NODE})
    wheels: WheelStore
    may_download: Callable[[str, str], bool]
    """Takes the names of the node and the user."""

    @operation(produces=(BINARY,))
    async def get(self, user: str, sha256: str) -> None:
        """Send a wheel to a node that runs work for its owner."""
        if not self.may_download(self.peer.name, user):
            raise RequestRejectedError(f"Node {self.peer.name} has no allocation of {user}, so it gets no wheels.", 403)
        await send_file(self, self.wheels, user, sha256)

"""Endpoints with which users upload wheels, and nodes download them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Annotated, ClassVar

from msgspec import Meta, Struct
from tornado import http1connection, iostream, web

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import BINARY, operation
from computemesh.driver.api.server import ClientStream
from computemesh.driver.environments.wheels import WheelStore
from computemesh.environments.compatibility import MAX_PACKAGES
from computemesh.environments.transfer import CHUNK_SIZE
from computemesh.exceptions import RequestRejectedError
from computemesh.security.certificates import Role
from computemesh.storage.content import MIN_CHARGED_SIZE, Upload

UPLOAD_TIMEOUT = 6 * 3600.0  # seconds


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


@web.stream_request_body
class WheelUploadHandler(ApiHandler):
    """``/v1/wheels/SHA256``."""

    SUPPORTED_METHODS = ("PUT",)
    wheels: WheelStore
    _upload: Upload | None = None
    _error: OSError | None = None

    def prepare(self) -> None:
        """Authenticate the caller and reserve room, before any data is accepted."""
        super().prepare()
        length = self.request.headers.get("content-length", "")
        if not length.isdecimal() or len(length) > 15:
            raise RequestRejectedError("An upload needs a Content-Length header.", 411)
        self._upload = self.wheels.start_upload(self.peer.name, self.path_args[0], int(length))
        if isinstance(self.request.connection, http1connection.HTTP1Connection):
            self.request.connection.set_max_body_size(int(length))
            self.request.connection.set_body_timeout(UPLOAD_TIMEOUT)

    def data_received(self, chunk: bytes) -> None:
        """Write a part of the wheel. After an error the rest is discarded, so that the caller gets the response."""
        if isinstance(stream := getattr(self.request.connection, "stream", None), ClientStream):
            stream.release_received()
        if self._upload is not None and self._error is None:
            try:
                self._upload.write(chunk)
            except OSError as error:
                self._error = error

    @operation(consumes=BINARY, status=201)
    def put(self, sha256: str) -> dict[str, str]:
        """Verify and store the wheel."""
        if self._upload is None or self._error is not None:
            raise RequestRejectedError(f"The driver cannot store the wheel: {self._error}. Tell an administrator.", 507)
        self.auth.authenticate(self.peer)  # The user may have been revoked during the upload.
        self.wheels.commit(self._upload)
        return {"sha256": sha256}

    def on_finish(self) -> None:
        """Discard an incomplete upload."""
        if self._upload is not None:
            upload, self._upload = self._upload, None
            upload.close()

    def on_connection_close(self) -> None:
        """Discard an interrupted upload."""
        super().on_connection_close()
        self.on_finish()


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
        path = self.wheels.get_path(user, sha256)
        self.set_header("content-type", "application/octet-stream")
        self.set_header("content-length", path.stat().st_size)
        with path.open("rb") as file:
            while chunk := await asyncio.to_thread(file.read, CHUNK_SIZE):
                self.write(chunk)
                try:
                    await self.flush()
                except iostream.StreamClosedError:
                    return

"""Base classes of the handlers that receive or send large bodies."""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import closing

from tornado import http1connection, iostream, web

from computemesh.driver.api.base import ApiHandler
from computemesh.driver.api.operations import BINARY, operation
from computemesh.driver.api.server import ClientStream
from computemesh.driver.state.file_store import Upload, UserFileStore
from computemesh.exceptions import RequestRejectedError

UPLOAD_TIMEOUT = 6 * 3600.0  # seconds


@web.stream_request_body
class LargeBodyHandler(ApiHandler):
    """A handler whose `prepare` runs before the body arrives, and can allow a body above the server's limit."""

    def get_content_length(self) -> int:
        """Return the announced size of the body in bytes."""
        length = self.request.headers.get("content-length", "")
        if not length.isascii() or not length.isdecimal() or len(length) > 15:
            raise RequestRejectedError("This request needs a Content-Length header.", 411)
        return int(length)

    def allow_body(self, size: int) -> None:
        """Accept a body of `size` bytes."""
        if isinstance(self.request.connection, http1connection.HTTP1Connection):
            self.request.connection.set_max_body_size(size)

    def data_received(self, chunk: bytes) -> Awaitable[None] | None:
        """Discard the body."""
        return None


class FileHandler(LargeBodyHandler):
    """Receives a file for `store` in a PUT request. The last argument of the path is the file's SHA-256 digest."""

    SUPPORTED_METHODS: tuple[str, ...] = ("PUT",)
    store: UserFileStore
    _upload: Upload | None = None
    _error: RequestRejectedError | None = None

    def get_uploader(self) -> str:
        """Return the user who will own the file."""
        return self.peer.name

    def prepare(self) -> None:
        """Authenticate the caller and reserve room, before any data is accepted."""
        super().prepare()
        if self.request.method == "PUT":
            self._upload = self.store.start_upload(self.get_uploader(), self.path_args[-1], self.get_content_length())
            self.allow_body(self.get_content_length())
            if isinstance(self.request.connection, http1connection.HTTP1Connection):
                self.request.connection.set_body_timeout(UPLOAD_TIMEOUT)

    async def data_received(self, chunk: bytes) -> None:
        """Write a part of the file. After an error the rest is discarded, so that the caller gets the response."""
        if isinstance(stream := getattr(self.request.connection, "stream", None), ClientStream):
            stream.release_received()
        if self._upload is not None and self._error is None:
            try:
                await self._upload.append(chunk)
            except RequestRejectedError as error:
                self._error = error

    async def commit(self) -> None:
        """Verify the file, and store it durably."""
        upload, self._upload = self._upload, None  # A closing connection must not close the file during the commit.
        if upload is None:
            raise RequestRejectedError("The upload was interrupted. Try again.")
        with closing(upload):
            if self._error is not None:
                raise self._error
            self.auth.authenticate(self.peer)  # The caller may have been revoked during the upload.
            await self.store.commit(upload)

    def on_finish(self) -> None:
        """Discard an incomplete upload."""
        if self._upload is not None:
            upload, self._upload = self._upload, None
            upload.close()

    def on_connection_close(self) -> None:
        """Discard an interrupted upload."""
        super().on_connection_close()
        self.on_finish()


class UploadHandler(FileHandler):
    """``/v1/wheels/SHA256`` and ``/v1/job-files/SHA256``."""

    @operation(consumes=BINARY, status=201)
    async def put(self, sha256: str) -> dict[str, str]:
        """Verify and store a file of the caller."""
        await self.commit()
        return {"sha256": sha256}


async def send_file(handler: ApiHandler, store: UserFileStore, user: str, sha256: str) -> None:
    """Write a file to the response, without holding it in memory. A later error closes the connection."""
    handler.set_header("content-type", BINARY)
    handler.set_header("content-length", store.get_size(user, sha256))
    started = False
    try:
        async for chunk in store.stream(user, sha256):
            handler.write(chunk)
            started = True
            await handler.flush()
    except iostream.StreamClosedError:
        raise web.Finish from None
    except RequestRejectedError:
        if not started:
            raise
        handler.detach().close()

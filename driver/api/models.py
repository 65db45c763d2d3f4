"""Endpoints for the catalog of language models, and for single requests."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Annotated, ClassVar

import msgspec
from tornado import iostream, web

from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler
from computemesh.driver.api.operations import BINARY, operation
from computemesh.driver.api.server import ClientStream
from computemesh.driver.api.transfers import FileHandler, send_file
from computemesh.driver.catalog.service import FILE_OWNER, CatalogService
from computemesh.driver.inference.requests import InferenceService
from computemesh.driver.jobs.model_usage import list_usage
from computemesh.driver.jobs.service import JobService
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.models.catalog import (
    AllowRequest,
    ChangeRequest,
    ImportRequest,
    ImportResponse,
    ModelSummary,
    PullRequest,
)
from computemesh.models.inference import GenerateEvent, GenerateRequest, ModelUsage
from computemesh.security.certificates import Role

JSON_LINES = "application/x-ndjson"


class CatalogHandler(ApiHandler):
    """``/v1/catalog``."""

    catalog: CatalogService

    @operation()
    def get(self) -> list[ModelSummary]:
        """List the models, with their state on each node."""
        return self.catalog.list_models()


class ModelUsageHandler(ApiHandler):
    """``/v1/catalog/usage``."""

    jobs: JobService

    @operation()
    async def get(self, *, hours: Annotated[int, msgspec.Meta(ge=1, le=10**6)] = 24) -> list[ModelUsage]:
        """List the caller's requests and tokens in the last ``hours``. An administrator gets those of each user."""
        user = None if self.peer.role is Role.ADMIN else self.peer.name
        async with self.caller_lock:
            return await self.jobs.read(partial(list_usage, since=time.time() - 3600 * hours, by="user", user=user))


class PullModelHandler(ApiHandler):
    """``/v1/catalog/pull``."""

    allowed_roles = ADMIN_ROLES
    catalog: CatalogService

    @operation(status=202)
    async def post(self, *, body: PullRequest) -> dict[str, str]:
        """Download a model from a registry in the background. Then install and allow it on the target."""
        await self.catalog.pull(body)
        return {"name": body.name}


class ImportModelHandler(ApiHandler):
    """``/v1/catalog/import``."""

    allowed_roles = ADMIN_ROLES
    catalog: CatalogService

    @operation()
    async def post(self, *, body: ImportRequest) -> ImportResponse:
        """Install and allow a model. If the response lists missing files, upload them and repeat the request."""
        return await self.catalog.import_model(body)


class RemoveModelHandler(ApiHandler):
    """``/v1/catalog/remove``."""

    allowed_roles = ADMIN_ROLES
    catalog: CatalogService

    @operation()
    async def post(self, *, body: ChangeRequest) -> dict[str, str]:
        """Delete a model from the target's nodes. For the whole mesh, also delete it from the catalog."""
        await self.catalog.remove(body)
        return {"name": body.name}


class AllowModelHandler(ApiHandler):
    """``/v1/catalog/allow``."""

    allowed_roles = ADMIN_ROLES
    catalog: CatalogService

    @operation()
    async def post(self, *, body: AllowRequest) -> dict[str, str]:
        """Allow or forbid requests to a model on the target, or change its context length."""
        await self.catalog.allow(body)
        return {"name": body.name}


class ModelFileHandler(FileHandler):
    """``/v1/catalog/files/SHA256``."""

    SUPPORTED_METHODS = ("GET", "PUT")
    allowed_roles: ClassVar[frozenset[Role] | None] = ADMIN_ROLES | {Role.NODE}
    catalog: CatalogService

    def get_uploader(self) -> str:
        """Return the shared owner of all model files, if the caller is an administrator."""
        if self.peer.role is not Role.ADMIN:
            raise RequestRejectedError("Only an administrator can upload a model.", 403)
        return FILE_OWNER

    @operation(produces=(BINARY,))
    async def get(self, sha256: str) -> None:
        """Send a file to a node that installs its model."""
        self.catalog.check_download(self.peer.name, sha256)
        await send_file(self, self.store, FILE_OWNER, sha256)

    @operation(consumes=BINARY, status=201)
    async def put(self, sha256: str) -> dict[str, str]:
        """Verify and store a file for an import."""
        await self.commit()
        return {"sha256": sha256}


class InferenceHandler(ApiHandler):
    """A handler that waits for a model."""

    inference: InferenceService
    started = False
    """Whether the response has begun, so that its status cannot report an error."""
    _waiting: asyncio.Task[object] | None = None

    @asynccontextmanager
    async def cancel_on_disconnect(self) -> AsyncIterator[None]:
        """Cancel the block and end the request if the client disconnects."""
        if isinstance(stream := getattr(self.request.connection, "stream", None), ClientStream):
            if stream.closed():
                raise web.Finish
            stream.set_nodelay(True)  # Nagle's algorithm would hold back a token for up to 40 ms.
        self._waiting = asyncio.current_task()
        try:
            yield
        except iostream.StreamClosedError:
            raise web.Finish from None
        except asyncio.CancelledError:
            if self._waiting is not None:
                raise
            raise web.Finish from None
        finally:
            self._waiting = None

    def on_connection_close(self) -> None:
        """Cancel the block of `cancel_on_disconnect`."""
        super().on_connection_close()
        if self._waiting is not None:
            task, self._waiting = self._waiting, None
            task.cancel()

    async def send_part(self, content_type: str, data: bytes) -> None:
        """Send a part of the response at once."""
        if not self.started:
            self.started = True
            self.set_header("content-type", content_type)
            self.set_header("cache-control", "no-store")
        self.write(data)
        await self.flush()


class GenerateHandler(InferenceHandler):
    """``/v1/generate``."""

    @operation(produces=(JSON_LINES,))
    async def post(self, *, body: GenerateRequest) -> None:
        """Stream the answer to one request. Each line has ``text``, but the last has ``answer`` or ``error``."""
        parts = self.inference.run(self.peer.name, body.model, [body.request], stream=True, pool=body.pool)
        async with self.cancel_on_disconnect(), aclosing(parts):
            try:
                async for part in parts:
                    await self._send(GenerateEvent(part) if isinstance(part, str) else GenerateEvent(answer=part[0]))
            except ComputeMeshError as error:
                if not self.started:
                    raise
                await self._send(GenerateEvent(error=str(error)))

    async def _send(self, event: GenerateEvent) -> None:
        await self.send_part(JSON_LINES, msgspec.json.encode(event) + b"\n")

"""The OpenAI-compatible endpoints. They accept only API keys, and no other endpoint accepts one."""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from http import HTTPStatus
from typing import Any

from tornado import web

from computemesh.driver.api import openai_format as wire
from computemesh.driver.api.base import JsonHandler
from computemesh.driver.api.models import InferenceHandler
from computemesh.driver.api.operations import JSON, operation
from computemesh.driver.api.server import ClientStream
from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.state.caller import Caller, set_caller
from computemesh.exceptions import ComputeMeshError, InvalidJobError, RequestRejectedError
from computemesh.models.batch import MAX_RESULT_SIZE
from computemesh.models.inference import MAX_INPUTS, Answer, ModelRequest, normalize_name
from computemesh.security.certificates import Peer, Role

EVENT_STREAM = "text/event-stream"


class OpenAiHandler(InferenceHandler):
    """A handler that authenticates an API key, and reports errors in OpenAI's format."""

    catalog: Catalog

    def prepare(self) -> None:
        """Authenticate the caller as `key`. Browsers never add a key by themselves, so the origin is irrelevant."""
        JsonHandler.prepare(self)
        scheme, _, secret = self.request.headers.get("Authorization", "").partition(" ")
        self.key = self.auth.api_keys.authenticate(secret.strip() if scheme.lower() == "bearer" else "", self.remote_ip)
        self.peer = Peer(Role.USER, self.key.user, serial=0)
        set_caller(Caller(self.key.user, self.remote_ip))
        # In the anonymous budget, a flood from many addresses would close the streams of the busiest user.
        if isinstance(stream := getattr(self.request.connection, "stream", None), ClientStream):
            stream.assign(self.client_name)
        self.reserve_memory()

    @property
    def client_name(self) -> str:
        """Keys have their own budget. Otherwise the holder of a key could block the request that revokes it."""
        return f"{self.key.user} (API keys)"

    def write_error(self, status_code: int, **kwargs: Any) -> None:
        """Respond with an error object, and tell the client whether to retry."""
        failure = self._describe_error(kwargs.get("exc_info", (None, None, None))[1], status_code)
        self.set_header("x-should-retry", str(failure.retry).lower())
        if failure.status == 401:
            self.set_header("www-authenticate", "Bearer")
        self.write_json(failure.body, failure.status)

    def _describe_error(self, error: BaseException | None, status: int) -> wire.Failure:
        if not isinstance(error, ComputeMeshError):
            reason = HTTPStatus(status).phrase
            error = RequestRejectedError(f"{self.request.method} {self.request.path}: {reason}", status)
        return wire.describe_error(error)

    def resolve_model(self, name: str) -> str:
        """Return the canonical name of a model. Raise `RequestRejectedError` unless the model is allowed."""
        try:
            name = normalize_name(name)
        except InvalidJobError as error:
            raise RequestRejectedError(str(error), 404) from None
        self.catalog.resolve(name)
        return name

    @asynccontextmanager
    async def run_requests(
        self, model: str, requests: Sequence[ModelRequest], stream: bool = False
    ) -> AsyncIterator[AsyncGenerator[str | list[Answer]]]:
        """Provide the items of `InferenceService.run`, until the client disconnects or its key becomes invalid."""
        parts = self.inference.run(self.key.user, self.resolve_model(model), requests, stream, self.key.pool)
        async with self.cancel_on_disconnect(), self.auth.api_keys.require_valid(self.key), aclosing(parts):
            yield parts

    async def wait_for_answers(self, model: str, requests: Sequence[ModelRequest]) -> list[Answer]:
        """Run requests without streaming."""
        async with self.run_requests(model, requests) as parts:
            [answers] = [part async for part in parts if not isinstance(part, str)]
        return answers


class ModelsHandler(OpenAiHandler):
    """``/v1/models``."""

    @operation()
    def get(self) -> dict[str, object]:
        """List the allowed models."""
        models = []
        for name in sorted(self.catalog.entries):
            with suppress(RequestRejectedError):
                models.append(wire.describe_model(self.resolve_model(name)))
        return {"object": "list", "data": models}


class ModelHandler(OpenAiHandler):
    """``/v1/models/NAME``."""

    @operation()
    def get(self, name: str) -> dict[str, object]:
        """Describe an allowed model. Its name can contain slashes."""
        return wire.describe_model(self.resolve_model(name))


class ChatHandler(OpenAiHandler):
    """``/v1/chat/completions``."""

    @operation(body=wire.ChatRequest, response=dict[str, object], produces=(EVENT_STREAM,))
    async def post(self) -> None:
        """Answer a conversation. With ``stream``, send the answer as server-sent events."""
        chat, request = wire.parse_chat(self.request.body)
        completion = wire.Completion(chat, secrets.token_hex(12), int(time.time()))
        if not chat.stream:
            [answer] = await self.wait_for_answers(chat.model, [request])
            self.write_json(completion.build(answer))
            return
        try:
            await self._stream(chat.model, request, completion)
        except Exception as error:
            # Without an error event, clients would take the end of the response for the end of the answer.
            if self.started and not isinstance(error, web.Finish):
                self.write(wire.encode_event(self._describe_error(error, 500).body))
            if not (self.started and isinstance(error, ComputeMeshError)):
                raise

    async def _stream(self, model: str, request: ModelRequest, completion: wire.Completion) -> None:
        # The response starts with the first part, so that an early error has its own status.
        start = completion.encode_start()
        async with self.run_requests(model, [request], stream=True) as parts:
            async for part in parts:
                if isinstance(part, str):
                    events = completion.encode_text(part) if part else wire.KEEPALIVE
                else:
                    events = completion.encode_end(part[0])
                await self.send_part(EVENT_STREAM, events if self.started else start + events)


class EmbeddingsHandler(OpenAiHandler):
    """``/v1/embeddings``."""

    @operation(body=wire.EmbeddingRequest, response=dict[str, object])
    async def post(self) -> None:
        """Return the embedding of each text, in the order of the texts."""
        embedding, requests = wire.parse_embedding(self.request.body)
        # The vectors stay in memory until the client has read them, which it may never do.
        self.reserve_memory(sum(len(request.texts) for request in requests) * MAX_RESULT_SIZE // MAX_INPUTS)
        answers = await self.wait_for_answers(embedding.model, requests)
        if [len(answer.embeddings) for answer in answers] != [len(request.texts) for request in requests]:
            raise RequestRejectedError("A node returned the wrong number of embeddings. Try again.", 503)
        async with self.cancel_on_disconnect(), self.auth.api_keys.require_valid(self.key):
            for piece in wire.encode_embeddings(embedding, answers):
                await self.send_part(JSON, piece)


class UnsupportedHandler(OpenAiHandler):
    """``/v1/completions`` and ``/v1/responses``."""

    @operation(status=404)
    def post(self) -> None:
        """Refer the caller to chat completions. An unknown path would ask for a certificate instead."""
        text = f"The mesh does not support {self.request.path}. Use /v1/chat/completions."
        raise wire.ParameterError(text, None, "unknown_url", 404)

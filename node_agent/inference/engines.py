"""The two ways in which a node gets an Ollama server: the agent runs one, or the owner does."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Protocol
from urllib.parse import urlsplit

import psutil

from computemesh import config
from computemesh.exceptions import ComputeMeshError, ConfigurationError, InvalidJobError
from computemesh.models.catalog import MAX_MODELS, EngineKind, ModelDetails, NodeModel
from computemesh.models.inference import Answer, ModelRequest, ModelSettings, normalize_name
from computemesh.node_agent.batch.job import NodeServices
from computemesh.node_agent.inference.http import EngineClient, EngineError
from computemesh.node_agent.inference.ollama import ListedModel, Ollama
from computemesh.node_agent.inference.process import (
    LOOPBACK,
    SANDBOX_USER,
    EngineProcess,
    EngineStartError,
    explain_missing_isolation,
    find_program,
)
from computemesh.node_agent.inference.store import ModelStore, get_ollama_name
from computemesh.sandbox.users import change_owner

logger = logging.getLogger(__name__)

OLLAMA_PORT = 11434
QUERY_TIMEOUT = 10.0
"""Seconds for a request that does not load a model."""
START_TIMEOUT = 120.0
"""Seconds for Ollama to start, which includes its search for GPUs."""
MIN_RELOAD_INTERVAL = 30.0
"""Seconds between changes of the number of threads. Ollama reloads a model after each change."""


class MissingModelError(ComputeMeshError):
    """The node no longer has the version of the model that a job needs."""

    def __init__(self, name: str) -> None:
        super().__init__(f"The node no longer has this version of {name}.")


class Engine(Protocol):
    """A node's Ollama server."""

    kind: EngineKind

    @property
    def problem(self) -> str:
        """See `ModelSupport.problem`."""

    def list_models(self) -> list[NodeModel]:
        """Return the models as of the last `refresh`."""

    async def refresh(self) -> None:
        """Update the engine's state."""

    async def answer(
        self, user: str, name: str, settings: ModelSettings, request: ModelRequest, on_text: Callable[[str], None]
    ) -> Answer:
        """Run a request. Raise `EngineError` if it fails, and another `ComputeMeshError` if it cannot start."""

    def update_slots(self) -> None:
        """Adapt to the slots that other work uses."""

    def unload(self) -> None:
        """Start to free the memory of the models that the mesh has loaded. No request may be running."""

    async def close(self) -> None:
        """Like `unload`, but wait for the end."""


class ManagedEngine:
    """Runs Ollama in a sandbox while a model is loaded. Implements `Engine`. `count_slots` returns its share."""

    kind = EngineKind.MANAGED

    def __init__(self, services: NodeServices, store: ModelStore, count_slots: Callable[[], int]) -> None:
        self._services, self._store, self._count_slots = services, store, count_slots
        self._idle_timeout = config.get_seconds("agent.models.idle-timeout")
        self._program = find_program("ollama")
        self._process: EngineProcess | None = None
        self._processes: set[EngineProcess] = set()
        """Includes those that are exiting."""
        self._start_lock = asyncio.Lock()
        self._listening = False
        self._parallel = 0
        self._users: Counter[str] = Counter()
        """The calls in progress, by digest."""
        self._loaded: set[str] = set()
        self._threads, self._threads_changed_at = 0, 0.0

    @property
    def problem(self) -> str:
        """See `ModelSupport.problem`."""
        if self._program is None:
            return "has no Ollama (see `mesh doctor` there)"
        return explain_missing_isolation(self._services.resources.sandbox)

    @property
    def idle(self) -> bool:
        """Whether no call is in progress."""
        return not self._users.total()

    def list_models(self) -> list[NodeModel]:
        """Return the models that the driver wants on this node."""
        return self._store.list_models(self._loaded if self._process is not None and self._process.alive else ())

    async def refresh(self) -> None:
        """Look for Ollama and for models that it has unloaded. Stop it if it has no work and no model."""
        self._program = find_program("ollama")
        if (process := self._process) is None or self._users.total():
            return
        loaded = set()
        if process.alive and self._listening:
            with suppress(EngineError, TimeoutError):
                async with asyncio.timeout(QUERY_TIMEOUT):
                    loaded = {model.name for model in await _connect(process).list_models(loaded=True)}
        if process is self._process and not self._users.total():
            self._loaded = {digest for digest in self._store.installed if get_ollama_name(digest) in loaded}
            if not self._loaded:
                self.unload()

    async def answer(
        self, user: str, name: str, settings: ModelSettings, request: ModelRequest, on_text: Callable[[str], None]
    ) -> Answer:
        """See `Engine.answer`."""
        if (model := self._store.installed.get(digest := settings.digest)) is None:
            raise MissingModelError(name)
        async with self.use(digest, user) as ollama:
            if digest not in self._loaded:
                await self._make_room(ollama, model.details.estimate_memory(settings.context, self._parallel))
            options = {"num_ctx": model.details.limit_context(settings.context), "num_thread": self._select_threads()}
            try:
                answer = await ollama.answer(get_ollama_name(digest), request, options, self._idle_timeout, on_text)
            except EngineError as error:
                if error.status == 404:
                    self._store.forget(digest)
                    raise MissingModelError(name) from None
                raise EngineError(str(error).replace(get_ollama_name(digest), name), error.status) from None
            self._loaded.add(digest)
            return answer

    @asynccontextmanager
    async def use(self, digest: str = "", user: str = SANDBOX_USER) -> AsyncIterator[Ollama]:
        """Start Ollama unless it runs, and keep it running. Its CPU time is attributed to the latest `user`."""
        self._users[digest] += 1
        try:
            async with self._start_lock:
                if (process := self._process) is None or not process.alive:
                    process = self._start()
                process.tree.user = user
                self.update_slots()
                if not self._listening:
                    try:
                        async with asyncio.timeout(START_TIMEOUT):
                            await process.wait_until_listening(OLLAMA_PORT)
                            await _connect(process).check_version()
                    except (EngineError, TimeoutError) as error:  # This is a fault of the node, and not of a request.
                        process.kill()
                        text = str(error) or f"Ollama did not respond within {START_TIMEOUT:g} s of its start"
                        raise EngineStartError(text) from None
                    self._listening = True
            yield _connect(process)
        finally:
            self._users -= Counter([digest])
            self.update_slots()

    def update_slots(self) -> None:
        """Give Ollama the free slots while it works. Otherwise it is the first process to yield its memory."""
        if self._process is not None:
            tree = self._process.tree
            tree.idle = not self._users.total()
            tree.slots = 0 if tree.idle else self._count_slots()

    def unload(self) -> None:
        """Kill Ollama."""
        if self._process is not None:
            self._process.kill()
        self._process, self._loaded = None, set()

    async def close(self) -> None:
        """Kill Ollama, and wait until it has exited."""
        self.unload()
        await asyncio.gather(*(process.exited for process in self._processes), return_exceptions=True)

    def _start(self) -> EngineProcess:
        if self.problem or not self._services.resources.enabled.is_set():
            raise ComputeMeshError(f"The node {self.problem or 'is not being shared'}.")
        self.unload()
        directory = self._store.ollama_directory
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if (uid := self._services.sandboxes.create(SANDBOX_USER).user) is not None:
            change_owner(directory, uid)
        self._parallel, self._listening, self._threads = get_parallel(self._services), False, 0
        variables = {
            "OLLAMA_HOST": f"{LOOPBACK}:{OLLAMA_PORT}",
            "OLLAMA_MODELS": str(directory),
            "OLLAMA_NUM_PARALLEL": str(self._parallel),
            "OLLAMA_NO_CLOUD": "1",
        }
        command = [str(self._program), "serve"]
        process = self._process = EngineProcess(self._services, command, variables, writable=[str(directory)])
        self._processes.add(process)
        process.exited.add_done_callback(lambda _: self._processes.discard(process))
        return process

    async def _make_room(self, ollama: Ollama, needed: int) -> None:
        """Unload the idle models if memory is short. Ollama knows the GPUs' memory, but not the owner's limit."""
        resources = self._services.resources
        if (idle := self._loaded - self._users.keys()) and resources.get_free_memory() < needed:
            self._loaded -= idle
            for digest in idle:
                await ollama.unload(get_ollama_name(digest))

    def _select_threads(self) -> int:
        # Hyperthreads do not speed up inference.
        wanted, now = min(self._count_slots(), psutil.cpu_count(logical=False) or 1), time.monotonic()
        differs = max(wanted, self._threads) >= 2 * min(wanted, self._threads)
        if not self._threads or (differs and now - self._threads_changed_at >= MIN_RELOAD_INTERVAL):
            self._threads, self._threads_changed_at = wanted, now
        return self._threads


class ExternalEngine:
    """Uses the owner's server at `url`, and never adds or deletes its models. Implements `Engine`."""

    kind = EngineKind.EXTERNAL

    def __init__(self, url: str) -> None:
        self._ollama = connect_to_server(url)
        self._idle_timeout = config.get_seconds("agent.models.idle-timeout")
        self.problem = "has not reached its owner's Ollama server yet"
        self._models: list[NodeModel] = []
        self._details: dict[str, ModelDetails] = {}
        self._loaded_by_mesh: set[str] = set()
        self._requests: Counter[str] = Counter()
        """The calls in progress, by the server's name for the model."""
        self._unloads: set[asyncio.Task[None]] = set()

    def list_models(self) -> list[NodeModel]:
        """Return the server's models."""
        return self._models

    async def refresh(self) -> None:
        """Read the server's models."""
        idle = self._loaded_by_mesh - self._requests.keys()
        try:
            async with asyncio.timeout(QUERY_TIMEOUT):
                await self._ollama.check_version()
                models, loaded = await self._list_by_name(), await self._list_by_name(loaded=True)
                for model in models.values():
                    if model.digest not in self._details:
                        with suppress(EngineError):  # One damaged model must not hide the others.
                            self._details[model.digest] = (await self._ollama.describe(model)).details
        except (EngineError, TimeoutError) as error:
            self.problem = f"cannot use its owner's Ollama server: {str(error) or 'it does not respond':.200}"
            return
        # If such a model is loaded again, its owner may be using it.
        self._loaded_by_mesh -= idle - self._requests.keys() - {model.name for model in loaded.values()}
        self._details = {
            item.digest: self._details[item.digest] for item in models.values() if item.digest in self._details
        }
        self.problem, self._models = (
            "",
            [
                NodeModel(name, model.digest[:64], loaded=name in loaded, details=self._details[model.digest])
                for name, model in models.items()
                if model.digest in self._details
            ],
        )

    async def answer(
        self, user: str, name: str, settings: ModelSettings, request: ModelRequest, on_text: Callable[[str], None]
    ) -> Answer:
        """See `Engine.answer`."""
        try:
            async with asyncio.timeout(QUERY_TIMEOUT):  # The owner can replace a model at any time.
                model, loaded = (await self._list_by_name()).get(name), await self._list_by_name(loaded=True)
        except (EngineError, TimeoutError) as error:
            raise ComputeMeshError(f"The Ollama server of the node's owner does not respond. {error}") from None
        if model is None or model.digest != settings.digest or model.digest not in self._details:
            raise MissingModelError(name)
        if name not in loaded:
            self._loaded_by_mesh.add(model.name)
        options = {"num_ctx": self._details[model.digest].limit_context(settings.context)}
        self._requests[model.name] += 1
        try:
            return await self._ollama.answer(model.name, request, options, self._idle_timeout, on_text)
        finally:
            self._requests -= Counter([model.name])

    def update_slots(self) -> None:
        """Do nothing. The owner's server is outside the agent's limits."""

    def unload(self) -> None:
        """Ask the server to unload the models that the mesh has loaded."""
        while self._loaded_by_mesh:
            self._unloads.add(task := asyncio.create_task(self._unload(self._loaded_by_mesh.pop())))
            task.add_done_callback(self._unloads.discard)

    async def close(self) -> None:
        """Like `unload`, but wait for the server's responses."""
        self.unload()
        await asyncio.gather(*self._unloads)

    async def _unload(self, name: str) -> None:
        try:
            async with asyncio.timeout(QUERY_TIMEOUT):
                await self._ollama.unload(name)
        except (EngineError, TimeoutError) as error:
            logger.warning("Cannot unload %s from the owner's Ollama server: %s", name, error)

    async def _list_by_name(self, loaded: bool = False) -> dict[str, ListedModel]:
        models = {}
        for model in (await self._ollama.list_models(loaded))[:MAX_MODELS]:
            with suppress(InvalidJobError):
                models[normalize_name(model.name)] = model
        return models


def get_parallel(services: NodeServices) -> int:
    """Return the number of requests that this node runs at once."""
    return min(int(config.get("agent.models.parallel")), services.resources.capacity.cpu.threads)


def connect_to_server(url: str) -> Ollama:
    """Return a client for the owner's server. Raise `ConfigurationError` if the URL is invalid."""
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        host, port = parts.hostname, parts.port or OLLAMA_PORT
        valid = parts.scheme == "http" and not parts.path.strip("/") and not parts.username
    except ValueError:
        host, valid = None, False
    if not valid or not host:
        raise ConfigurationError(
            f"Invalid Ollama server {url!r} in --ollama-url or computemesh.agent.models.server. Use a URL such as "
            f"http://{LOOPBACK}:{OLLAMA_PORT}."
        )

    def connect() -> socket.socket:
        connection = socket.create_connection((host, port), QUERY_TIMEOUT)
        connection.settimeout(None)  # Loading a model can take minutes.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection

    return Ollama(EngineClient(connect, f"[{host}]:{port}" if ":" in host else f"{host}:{port}"))


def _connect(process: EngineProcess) -> Ollama:
    return Ollama(EngineClient(partial(process.connect, OLLAMA_PORT)))

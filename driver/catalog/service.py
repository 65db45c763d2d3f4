"""Applies the administrators' changes to the catalog, and keeps the nodes in line with it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial

import msgspec
import sqlalchemy as sa

from computemesh.driver.catalog.catalog import Catalog
from computemesh.driver.catalog.registry import MAX_DOCUMENT_SIZE, Repository
from computemesh.driver.catalog.rules import add_rule
from computemesh.driver.nodes.service import NodeService
from computemesh.driver.state import schema
from computemesh.driver.state.event_log import EventLog
from computemesh.driver.state.file_store import Upload, UserFileStore
from computemesh.driver.state.storage import Storage
from computemesh.driver.state.store import StateStore, upsert
from computemesh.exceptions import ComputeMeshError, RequestRejectedError
from computemesh.models.batch import JobFile, validate_files
from computemesh.models.catalog import (
    MAX_MODELS,
    AllowRequest,
    CatalogEntry,
    ChangeRequest,
    Download,
    ImportRequest,
    ImportResponse,
    ModelSource,
    ModelSummary,
    PullRequest,
    Rule,
    Target,
)
from computemesh.models.inference import normalize_name
from computemesh.models.requirements import parse_requirement
from computemesh.protocol.base import Message
from computemesh.protocol.inference import ModelReport, SetModels
from computemesh.storage.content import hash_content
from computemesh.utils.concurrency import run_in_daemon_thread

FILE_OWNER = "*"
"""All models share one directory of the file store."""
UNUSED_FILE_LIFETIME = 3600.0
"""Seconds for which a file that no model needs is kept. It can belong to an import in progress."""
_SETTINGS = frozenset({"template", "system", "parameters", "messages", "renderer", "parser", "quantize"})


class ModelFileStore(UserFileStore):
    """The files of the catalog's models."""

    kind = "models"
    noun = "model file"
    limit_key = "models.file-limit"
    full_advice = "Delete a model with `mesh models remove`"
    missing_advice = "Ask an administrator to add the model again"


class CatalogService:
    """Stores the catalog. Methods that take a request raise a `ComputeMeshError` if it is invalid.

    Parameters
    ----------
    storage
        The location of the models' files.
    send
        Sends a message to a node's agent.
    on_change
        Called when the nodes that can run a model may have changed.
    """

    def __init__(
        self,
        store: StateStore,
        storage: Storage,
        nodes: NodeService,
        events: EventLog,
        send: Callable[[str, Message], bool],
        on_change: Callable[[], None],
    ) -> None:
        self._store, self._nodes, self._events, self._send, self._on_change = store, nodes, events, send, on_change
        with store.read() as connection:
            texts = connection.execute(sa.select(schema.models.c.entry)).scalars()
            entries = [msgspec.json.decode(text, type=CatalogEntry) for text in texts]
        self.catalog = Catalog({entry.name: entry for entry in entries})
        self.files = ModelFileStore(storage, store, lambda _: self._list_used_files())
        self._lock = asyncio.Lock()
        self._downloads: dict[str, Download] = {}
        self._pulls: dict[str, tuple[ModelSource, asyncio.Task[None]]] = {}
        self._sent: dict[str, SetModels | None] = {}
        """The last message to each agent that has reported on its current connection."""

    def list_models(self) -> list[ModelSummary]:
        """Describe all models."""
        return self.catalog.summarize(self._nodes.get_all(), self._nodes.limits, self._downloads)

    async def list_models_in_thread(self) -> list[ModelSummary]:
        """Like `list_models`, but the event loop keeps running. Use this for polling."""
        arguments = self._nodes.get_all(), self._nodes.limits, dict(self._downloads)
        return await asyncio.to_thread(self.catalog.summarize, *arguments)

    async def pull(self, request: PullRequest) -> None:
        """Start downloading a model. It is installed and allowed on the target when the download is complete."""
        name = self._check_request(request)
        if (entry := self.catalog.entries.get(name)) is not None and entry.source is not None and not request.replace:
            await self._add(name, request, entry.digest, entry.source, entry.origin)
            return
        repository = Repository.parse(request.name, request.insecure)
        digest, source = await run_in_daemon_thread(repository.fetch_source)
        _validate_source(source)
        if name in self._pulls:
            raise RequestRejectedError(f"The driver is already downloading {name}. See `mesh models list`.", 409)
        self._reserve(source)
        self._downloads[name] = Download(0, source.size)
        self._pulls[name] = source, asyncio.create_task(self._pull(name, request, repository, digest, source))

    async def import_model(self, request: ImportRequest) -> ImportResponse:
        """Install and allow a model on the target. If files are missing, change nothing and list them."""
        name, source = self._check_request(request), request.source
        _validate_source(source)
        digest = hash_content(msgspec.json.encode(source, order="deterministic"))
        self._check_replacement(name, digest, request.replace)
        if missing := self._reserve(source):
            return ImportResponse(tuple(missing))
        for file in _list_files(source):
            if self.files.get_size(FILE_OWNER, file.sha256) != file.size:
                raise RequestRejectedError(f"The file {file.path} does not have {file.size:,} bytes. Correct its size.")
        await self._add(name, request, digest, source, origin="")
        return ImportResponse()

    async def remove(self, request: ChangeRequest) -> None:
        """Delete a model from the target's nodes. For the whole mesh, also delete its entry and stop its download."""
        name, target = self._check_request(request, adds=False), request.target
        if target == Target() and self._downloads.pop(name, None) is not None:
            if name in self._pulls:
                self._pulls.pop(name)[1].cancel()
            if name not in self.catalog.entries:
                return
        async with self._lock:
            if (entry := self.catalog.entries.get(name)) is None or (entry.source is None and target != Target()):
                raise RequestRejectedError(
                    f"The mesh has not installed a model {name}. Only its owner can remove a model from an owner's "
                    "server. Run `mesh models list`.",
                    404,
                )
            changed = replace(entry, installed=add_rule(entry.installed, Rule(target, include=False)))
            await self._save(name, None if target == Target() else changed)
        self._events.record("model-removed", f"The model {name} was removed from {target}", model=name)
        self.prune()

    async def allow(self, request: AllowRequest) -> None:
        """Allow or forbid requests to a model on the target, or change its context length."""
        name = self._check_request(request, adds=request.allow is not False)
        async with self._lock:
            reported = any(support.find(name) for support in self.catalog.reports.values())
            if name not in self.catalog.entries and not reported:
                raise RequestRejectedError(f"The mesh has no model {name}. Run `mesh models list`.", 404)
            entry = self.catalog.entries.get(name, CatalogEntry(name))
            if request.allow is not None:
                entry = replace(entry, allowed=add_rule(entry.allowed, Rule(request.target, request.allow)))
            await self._save(name, replace(entry, context=request.context or entry.context))
        if request.allow is not None:
            kind, verb = ("model-allowed", "allowed") if request.allow else ("model-forbidden", "forbidden")
            self._events.record(kind, f"The model {name} was {verb} on {request.target}", model=name)

    def check_download(self, node: str, sha256: str) -> None:
        """Reject a download unless the file belongs to a model that the node should install."""
        for entry in self.catalog.list_installed(self._nodes.get(node).info):
            if entry.source is not None and any(file.sha256 == sha256 for file in _list_files(entry.source)):
                return
        raise RequestRejectedError(f"No model for {node} has a file with the digest {sha256:.64}.", 404)

    def handle_connect(self, node: str) -> None:
        """Send nothing to an agent until it reports. An old agent never does."""
        self._sent.pop(node, None)

    def handle_report(self, node: str, report: ModelReport) -> None:
        """Store a node's report, and tell the node which models to install."""
        self.catalog.reports = {**self.catalog.reports, node: report.support}
        self._sent.setdefault(node, None)
        self._sync_node(node)
        self._on_change()

    def sync(self) -> None:
        """Send the changes to the agents. Call this periodically, because a node's pools can change."""
        enrolled = self._events.state.nodes
        if self.catalog.reports.keys() - enrolled.keys():
            self.catalog.reports = {node: item for node, item in self.catalog.reports.items() if node in enrolled}
            self._sent = {node: message for node, message in self._sent.items() if node in enrolled}
        for node, previous in self._sent.items():
            if self.catalog.entries or previous is None or previous.models:
                self._sync_node(node)

    def prune(self) -> None:
        """Delete the files that no model needs."""
        self.files.prune(FILE_OWNER, time.time() - UNUSED_FILE_LIFETIME)

    def stop(self) -> None:
        """Cancel the downloads."""
        for _, task in self._pulls.values():
            task.cancel()

    def _sync_node(self, node: str) -> None:
        message = SetModels(models=tuple(self.catalog.list_installed(self._nodes.get(node).info)))
        if message != self._sent[node] and self._send(node, message):
            self._sent[node] = message

    def _check_request(self, request: ChangeRequest, adds: bool = True) -> str:
        name, target = normalize_name(request.name), request.target
        if target.pool and target.node:
            raise RequestRejectedError("The request names both a pool and a node. Use only one of them.")
        if target.node:
            self._nodes.get_enrolled(target.node)
        if target.pool:
            parse_requirement({"pool": target.pool})
            pools = self._nodes.rule_pools.union(*(node.info.pools for node in self._nodes.get_all()))
            if target.pool not in pools:
                raise RequestRejectedError(f"No pool is named {target.pool!r}. Run `mesh pools`.", 404)
        if adds and len({name, *self.catalog.entries, *self._downloads}) > MAX_MODELS:
            raise RequestRejectedError(f"The catalog has {MAX_MODELS} models, which is the limit. Remove one.", 409)
        return name

    def _check_replacement(self, name: str, digest: str, allowed: bool) -> None:
        if not allowed and self.catalog.entries.get(name, CatalogEntry(name)).digest not in ("", digest):
            raise RequestRejectedError(
                f"The mesh has another model named {name}. Use another name, or pass --replace, which fails the "
                "model's unfinished jobs.",
                409,
            )

    def _reserve(self, source: ModelSource) -> dict[str, JobFile]:
        """Make room for the files that the driver lacks, and return them by digest."""
        files = {file.sha256: file for file in _list_files(source)}
        missing = {digest: file for digest, file in files.items() if not self.files.contains(FILE_OWNER, digest)}
        self.files.reserve(FILE_OWNER, sum(file.size for file in missing.values()), files)
        return missing

    async def _pull(
        self, name: str, request: PullRequest, repository: Repository, digest: str, source: ModelSource
    ) -> None:
        loop, task = asyncio.get_running_loop(), asyncio.current_task()

        def count(size: int) -> None:
            if name in self._pulls and self._pulls[name][1] is task:
                self._downloads[name] = Download(self._downloads[name].received + size, source.size)

        def write(upload: Upload, chunk: bytes) -> None:
            upload.write(chunk)  # This raises after a cancellation, which closes the upload.
            loop.call_soon_threadsafe(count, len(chunk))

        try:
            for file in _list_files(source):
                if self.files.contains(FILE_OWNER, file.sha256):
                    count(file.size)
                    continue
                with closing(self.files.start_upload(FILE_OWNER, file.sha256, file.size)) as upload:
                    await run_in_daemon_thread(partial(repository.download, file, partial(write, upload)))
                    await self.files.commit(upload)
            await self._add(name, request, digest, source, origin=request.name)
            del self._downloads[name]
        except (ComputeMeshError, OSError, sa.exc.SQLAlchemyError) as error:
            self._downloads[name] = replace(self._downloads[name], error=f"The download failed. {error}")
        del self._pulls[name]

    async def _add(
        self, name: str, request: PullRequest | ImportRequest, digest: str, source: ModelSource, origin: str
    ) -> None:
        rule = Rule(request.target, include=True)
        async with self._lock:
            self._check_replacement(name, digest, request.replace)
            old = self.catalog.entries.get(name, CatalogEntry(name))
            targets = add_rule(old.installed, rule), add_rule(old.allowed, rule)
            context = request.context or old.context
            await self._save(name, CatalogEntry(name, source, digest, origin, context, *targets, old.revision + 1))
        if name not in self._pulls:
            self._downloads.pop(name, None)
        self._events.record("model-added", f"The model {name} was added to {request.target}", model=name, digest=digest)

    async def _save(self, name: str, entry: CatalogEntry | None) -> None:
        def write() -> None:
            with self._store.write() as connection:
                if entry is None:
                    connection.execute(sa.delete(schema.models).where(schema.models.c.name == name))
                else:
                    upsert(connection, schema.models, [{"name": name, "entry": msgspec.json.encode(entry).decode()}])

        await asyncio.to_thread(write)
        others = {key: value for key, value in self.catalog.entries.items() if key != name}
        self.catalog.entries = others if entry is None else {**others, name: entry}
        self.sync()
        self._on_change()

    def _list_used_files(self) -> set[str]:
        sources = [entry.source for entry in self.catalog.entries.values() if entry.source is not None]
        sources += [source for source, _ in self._pulls.values()]
        return {file.sha256 for source in sources for file in _list_files(source)}


def _list_files(source: ModelSource) -> tuple[JobFile, ...]:
    return *source.files, *source.adapters


def _validate_source(source: ModelSource) -> None:
    if not source.files:
        raise RequestRejectedError("The model has no files. Pass a GGUF file or a Safetensors directory.")
    validate_files(_list_files(source), "The model")
    if unknown := source.settings.keys() - _SETTINGS:
        raise RequestRejectedError(f"Unknown setting {min(unknown)!r:.100}. Use {', '.join(sorted(_SETTINGS))}.")
    if len(msgspec.json.encode(source.settings)) > MAX_DOCUMENT_SIZE // 20:
        raise RequestRejectedError("The model's template and parameters exceed 50 kB. Shorten them.", 413)

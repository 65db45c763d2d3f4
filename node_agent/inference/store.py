"""The models that the agent has installed, and the installation of those that the driver wants."""

from __future__ import annotations

import asyncio
import logging
import shutil
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path

import msgspec

from computemesh.exceptions import ComputeMeshError
from computemesh.models.catalog import MAX_MESSAGE_LENGTH, CatalogEntry, ModelSource, ModelState, NodeModel
from computemesh.node_agent.batch.job import NodeServices
from computemesh.node_agent.inference.http import EngineError
from computemesh.node_agent.inference.ollama import InstalledModel, Ollama
from computemesh.security.credentials import write_private
from computemesh.utils.directories import remove_tree
from computemesh.utils.formatting import format_size

logger = logging.getLogger(__name__)

RETRY_DELAY = 600.0
"""Seconds before a failed installation is repeated, unless an administrator requests it earlier."""

UseOllama = Callable[[], AbstractAsyncContextManager[Ollama]]


def get_ollama_name(digest: str) -> str:
    """Return the name of a model in the agent's Ollama. A job then cannot get a version that replaced its own."""
    return f"mesh:{digest}"


@dataclass(frozen=True, slots=True)
class _Failure:
    message: str
    revision: int
    time: float


class ModelStore:
    """Installs models in `directory`. Its inventory file lets the agent report them without starting Ollama."""

    def __init__(self, services: NodeServices, directory: Path) -> None:
        self._services = services
        self.ollama_directory = directory / "ollama"
        """Ollama's own store. The engine can write to it, so the agent never opens a file in it."""
        self._downloads, self._inventory = directory / "downloads", directory / "inventory.json"
        self.wanted: Sequence[CatalogEntry] | None = None
        """None until the driver has sent the list."""
        self.reserved_disk = 0.0
        """Bytes that must stay free."""
        self.installed: dict[str, InstalledModel] = {}
        """By digest."""
        self.interruptions = 0
        """Counts the times that Ollama was stopped for the owner. An installation does not fail because of that."""
        self._failures: dict[str, _Failure] = {}
        self._created: set[str] = set()
        """The digests that Ollama may have stored, even if their installation did not finish."""
        self._current: tuple[str, asyncio.Task[None]] | None = None
        self._received = 0
        try:
            if self.ollama_directory.exists():
                self.installed = msgspec.json.decode(self._inventory.read_bytes(), type=dict[str, InstalledModel])
        except (OSError, msgspec.DecodeError) as error:
            logger.info("Installing all models again, because %s is unreadable: %s", self._inventory, error)

    @property
    def busy(self) -> bool:
        """Whether an installation is in progress."""
        return self._current is not None

    def list_models(self, loaded: Collection[str]) -> list[NodeModel]:
        """Return the state of each wanted model. `loaded` has digests."""
        return [self._describe(entry, entry.digest in loaded) for entry in self.wanted or ()]

    def configure(self, wanted: Sequence[CatalogEntry]) -> None:
        """Set the wanted models, and cancel the installation of any other."""
        self.wanted, digests = wanted, {entry.digest for entry in wanted}
        self._failures = {digest: failure for digest, failure in self._failures.items() if digest in digests}
        if self._current is not None and self._current[0] not in digests:
            self._current[1].cancel()

    def forget(self, digest: str) -> None:
        """Mark a model that Ollama has lost as not installed."""
        self.installed.pop(digest, None)

    async def reconcile(self, use: UseOllama) -> bool:
        """Remove the unwanted models, and install one wanted model. Return whether there was one to install."""
        if self.wanted is None or not self._services.resources.enabled.is_set():
            return False
        if {*self.installed, *self._created} - {entry.digest for entry in self.wanted}:
            await self._remove_unwanted(use)
        if (entry := next(filter(self._is_due, self.wanted), None)) is None or entry.source is None:
            if all(item.digest in self.installed for item in self.wanted):
                remove_tree(self._downloads)
            return False
        self._failures.pop(entry.digest, None)
        task = asyncio.create_task(self._install(entry, entry.source, use))
        self._current, self._received = (entry.digest, task), 0
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
            self._current = None
        if not task.cancelled():
            task.result()
        return True

    def _describe(self, entry: CatalogEntry, loaded: bool) -> NodeModel:
        name, digest = entry.name, entry.digest
        if (model := self.installed.get(digest)) is not None:
            return NodeModel(name, digest, loaded=loaded, details=model.details)
        if (failure := self._failures.get(digest)) is not None:
            return NodeModel(name, digest, ModelState.FAILED, message=failure.message, revision=failure.revision)
        if self._current is not None and self._current[0] == digest:
            return NodeModel(name, digest, ModelState.INSTALLING, self._received)
        return NodeModel(name, digest, ModelState.WAITING)

    def _is_due(self, entry: CatalogEntry) -> bool:
        failure = self._failures.get(entry.digest)
        retry = failure is None or failure.revision < entry.revision or time.monotonic() - failure.time > RETRY_DELAY
        return retry and entry.digest not in self.installed

    async def _install(self, entry: CatalogEntry, source: ModelSource, use: UseOllama) -> None:
        interruptions = self.interruptions
        try:
            await self._download(source)
            await self._services.resources.enabled.wait()
            interruptions, name = self.interruptions, get_ollama_name(entry.digest)
            async with use() as ollama:
                self._created.add(entry.digest)
                await ollama.create(name, source, self._downloads)
                if (listed := next((item for item in await ollama.list_models() if item.name == name), None)) is None:
                    raise EngineError("Ollama did not create the model")
                self.installed[entry.digest] = await ollama.describe(listed)
            self._save()
            logger.info("Installed the model %s", entry.name)
        except (ComputeMeshError, OSError) as error:
            if interruptions != self.interruptions:
                return
            logger.warning("Cannot install the model %s: %s", entry.name, error)
            self._failures[entry.digest] = _Failure(str(error)[:MAX_MESSAGE_LENGTH], entry.revision, time.monotonic())
        remove_tree(self._downloads)

    async def _download(self, source: ModelSource) -> None:
        self._downloads.mkdir(mode=0o700, parents=True, exist_ok=True)
        sizes = {file.sha256: file.size for file in (*source.files, *source.adapters)}
        for path in self._downloads.iterdir():
            if path.name not in sizes:
                path.unlink()
        missing = {digest: size for digest, size in sizes.items() if not (self._downloads / digest).exists()}
        # Ollama copies each file, and writes a third copy if it converts the format.
        copies = 1 if all(file.path.endswith(".gguf") for file in source.files) else 2
        needed, free = sum(missing.values()) + copies * source.size, shutil.disk_usage(self._downloads).free
        if needed > (room := max(0, int(free - self.reserved_disk))):
            raise ComputeMeshError(
                f"the installation needs {format_size(needed)} of disk space, but the node shares {format_size(room)}"
            )
        done = source.size - sum(missing.values())

        def count(received: int) -> None:
            self._received = done + received

        for digest, size in missing.items():
            partial = self._downloads / f"{digest}.part"
            await self._services.transfers.download_from("/v1/catalog/files", digest, partial, count)
            partial.replace(self._downloads / digest)
            done += size
        self._received = source.size

    async def _remove_unwanted(self, use: UseOllama) -> None:
        try:
            async with use() as ollama:
                wanted = {get_ollama_name(entry.digest) for entry in self.wanted or ()}
                for model in await ollama.list_models():
                    if model.name not in wanted:
                        await ollama.unload(model.name)
                        await ollama.delete(model.name)
            self._created = {digest for digest in self._created if get_ollama_name(digest) in wanted}
            self.installed = {key: item for key, item in self.installed.items() if get_ollama_name(key) in wanted}
            self._save()
        except (ComputeMeshError, OSError) as error:
            logger.warning("Cannot remove a model: %s", error)

    def _save(self) -> None:
        write_private(self._inventory, msgspec.json.encode(self.installed))

"""The entries that a scheduler keeps in the driver's storage.

Each published dataset has one entry. Named jobs are datasets. While there are any, two further entries hold the staged
files, and the plugins and variable names of the cluster.
"""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import msgspec
from dask.typing import Key
from dask.utils import stringify
from distributed.diagnostics.plugin import SchedulerUploadFile
from distributed.protocol.serialize import Serialized

from computemesh.models.jobs import DetachedJobRecord, parse_job_record
from computemesh.models.staging import Blocks
from computemesh.protocol.cluster_storage import BLOCK_SIZE, StoredEntry
from computemesh.scheduler_plugin.server.staging_area import StagedFiles, StagingArea
from computemesh.scheduler_plugin.server.storage_client import StorageClient, deserialize, serialize, split_frames
from computemesh.storage.content import hash_content

FILES_ENTRY, SETTINGS_ENTRY = "files", "settings"

Packs = dict[str, list[tuple[str, int]]]
"""The digests and sizes of the staged blocks that each stored block consists of."""


class Settings(NamedTuple):
    """The state of the cluster that its tasks depend on."""

    variables: frozenset[str] = frozenset()
    """Names of environment variables. Their values may be secrets, and are not stored."""
    worker_plugins: Mapping[str, bytes] = {}
    modules: Mapping[str, SchedulerUploadFile] = {}


class DatasetStatus(msgspec.Struct):
    """The value of a dataset's entry."""

    number: int
    """Increases with each dataset of a cluster."""
    description_blocks: int = 0
    graph_blocks: int = 0
    phase: Literal["stable", "loading", "resumed"] = "stable"
    """A resumed dataset becomes stable when it makes progress, or when its scheduler has run for some time."""
    blame: int = 0
    """Increases when a scheduler ends while the dataset is not stable."""
    is_batch: bool = False
    """Whether the dataset is a batch of fire-and-forget tasks, which is not published."""
    created_at: int = 0
    """The value of the counter of run IDs when the graph was read."""


@dataclass(eq=False)
class Dataset:
    """A published dataset. `entry` is the name of its entry, which is never used again."""

    entry: str
    status: DatasetStatus
    name: Key
    keys: Sequence[Key]
    data: object
    generations: Mapping[Key, int]
    """The generations of `keys`, with which a new scheduler adopts their results without loading the graph."""
    cancelled: set[Key] = field(default_factory=set)
    description: Blocks = ()
    graph: Blocks = ()

    def __post_init__(self) -> None:
        self.job: DetachedJobRecord | None = parse_job_record(self.name)
        self.client = f"published-{stringify(self.name)}"  # Dask's client ID for the keys of a dataset
        self.label = f"dataset {self.name!r}" if self.job is None else f"job {self.job.id!r}"
        if self.status.is_batch:
            self.label = "a batch of fire_and_forget tasks"
        self.lacks_variables = False
        """Whether the keys are marked as failed only until the environment variables are set."""
        self.identity = self.name if self.job is None else (DetachedJobRecord, self.job.id)
        """A dataset replaces an older one with the same identity."""

    @property
    def wanted(self) -> list[Key]:
        """The keys that are not cancelled."""
        return [key for key in self.keys if key not in self.cancelled]

    def wants(self, key: Key) -> bool:
        """Return whether `key` is a key of the dataset that is not cancelled."""
        return key in self.generations and key not in self.cancelled

    def serialize_description(self) -> list[memoryview]:
        """Return the frames of the name, keys, data and generations."""
        data = self.data
        if isinstance(data, Serialized):
            data = Serialized(data.header, [pickle.PickleBuffer(frame) for frame in data.frames])
        return serialize((self.name, self.keys, data, self.generations))

    async def build_entry(self, storage: StorageClient) -> StoredEntry:
        """Upload the cancelled keys and return the entry. The description and the graph must have been uploaded."""
        cancelled = await storage.upload(split_frames(serialize(self.cancelled))) if self.cancelled else ()
        self.status.description_blocks, self.status.graph_blocks = len(self.description), len(self.graph)
        blocks = (*self.description, *self.graph, *cancelled)
        return StoredEntry(blocks, msgspec.msgpack.encode(self.status), "" if self.job is None else self.job.id)

    @classmethod
    async def load(cls, storage: StorageClient, entry_name: str, entry: StoredEntry) -> Dataset:
        """Read a dataset without its graph, so that no user code runs."""
        status = msgspec.msgpack.decode(entry.value, type=DatasetStatus)
        start, end = status.description_blocks, status.description_blocks + status.graph_blocks
        name, keys, data, generations = deserialize(await storage.read(entry.blocks[:start]))
        cancelled = deserialize(await storage.read(entry.blocks[end:])) if entry.blocks[end:] else set()
        description, graph = entry.blocks[:start], entry.blocks[start:end]
        return cls(entry_name, status, name, keys, data, generations, cancelled, description, graph)


async def upload_files(storage: StorageClient, staging: StagingArea, stored: Packs) -> tuple[StoredEntry, Packs]:
    """Upload the staged files that the `stored` packs lack. Return their entry and its packs.

    A project has many small files, and the driver writes each block to disk separately. They are therefore packed.
    """
    files, used = staging.export()
    packs = select_packs(stored, used)
    missing = used.difference(digest for members in packs.values() for digest, _ in members)
    groups = list(group_blocks({digest: staging.get_block_path(digest).stat().st_size for digest in missing}))
    contents = (b"".join(staging.get_block_path(digest).read_bytes() for digest, _ in group) for group in groups)
    packs |= zip(await storage.upload(contents), groups, strict=True)
    index = await storage.upload(split_frames([memoryview(msgspec.msgpack.encode((files, packs)))]))
    return StoredEntry((*index, *packs), msgspec.msgpack.encode(len(index))), packs


async def restore_files(storage: StorageClient, staging: StagingArea, entry: StoredEntry) -> Packs:
    """Fill the staging area from an entry, and return its packs."""
    index = await storage.read(entry.blocks[: msgspec.msgpack.decode(entry.value, type=int)])
    files, packs = msgspec.msgpack.decode(index, type=tuple[StagedFiles, Packs])
    staging.restore(files)
    _, used = staging.export()
    async for data in storage.download(tuple(packs)):
        offset = 0
        for digest, size in packs[hash_content(data)]:
            if digest in used:
                staging.put_block(data[offset : offset + size])
                await asyncio.sleep(0)
            offset += size
    return packs


def select_packs(packs: Packs, used: set[str]) -> Packs:
    """Return the packs that are at least half full of used blocks. The contents of the others are packed again."""
    return {
        pack: members
        for pack, members in packs.items()
        if 2 * sum(size for digest, size in members if digest in used) >= BLOCK_SIZE
    }


def group_blocks(sizes: Mapping[str, int]) -> Iterator[list[tuple[str, int]]]:
    """Divide blocks into groups of at most `BLOCK_SIZE` bytes. Only the last group can be less than half full.

    Examples
    --------
    >>> [[digest for digest, _ in group] for group in group_blocks({"a": 1, "b": BLOCK_SIZE, "c": 2})]
    [['b'], ['c', 'a']]
    """
    group: list[tuple[str, int]] = []
    total = 0
    for digest, size in sorted(sizes.items(), key=lambda item: (-item[1], item[0])):
        if total + size > BLOCK_SIZE:
            yield group
            group, total = [], 0
        group.append((digest, size))
        total += size
    if group:
        yield group


def list_blocks(datasets: Iterable[Dataset]) -> set[str]:
    """Return the digests that the driver has for these datasets."""
    return {digest for dataset in datasets for digest in (*dataset.description, *dataset.graph)}

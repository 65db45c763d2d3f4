"""The messages by which workers and clients tell a new scheduler what its predecessor knew.

They travel on Dask's connections, which send tuples, sets and dictionaries as they are.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn, TypedDict

from dask.typing import Key

from computemesh.exceptions import SchedulerRestartedError

INVENTORY_KEY = "mesh-inventory"
"""Key of the `Inventory` in a worker's registration metadata. The value is None on the first registration."""
ANNOUNCE_OP = "mesh-announce"
"""Scheduler to workers and clients: remember the ``id``, ``clients``, ``epoch``, and additional ``names``."""
DESCRIBE_OP = "mesh_describe_failover"
"""Client to scheduler: return the scheduler's ``id`` and ``max_restarts``, and send `ANNOUNCE_OP` from now on."""
RESTORE_OP = "mesh-restore"
"""Client to scheduler: apply a `ClientState`. The reply counts the ``remaining`` tasks, and has ``is_busy``."""
STORE_OP = "mesh-store"
"""Client to scheduler: reply with the same ``number`` when the `FIRE_AND_FORGET` tasks so far are stored or have ended.

An ``urgent`` request stores them at once, and its reply can have an ``error``.
"""
FIRE_AND_FORGET = "fire-and-forget"
"""The Dask client that wants the keys of `distributed.fire_and_forget`."""
PROBE_OP = "mesh-probe"
"""Client to scheduler: reply with those of the ``keys`` that the scheduler has forgotten, and with its ``epoch``."""
EPOCH_FIELD = "mesh-epoch"
"""Field of a `GraphMessage`. A worker with an earlier epoch may have missed the release of the graph's keys."""

GraphMessage = Mapping[str, Any]
"""The fields of Dask's ``update-graph`` message. Only ``expr_ser``, ``keys`` and ``span_metadata`` are required."""
ObjectName = tuple[str, Any]
"""The kind and the name of a queue, variable, event, lock or semaphore."""


class StoredResult(NamedTuple):
    """A result on a worker. `nbytes` is its size."""

    key: Key
    nbytes: int
    typename: str
    actor: bool


class RunningAttempt(NamedTuple):
    """A task that a worker runs. `process` is the name of its migratable process, or empty."""

    key: Key
    run_id: int
    seceded: bool
    duplicate: bool
    process: str


class Inventory(TypedDict):
    """The state that a worker has kept from previous schedulers. Named tuples arrive as plain tuples."""

    results: Sequence[tuple[Any, ...]]
    running: Sequence[tuple[Any, ...]]
    epoch: int
    """The last epoch that the worker has received. The epoch advances after a client has released keys."""
    plugins: Collection[str]
    clients: Collection[str]
    names: Collection[ObjectName]


class ClientState(TypedDict):
    """The state that a client had on previous schedulers."""

    graphs: Sequence[GraphMessage]
    keys: Collection[Key]
    """The keys of all futures."""
    finished: Collection[Key]
    inactive: Collection[Key]
    """Keys that have failed or were cancelled. They do not run unless another task needs them."""
    reused: Collection[Key]
    """Keys that were released and submitted again. A worker may still have the result of the first submission."""
    abandoned: Collection[Key]
    """Keys whose graphs were left out, because the scheduler has crashed too often."""
    calls: Sequence[tuple[str, Mapping[str, Any]]]
    """The operations and arguments of the calls that have configured the scheduler, such as plugin registrations."""
    topics: Collection[str]
    names: Collection[ObjectName]


def raise_lost(message: str) -> NoReturn:
    """Stand in for the task of a value that cannot be computed again."""
    raise SchedulerRestartedError(message)

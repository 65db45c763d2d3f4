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
"""Scheduler to workers and clients: remember the ``id``, ``clients``, and additional ``names``."""
DESCRIBE_OP = "mesh_describe_failover"
"""Client to scheduler: return the scheduler's ``id`` and ``max_restarts``, and send `ANNOUNCE_OP` from now on."""
RESTORE_OP = "mesh-restore"
"""Client to scheduler: apply a `ClientState`.

The reply counts the ``remaining`` tasks, and has ``is_busy`` and the ``generations`` of the graphs that had none.
"""
STORE_OP = "mesh-store"
"""Client to scheduler: reply with the same ``number`` when the `FIRE_AND_FORGET` tasks so far are stored or have ended.

An ``urgent`` request stores them at once, and its reply can have an ``error``.
"""
FIRE_AND_FORGET = "fire-and-forget"
"""The Dask client that wants the keys of `distributed.fire_and_forget`."""
PROBE_OP = "mesh-probe"
"""Client to scheduler: reply with the ``forgotten`` ones of ``keys``, and with the ``generations`` of ``values``."""
NUMBER_FIELD = "mesh-number"
"""Field of an ``update-graph`` message, for which the scheduler replies with `ACCEPT_OP`."""
ACCEPT_OP = "mesh-accept"
"""Scheduler to client: the graph with this ``number`` has these ``generations``."""
GENERATIONS_FIELD = "mesh-generations"
"""Field of a `GraphMessage` with its `GraphGenerations`. It is None if no scheduler has accepted the graph."""
GENERATIONS_OP = "mesh_get_generations"
"""Client to scheduler: return the generations of these ``keys``."""
SET_RUN_ID_OP = "mesh-set-run-id"
"""Scheduler to worker: report this ``run_id`` for the value of ``key``, which the worker has not computed."""

GraphMessage = Mapping[str, Any]
"""The fields of Dask's ``update-graph`` message. Only ``expr_ser``, ``keys`` and ``span_metadata`` are required."""
ObjectName = tuple[str, Any]
"""The kind and the name of a queue, variable, event, lock or semaphore."""


class GraphGenerations(NamedTuple):
    """The generations of a graph's tasks and inputs. Work with a lower run ID belongs to an earlier use of a key."""

    new: int
    """The generation of the tasks that the graph has created."""
    older: Mapping[Key, int]
    """The generations of the keys that the scheduler knew before."""

    def get(self, key: Key) -> int:
        """Return the generation of a task or an input of the graph."""
        return self.older.get(key, self.new)


class StoredResult(NamedTuple):
    """A result on a worker. `nbytes` is its size."""

    key: Key
    run_id: int
    nbytes: int
    typename: str
    actor: bool
    received: bool = False
    """Whether the value was scattered or copied to the worker. Its run ID then equals its generation."""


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
    plugins: Collection[str]
    clients: Collection[str]
    names: Collection[ObjectName]


class ClientState(TypedDict):
    """The state that a client had on previous schedulers."""

    graphs: Sequence[GraphMessage]
    generations: Mapping[Key, int | None]
    """The generations of the keys that no graph of this client has submitted, or None where they are not known."""
    keys: Collection[Key]
    """The keys of all futures that are not cancelled."""
    finished: Collection[Key]
    inactive: Collection[Key]
    """Keys that have failed or are being cancelled. They do not run unless another task needs them."""
    abandoned: Collection[Key]
    """Keys whose graphs were left out, because the scheduler has crashed too often."""
    calls: Sequence[tuple[str, Mapping[str, Any]]]
    """The operations and arguments of the calls that have configured the scheduler, such as plugin registrations."""
    topics: Collection[str]
    names: Collection[ObjectName]


def raise_lost(message: str) -> NoReturn:
    """Stand in for the task of a value that cannot be computed again."""
    raise SchedulerRestartedError(message)

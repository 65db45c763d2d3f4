"""What a screen is told of the mesh: a snapshot of all nodes, then what is different, as rows ready to be shown.

One WebSocket carries it from the driver to whoever may watch, and from there to the browser. Nothing secret is in it:
no addresses, owners, file paths or package lists.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypedDict, get_type_hints

from msgspec import Struct
from msgspec.structs import astuple, replace

from computemesh.models.node import Harvest, Health
from computemesh.protocol.control import Message
from computemesh.security.certificates import Role

FEED_VERSION = 2
"""Grows when an older screen could misread a message."""


class NodeRow(Struct, frozen=True):
    """One node as a screen shows it."""

    name: str
    site: str = ""
    pools: tuple[str, ...] = ()
    health: Health = Health.DEAD
    harvest: Harvest = Harvest.IDLE
    cordoned: bool = False
    draining: bool = False
    worker: bool = False
    """Whether it has a Dask worker."""
    reasons: tuple[str, ...] = ()
    """Why it is given no work, in words; empty when it is."""
    cores: float = 0.0
    ram: int = 0
    """Bytes lent to the mesh."""
    gpus: tuple[str, ...] = ()
    load: int | None = None
    """CPU in percent of the machine."""
    gpu_load: int | None = None
    """The busiest GPU's load in percent."""
    tasks: int | None = None
    """Tasks that run there now; None while the scheduler does not say."""


if TYPE_CHECKING:
    NodeChange = dict[str, Any]
else:
    # Read as what they are in a row: they can be put into one as they come.
    NodeChange = TypedDict("NodeChange", get_type_hints(NodeRow), total=False)


@dataclass(frozen=True, slots=True)
class Headline:
    """The whole mesh in one line. Cores, memory in bytes and GPUs are those of the healthy nodes."""

    nodes: int = 0
    healthy: int = 0
    busy: int = 0
    """Healthy nodes that run tasks."""
    offline: int = 0
    cores: float = 0.0
    ram: int = 0
    gpus: int = 0
    running: int | None = None
    waiting: int | None = None
    """Tasks that wait for a free or fitting node; None, as `running`, while the scheduler does not say."""


class FeedSnapshot(Message, frozen=True, kw_only=True, tag="snapshot"):
    """All that there is; replaces what was known."""

    version: int
    headline: Headline
    nodes: tuple[NodeRow, ...]


class FeedDelta(Message, frozen=True, kw_only=True, tag="delta"):
    """What is different since the last message."""

    headline: Headline | None = None
    nodes: tuple[NodeRow, ...] = ()
    """Nodes that are new."""
    changes: dict[str, NodeChange] = {}
    """By node, those fields of its row that are other than before."""
    gone: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        """Whether anything is different."""
        return bool(self.headline or self.nodes or self.changes or self.gone)


class FeedNotice(Message, frozen=True, kw_only=True, tag="notice"):
    """From the Jupyter server alone: why there is nothing to show just now.

    `kind` is ``connecting``, ``no-mesh``, ``unreachable`` or ``refused``; `text` says it to the person, and what to do.
    """

    kind: str
    text: str


class FeedLook(Message, frozen=True, kw_only=True, tag="look"):
    """From a screen: what it shows beside the nodes. Replaces what it looked at before.

    Topics are ``work``, ``running``, ``failures``, ``savings``, ``saved``, and ``node:`` with a node's name.
    """

    at: tuple[str, ...] = ()


class FeedTopic(Message, frozen=True, kw_only=True, tag="topic"):
    """All that there is to show of one topic; replaces what was known of it.

    `error` says in words why there is nothing, which may pass.
    """

    topic: str
    data: dict[str, Any] = {}
    error: str = ""


FromDriver = FeedSnapshot | FeedDelta | FeedTopic


@dataclass(frozen=True, slots=True)
class Picture:
    """The mesh at one moment."""

    headline: Headline = Headline()
    nodes: Mapping[str, NodeRow] = field(default_factory=dict)

    def snapshot(self) -> FeedSnapshot:
        """Return the message that says all of it."""
        return FeedSnapshot(version=FEED_VERSION, headline=self.headline, nodes=tuple(self.nodes.values()))


COUNTED = frozenset({"health", "cores", "ram", "gpus", "tasks"})
"""What of its rows a headline sums up."""


def headline_of(rows: Collection[NodeRow], waiting: int | None) -> Headline:
    """Return the headline above `rows`."""
    healthy = [row for row in rows if row.health is Health.ALIVE]
    running = [row.tasks for row in healthy if row.tasks]
    return Headline(
        nodes=len(rows),
        healthy=len(healthy),
        busy=len(running),
        offline=len(rows) - len(healthy),
        cores=sum(row.cores for row in healthy),
        ram=sum(row.ram for row in healthy),
        gpus=sum(len(row.gpus) for row in healthy),
        running=None if waiting is None else sum(running),
        waiting=waiting,
    )


def changes_of(before: NodeRow, now: NodeRow) -> NodeChange:
    """Return those fields of a node's row that are other than before."""
    fields = zip(now.__struct_fields__, astuple(now), astuple(before), strict=True)
    return {name: new for name, new, old in fields if new != old}


def picture_after(picture: Picture, message: FeedSnapshot | FeedDelta) -> Picture:
    """Return the picture that `message` makes of `picture`."""
    if isinstance(message, FeedSnapshot):
        return Picture(message.headline, {row.name: row for row in message.nodes})
    nodes = dict(picture.nodes)
    for name in message.gone:
        del nodes[name]
    for name, change in message.changes.items():
        nodes[name] = replace(nodes[name], **change)
    nodes.update({row.name: row for row in message.nodes})
    return Picture(message.headline or picture.headline, nodes)


# What a person can order on a screen, and ask about. The driver decides each time whether they may.


FOR_NODES = ("cordon", "uncordon", "drain", "label", "wake")
FOR_OWNERS = ("pause", "resume")
"""Of a machine's own owner, about its lending."""
FOR_TASKS = ("stop", "kill", "pause", "slow", "resume", "migrate")
QUESTIONS = ("task", "stage", "titles", "node")


def orders_of(role: Role) -> list[str]:
    """Return what a screen offers to somebody of `role`; of their own tasks and machines, unless an administrator."""
    return [*(FOR_NODES if role is Role.ADMIN else ()), *FOR_TASKS]

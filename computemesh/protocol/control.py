"""The messages that cross between rooms, as typed frozen structures in JSON (never pickle).

Three conversations: agent ↔ driver over a WebSocket, driver ↔ scheduler child over a Unix socket (one JSON document
a line), agent ↔ worker over the worker's standard streams (likewise). Each message carries its name in ``op``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import MISSING, dataclass, fields
from operator import attrgetter
from typing import Any, cast, get_type_hints

import msgspec

from computemesh import __version__
from computemesh.models.node import ANY_TASK, Card, Harvest, Network, Node, NodeFacts, Sample, Terms
from computemesh.protocol.codec import Message as Message
from computemesh.protocol.codec import decode as decode
from computemesh.protocol.codec import encode as encode
from computemesh.protocol.codec import heard as heard
from computemesh.protocol.codec import plain as plain
from computemesh.protocol.codec import typed as typed
from computemesh.protocol.worker import CapsuleAdopted as CapsuleAdopted
from computemesh.protocol.worker import CapsuleEnded as CapsuleEnded
from computemesh.protocol.worker import CapsuleSignal as CapsuleSignal
from computemesh.protocol.worker import CapsuleStarted as CapsuleStarted
from computemesh.protocol.worker import CapsuleWanted as CapsuleWanted
from computemesh.protocol.worker import Certified as Certified
from computemesh.protocol.worker import GoOn as GoOn
from computemesh.protocol.worker import Held as Held
from computemesh.protocol.worker import Hold as Hold
from computemesh.protocol.worker import KeepMovable as KeepMovable
from computemesh.protocol.worker import Places as Places
from computemesh.protocol.worker import Retire as Retire
from computemesh.protocol.worker import TellPlaces as TellPlaces
from computemesh.protocol.worker import WorkerBusy as WorkerBusy
from computemesh.protocol.worker import WorkerFailed as WorkerFailed
from computemesh.protocol.worker import WorkerReady as WorkerReady
from computemesh.security.allowlist import AllowlistUpdate as AllowlistUpdate

# The part of `protocol` about images of running tasks: who takes them, who keeps them, and what can go.


IMAGED = "mesh-imaged"
"""Annotation of a task of whose process there is an image: its next execution asks for it before it begins."""


# ---------------------------------------------------------------- driver → agent


class Save(Message, frozen=True, kw_only=True, tag="save"):
    """An image of the capsule `name` is to be taken, called by the ticket; the agent at `to`, if any, keeps it too."""

    ticket: str
    name: str
    to: str


class KeepImages(Message, frozen=True, kw_only=True, tag="keep-images"):
    """Of the images of the capsule `name` only these are still of use; without a name, of those of all capsules."""

    name: str
    keep: tuple[str, ...]


# ---------------------------------------------------------------- scheduler child → driver


class SaveWanted(Message, frozen=True, kw_only=True, tag="save-wanted"):
    """Child → driver: `source` is to take an image of the capsule `name`, and `target` to keep it too, if any."""

    ticket: str
    name: str
    source: str
    target: str


class ImagesWanted(Message, frozen=True, kw_only=True, tag="images-wanted"):
    """Child → driver: of the images of the capsule `name` that `node` has only these are still of use."""

    node: str
    name: str
    keep: tuple[str, ...]


# The part of `protocol` about the mesh's processes on a node: told while somebody looks, held back by order.


@dataclass(frozen=True, slots=True)
class Process:
    """One process on a node. CPU in percent of one core, memory in bytes, times in seconds."""

    pid: int
    parent: int = 0
    """The number of another that is told of, or 0."""
    command: str = ""
    """As the system calls it, without what it was given: that may hold secrets."""
    role: str = ""
    """``worker``, ``starter`` (of which tasks' processes are copies), ``task`` (the first process of one), ``spare``
    (waits for a task), else empty."""
    cpu: float = 0.0
    memory: int = 0
    seconds: float = 0.0
    """Since it began."""
    task: str = ""
    """Key of the task that it was started for."""
    part: float = 1.0
    """Of the time, for which somebody lets it run; 0: it is paused."""


# ---------------------------------------------------------------- driver → agent


class WatchProcesses(Message, frozen=True, kw_only=True, tag="watch-processes"):
    """Somebody looks at the node: tell of its processes once a second, for so many seconds."""

    seconds: float


class PaceTask(Message, frozen=True, kw_only=True, tag="pace-task"):
    """Let the processes of a task run for this `part` of the time: 0 pauses it, 1 lets it go on as before."""

    number: int
    key: str
    part: float


class OwnerSays(Message, frozen=True, kw_only=True, tag="owner-says"):
    """The machine's owner, who is elsewhere, pauses its lending or ends that pause."""

    number: int
    pause: bool


ProcessOrder = WatchProcesses | PaceTask | OwnerSays

# ---------------------------------------------------------------- agent → driver


class ProcessesSeen(Message, frozen=True, kw_only=True, tag="processes-seen"):
    """The mesh's processes on the node, and how many `more` there are."""

    processes: tuple[Process, ...]
    more: int = 0


class Obeyed(Message, frozen=True, kw_only=True, tag="obeyed"):
    """The order of that number was obeyed, or why not."""

    number: int
    error: str = ""


ProcessNews = ProcessesSeen | Obeyed


VERSION = 2
"""Grows when an older partner could misread a message; both ends name theirs and refuse another.

It need not grow for a new field with a default, nor for a new kind of message between agent and driver: a neighbour
that does not know them passes them over (`heard`, `computemesh.versions`).
"""

CAPSULE_SIGNAL = "mesh-capsule-signal"
"""Operation on Dask's stream, scheduler → worker: interrupt or kill a task's capsule."""
SECEDE = "mesh-secede"
"""Operation on Dask's stream, scheduler → worker: this task only waits for others from now on."""
CHECKPOINT = "mesh-checkpoint"
"""Operation on Dask's stream, scheduler → worker: which checkpoints of a task to keep, and which to copy."""
STILL_RUNS = "mesh-still-runs"
"""Entry of what a worker says of itself at its registration: keys of tasks that it runs since before that."""
SHARED = "mesh-shared"
"""Annotation of values that many tasks of a notebook read: each machine keeps its copy."""
SHADOW = "mesh-shadow"
"""Annotation of a task's further executions: what they say live is not to be shown twice."""
CAPSULE_AT = "mesh-capsule"
"""Operation on Dask's stream, worker → scheduler: a task runs here in a capsule that may travel, and its name."""
ADOPT = "mesh-adopt"
"""Annotation of a task whose capsule came from another machine: its `name`, and the seconds that it `ran` before."""
MOVABLE = "movable"
"""What a worker says among its executors that can start tasks in capsules which may travel."""
SAVED = "mesh-saved"
"""Annotation of a task that has a checkpoint: only such a one need ask for it before it begins."""
SERIES = "mesh-series"
"""Annotation of tasks that may run in one process after another: the runs of one cell."""


# ---------------------------------------------------------------- agent → driver


class Hello(Message, frozen=True, kw_only=True, tag="hello"):
    """First word of an agent on each connection.

    `incarnation` grows with every start of the agent, so that a stale connection of the same node is told apart.
    """

    version: int
    incarnation: int
    facts: NodeFacts


class Beat(Message, frozen=True, kw_only=True, tag="beat"):
    """Every two seconds: that the node is there, and how it was."""

    sequence: int
    samples: tuple[Sample, ...] = ()
    harvest: Harvest = Harvest.LENDING
    reason: str = ""
    """Why it is or is not lent, in one sentence."""
    terms: Terms = ANY_TASK
    network: Network = Network()
    worker: str = ""
    """Address of the node's Dask worker, empty while it has none."""
    carrier: str = ""
    """``host:port`` at which its agent takes capsules of other nodes; empty while it cannot."""


class Report(Message, frozen=True, kw_only=True, tag="report"):
    """Something that happened on the node and belongs into the journal."""

    kind: str
    text: str
    data: dict[str, Any] = {}


class Leaving(Message, frozen=True, kw_only=True, tag="leaving"):
    """The agent goes by plan; its loan ends well."""

    reason: str
    lasting: bool = False
    """Its owner took it back: nobody is to wake it."""


class MoveSaid(Message, frozen=True, kw_only=True, tag="move-said"):
    """How the move `ticket` stands.

    `what` is ``begun`` (from the source: it has heard the order), ``sent`` (from the source: it has sent all, and does
    not let its copy go on by itself any more), ``arrived`` (from the target: the capsule is there, and stands still) or
    ``failed`` (from either node; `text` says why, for the user). Where the memory ``follows``, `data` says so, and
    ``arrived`` comes again when all is there. Of what failed before the capsule stood still `data` says whose ``fault``
    it is: the ``task``'s, which nobody could move now, or the ``target``'s.

    Of an image: ``saved`` (from the capsule's node) and ``kept`` (from the one with the copy). ``has`` asks whether the
    images of a capsule are still of use. All three have its `name` in their data.
    """

    ticket: str
    what: str
    text: str = ""
    data: dict[str, Any] = {}
    """Figures of the move, such as ``bytes`` and ``frozen`` (seconds)."""


AgentMessage = Hello | Beat | Report | Leaving | MoveSaid | ProcessNews

# ---------------------------------------------------------------- driver → agent


class Welcome(Message, frozen=True, kw_only=True, tag="welcome"):
    """The node is admitted to speak; where its worker registers, and how often to beat."""

    scheduler: str
    """Address of the Dask scheduler, such as ``tls://10.0.0.1:8791``."""
    beat_seconds: float
    allowlist: AllowlistUpdate = msgspec.field(default_factory=AllowlistUpdate)
    rules: dict[str, dict[str, Any]] = {}
    """The administrator's policy for owners, ``default`` and ``ceiling``, as written."""


class Rules(Message, frozen=True, kw_only=True, tag="rules"):
    """The administrator's policy for owners has changed."""

    rules: dict[str, dict[str, Any]]


class BeatReply(Message, frozen=True, kw_only=True, tag="beat-reply"):
    """Answers a beat; the agent measures the round trip with it."""

    sequence: int
    gates: tuple[str, ...] = ()
    """Why the driver gives the node no tasks, in words; empty when it does."""
    kept: int = 0
    """Up to which beat of this connection the samples are on disk; what is not is sent again after a break."""


class Leave(Message, frozen=True, kw_only=True, tag="leave"):
    """The node is to leave the mesh for good (it was revoked)."""

    reason: str


class Upgrade(Message, frozen=True, kw_only=True, tag="upgrade"):
    """The agent is to make another version ready beside its own: the driver's ``/install/<wheel>``.

    It answers with a report: ``upgrade-ready``, ``upgrade-declined`` or ``upgrade-failed``.
    """

    wheel: str
    digest: str
    """SHA-256 of it, in hex."""


class ChangeVersion(Message, frozen=True, kw_only=True, tag="change-version"):
    """The node is empty: the agent is to go on as the version that it made ready.

    Whichever runs in the end reports ``upgrade-applied`` or ``upgrade-failed``.
    """


class Wake(Message, frozen=True, kw_only=True, tag="wake"):
    """Another machine on this node's network sleeps: send it the packet that wakes it."""

    card: Card


WORKER_DIED = "worker-died"
"""Kind of the report on a worker that ended by itself; its data say which ``worker`` and ``how``."""


class Expect(Message, frozen=True, kw_only=True, tag="expect"):
    """The node `source` will send the capsule `name`; an agent takes none that was not announced to it."""

    ticket: str
    name: str
    source: str
    keep: bool = False
    """Only an image of it comes, to be kept."""


class Depart(Message, frozen=True, kw_only=True, tag="depart"):
    """The capsule `name` is to travel to the agent at `to` (``host:port``)."""

    ticket: str
    name: str
    to: str
    follows: bool = False
    """Its memory may follow it while it runs there: this node stays that long."""
    images: tuple[str, ...] = ()
    """It has ended, and goes on from the first of these images that is whole."""


class MoveSettled(Message, frozen=True, kw_only=True, tag="move-settled"):
    """What becomes of this node's copy of a capsule that moved: it goes on (`stays`), or ends."""

    ticket: str
    stays: bool


AboutCapsules = Expect | Depart | MoveSettled | Save | KeepImages
"""Orders for who carries the node's capsules."""
DriverOrder = (
    Welcome
    | BeatReply
    | AllowlistUpdate
    | Rules
    | Wake
    | Leave
    | Upgrade
    | ChangeVersion
    | AboutCapsules
    | ProcessOrder
)

# ---------------------------------------------------------------- driver ↔ scheduler child


class Nodes(Message, frozen=True, kw_only=True, tag="nodes"):
    """Driver → child: all nodes as they are now. Replaces what was known."""

    nodes: tuple[Node, ...]


_HINTS = get_type_hints(Node)
NodeState: Any = msgspec.defstruct(
    "NodeState",
    [
        (each.name, _HINTS[each.name], each.default)
        if each.default is not MISSING
        else (each.name, _HINTS[each.name], msgspec.field(default_factory=cast(Any, each.default_factory)))
        for each in fields(Node)
        if each.name != "facts"
    ],
    frozen=True,
    omit_defaults=True,
)
"""All of a `Node` but its facts, which are long and hardly ever change."""


class NodesChanged(Message, frozen=True, kw_only=True, tag="nodes-changed"):
    """Driver → child: what is different since the last word of nodes."""

    nodes: tuple[Node, ...] = ()
    """Nodes that are new, or are not what they were."""
    states: dict[str, NodeState] = {}
    """By name, nodes that are what they were and are otherwise now."""
    gone: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        """Whether anything is different."""
        return bool(self.nodes or self.states or self.gone)


class WorkerEnded(Message, frozen=True, kw_only=True, tag="worker-ended"):
    """Driver → child: a node's agent has seen how its worker ended, which nobody had asked for."""

    node: str
    address: str
    how: str
    """In words, such as ``was killed by SIGSEGV``."""


class Ask(Message, frozen=True, kw_only=True, tag="ask"):
    """Driver → child: a question about the scheduler's state, or an order to it.

    `what` is ``why``, ``task`` or ``whole-task`` (argument: a task's key), ``drain`` (a node; within `seconds`),
    ``draining`` (how far it is), ``migrate`` (a task's key; to `node`, for `user`), ``stop``, ``kill``, ``hold-back``
    or ``let-go-on`` (likewise), ``placements`` or ``failures`` (how many), ``demand``, ``tasks``, ``running`` (how
    many, by node), ``working`` (which, on `node`), ``stages``, ``stage`` (its job and name), ``titles`` (of the
    jobs of `user`), ``nodes`` or ``metrics``.
    """

    what: str
    argument: str = ""
    seconds: float = 0.0
    node: str = ""
    user: str = ""


class DelegateAnswer(Message, frozen=True, kw_only=True, tag="delegated"):
    """Driver → child: the certificate, or why there is none."""

    certificate: str = ""
    serial: str = ""
    error: str = ""


class Started(Message, frozen=True, kw_only=True, tag="started"):
    """Child → driver: the scheduler listens."""

    address: str
    since: float
    """Seconds since the epoch."""
    outlived: bool = False
    """Its driver has ended, and it goes on with all that runs."""
    version: str = __version__


class Logged(Message, frozen=True, kw_only=True, tag="logged"):
    """Child → driver: a line for the scheduler's log, from one that has outlived the driver that read its stderr."""

    text: str


class SchedulerEvent(Message, frozen=True, kw_only=True, tag="event"):
    """Child → driver: something that belongs into the journal."""

    kind: str
    text: str
    node: str = ""
    data: dict[str, Any] = {}


class DelegateRequest(Message, frozen=True, kw_only=True, tag="delegate"):
    """Child → driver: a task of `user` on `node` asks for a certificate of that user's."""

    user: str
    node: str
    key: str
    request: str
    """Signing request, PEM."""


class WorkerSeen(Message, frozen=True, kw_only=True, tag="worker-seen"):
    """Child → driver: a node's worker has registered (or, with `gone`, has left)."""

    node: str
    address: str
    gone: bool = False
    speed: float = 0.0
    """Observed task speed relative to the benchmark's promise; 0 when not observed."""


class MoveWanted(Message, frozen=True, kw_only=True, tag="move-wanted"):
    """Child → driver: the capsule `name` is to travel from the node `source` to the node `target`."""

    ticket: str
    name: str
    source: str
    target: str
    follows: bool = False
    """As in `Depart`."""
    images: tuple[str, ...] = ()
    """It has ended, and goes on from one of these, the first that `source` has whole."""


class MoveSettledFor(Message, frozen=True, kw_only=True, tag="move-settled-for"):
    """Child → driver: tell `node` what becomes of its copy."""

    ticket: str
    node: str
    stays: bool


class MoveHeard(Message, frozen=True, kw_only=True, tag="move-heard"):
    """Driver → child: what `node` said of the move `ticket` (see `MoveSaid`), or the driver itself in its place."""

    ticket: str
    node: str
    what: str
    text: str = ""
    data: dict[str, Any] = {}


ToChild = Nodes | NodesChanged | WorkerEnded | AllowlistUpdate | Ask | MoveHeard
AboutMoves = MoveWanted | MoveSettledFor | SaveWanted | ImagesWanted
FromChild = Started | Logged | SchedulerEvent | WorkerSeen | DelegateRequest | AboutMoves

# ---------------------------------------------------------------- agent ↔ worker

AskedOfAgent = CapsuleWanted | CapsuleSignal | CapsuleAdopted
FromWorker = WorkerReady | WorkerFailed | WorkerBusy | Held | Report | Places | AskedOfAgent
ToWorker = AllowlistUpdate | Hold | GoOn | Certified | KeepMovable | Retire | CapsuleStarted | CapsuleEnded | TellPlaces


# What of the nodes is told to the scheduler: not all of them each time, but what is different.


_STATE: tuple[str, ...] = NodeState.__struct_fields__
_MEASURED = {"sample", "network", "harvest_reason"}
_LASTING = attrgetter(*(field.name for field in fields(Node) if field.name not in _MEASURED))


def with_measures_later(before: Mapping[str, Node], now: Iterable[Node]) -> list[Node]:
    """Return the nodes of `now`, those that differ in nothing but what was measured as they were `before`.

    On a large mesh some node's sample is new at any moment; told together now and then they cost the scheduler less.
    """
    found = []
    for node in now:
        known = before.get(node.name)
        found.append(known if known is not None and _LASTING(known) == _LASTING(node) else node)
    return found


def nodes_changed(before: Mapping[str, Node], now: Iterable[Node]) -> NodesChanged:
    """Return what leads from the nodes `before`, by name, to those of `now`."""
    whole: list[Node] = []
    states: dict[str, Any] = {}
    names: set[str] = set()
    for node in now:
        names.add(node.name)
        known = before.get(node.name)
        if known is node:
            continue
        if known is None or known.facts != node.facts:
            whole.append(node)
        elif known != node:
            states[node.name] = NodeState(**{name: getattr(node, name) for name in _STATE})
    return NodesChanged(nodes=tuple(whole), states=states, gone=tuple(sorted(before.keys() - names)))


def nodes_after(before: Mapping[str, Node], change: NodesChanged) -> list[Node]:
    """Return the nodes that `change` says something new of, as they are now; of one that is not known, nothing."""
    moved = [
        Node(facts=before[name].facts, **{name: getattr(state, name) for name in _STATE})
        for name, state in change.states.items()
        if name in before
    ]
    return [*change.nodes, *moved]

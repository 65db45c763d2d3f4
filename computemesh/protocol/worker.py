"""The part of `protocol` between an agent and the worker that it runs, over the worker's standard streams."""

from __future__ import annotations

from dataclasses import dataclass

from computemesh.protocol.codec import Message


@dataclass(frozen=True, slots=True)
class Place:
    """Where a worker runs a task: in the process `pid`, as the worker counts, or in the capsule `name` that travels."""

    key: str
    """Empty for a process that waits for a task."""
    pid: int = 0
    name: str = ""


class WorkerReady(Message, frozen=True, kw_only=True, tag="ready"):
    """Worker → agent: it is registered under this address."""

    address: str


class WorkerFailed(Message, frozen=True, kw_only=True, tag="failed"):
    """Worker → agent: it cannot serve, and why."""

    text: str


class WorkerBusy(Message, frozen=True, kw_only=True, tag="busy"):
    """Worker → agent: how many tasks run now, told when it changes and once a second at most."""

    tasks: int


class Held(Message, frozen=True, kw_only=True, tag="held"):
    """Worker → agent: it takes nothing more, and has handed back what it had not begun."""

    handed_back: int


class Hold(Message, frozen=True, kw_only=True, tag="hold"):
    """Agent → worker: it is about to be frozen."""


class GoOn(Message, frozen=True, kw_only=True, tag="go-on"):
    """Agent → worker: it may take tasks again."""


class Certified(Message, frozen=True, kw_only=True, tag="certified"):
    """Agent → worker: its renewed certificate and the key to it, in PEM."""

    certificate: str
    key: str


class KeepMovable(Message, frozen=True, kw_only=True, tag="keep-movable"):
    """Agent → worker: whether every task that comes from now on is to run so that it can move to another machine."""

    every: bool


class Retire(Message, frozen=True, kw_only=True, tag="retire"):
    """Agent → worker: leave the scheduler in order, then end."""


class CapsuleWanted(Message, frozen=True, kw_only=True, tag="capsule-wanted"):
    """Worker → agent: start a movable capsule, in the folder `name` of the worker's tasks."""

    name: str


class CapsuleSignal(Message, frozen=True, kw_only=True, tag="capsule-signal"):
    """Worker → agent: send a movable capsule this signal: SIGINT to its process group, SIGKILL to all of it."""

    name: str
    signal: int


class CapsuleAdopted(Message, frozen=True, kw_only=True, tag="capsule-adopted"):
    """Worker → agent: a task waits for the capsule that arrived from another node: let it go on."""

    name: str


class CapsuleStarted(Message, frozen=True, kw_only=True, tag="capsule-started"):
    """Agent → worker: the capsule's process and its files are there."""

    name: str


class CapsuleEnded(Message, frozen=True, kw_only=True, tag="capsule-ended"):
    """Agent → worker: a movable capsule has ended here, could not be started, or went on elsewhere."""

    name: str
    code: int
    """Exit code as in `subprocess`."""
    cpu: float = 0.0
    """CPU seconds of all its processes, on this node."""
    text: str = ""
    """Why it could not be started or go on; empty when it ended by itself or was asked to."""


class TellPlaces(Message, frozen=True, kw_only=True, tag="tell-places"):
    """Agent → worker: say where each task runs."""


class Places(Message, frozen=True, kw_only=True, tag="places"):
    """Worker → agent: where tasks run that have a process of their own, and which processes wait for one."""

    places: tuple[Place, ...]

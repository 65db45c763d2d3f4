"""What an agent and its mover say to one another: each packet of their Unix socket one JSON document."""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import msgspec

from computemesh import __version__
from computemesh.node_agent.migration.container.mounts import House

LONGEST = 1 << 17
"""Bytes of a packet; what can be longer lies in a file."""


class Verb(StrEnum):
    """What a mover does for one capsule, by the name of its folder."""

    LAUNCH = "launch"
    """Start one. Answer: ``pid``."""
    RENAME = "rename"
    """Call one that waits `to` from now on, and its folder too."""
    EXAMINE = "examine"
    """Write its manifest. Answer: its ``memory`` in bytes, whether it has something on GPUs (``graphics``), and whether
    its memory can follow it (``follows``). Descriptor: the folder of its images; to an agent that is not root the
    manifest alone."""
    ROOM = "room"
    """Make an empty folder for one that comes. Descriptor: likewise."""
    CHECK = "check"
    """Compare the manifest there with this machine."""
    PAGES = "pages"
    """Let its memory follow it: the next `DUMP` or `RESTORE` does without. Descriptor: where CRIU here speaks of it."""
    DUMP = "dump"
    """Save it into its images, and leave it stopped."""
    RESTORE = "restore"
    """Make it anew from them, stopped. Answer: ``pid``."""
    ALIVE = "alive"
    """Answer: ``alive``."""
    CLEAR = "clear"
    """Remove the images, once it has all of its memory; its copy on the machine that it left is let go of. Answer:
    ``whole``, whether it is here with all of it."""
    END = "end"
    """End it, and remove all that is left of it."""
    GRAPHICS = "graphics"
    """Give it back what it had on GPUs: it was saved, and goes on here all the same."""

    # What an agent of root's does itself, and others ask for.
    SEND = "send"
    """Save it, and write images and folder to the descriptor that comes along, sealed with the number `to`, if any."""
    FILE = "file"
    """Save it as the image `to`, and write folder and images to the descriptor that comes along, sealed for a disk.
    There both say a word first: the mover when it has room, the agent when the capsule may be stopped. A word behind
    the folder says that it may go on."""
    TAKE = "take"
    """Read images and folder of one that was checked from the descriptor that comes along."""
    FREEZE = "freeze"
    THAW = "thaw"
    INTERRUPT = "interrupt"
    KILL = "kill"
    """End its processes; its files and images stay."""


class Said(msgspec.Struct, frozen=True):
    """What every agent's first word says, whatever its version."""

    version: str = ""


class Start(msgspec.Struct, frozen=True):
    """The agent's first word."""

    house: House
    criu: str
    version: str = __version__


class Revival(msgspec.Struct, frozen=True):
    """The agent's first word instead: make a move of an image, for the machine where its task goes on.

    A descriptor comes along, from which the image's records are read, and to which those of the move are written.
    """

    name: str
    """The capsule's."""
    image: str
    transfer_id: str
    """The move's."""
    seal: str
    """The number with which its target wants it sealed."""
    version: str = __version__


class Order(msgspec.Struct, frozen=True):
    """Agent → mover."""

    number: int
    verb: Verb
    name: str
    to: str = ""
    follows: bool = False
    """With `SEND` and `TAKE`: its memory comes behind it, by the same stream."""


class Answer(msgspec.Struct, frozen=True):
    """Mover → agent: what came of the order with this number; `error` says in words why nothing did."""

    number: int
    error: str = ""
    data: dict[str, Any] = {}


class Ended(msgspec.Struct, frozen=True, tag="ended"):
    """Mover → agent: a capsule has ended, with an exit code as in `subprocess`, after so many seconds of CPU."""

    name: str
    code: int
    cpu: float
    why: str = ""
    """If somebody ended it, and no task is to blame for that."""
    disk: int = 0
    """If it was ended for that: the bytes that all capsules had on the disk."""

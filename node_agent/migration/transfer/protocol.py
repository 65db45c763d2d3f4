"""The conversation of two agents about one capsule, step by step; each function is one side's, and blocks.

    source                              target
    offer       what it needs       →
                                    ←   hear_offer …            welcome, or why not
    send        images, folder      →   take
                                    ←   wait_for_word           it is here, and stands still
    let_speak   speak               →                           to the driver: arrived
                                    ←                           spoken

Where the memory follows, the target makes the capsule anew only once it may speak, since it needs pages for that:

    send        images, folder      →   take
    let_follow  speak               →                           to the driver: arrived
                memory              ⇄                           to the driver, at the end: arrived with all

Until it says "speak" the source may let the capsule go on, whatever happens; from then on both wait.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.compatibility import Manifest
from computemesh.node_agent.migration.container.mounts import check
from computemesh.node_agent.migration.postcopy.transport import follow
from computemesh.node_agent.migration.transfer.archive import send_folder, send_images
from computemesh.node_agent.migration.transfer.stream import Wire

SHORT_WORD = 1024
"""Bytes of what a stranger may say."""
SLACK = 64 << 20
"""Bytes that a capsule's files may have grown by while it was being looked at."""


@dataclass(frozen=True, slots=True)
class Offer:
    """Which capsule it is about."""

    name: str
    transfer_id: str
    follows: bool = False
    """Its memory comes behind it, while it runs."""


@contextmanager
def closing_fd(fd: int) -> Iterator[int]:
    """Close a file descriptor at the end of the block."""
    try:
        yield fd
    finally:
        os.close(fd)


# ---------------------------------------------------------------- the source


def offer(wire: Wire, offered: Offer, manifest: Manifest) -> dict[str, Any]:
    """Ask the target whether it can take the capsule that `manifest` describes; return its welcome.

    Raises:
        MigrationError: it cannot, with its reason; as all functions here, also when the connection breaks.
    """
    wire.say(name=offered.name, transfer_id=offered.transfer_id, post_copy=offered.follows)
    wire.say(manifest=msgspec.to_builtins(manifest))
    return wire.hear()


def send(wire: Wire, images: int, folder: Path, dump: Callable[[], object], follows: bool = False) -> dict[str, Any]:
    """Have the capsule saved, and send its images meanwhile; then its folder. Return figures of it.

    Unless its memory follows it stands at the target then, ready to go on.
    """
    began, written = time.monotonic(), threading.Event()
    trouble: list[Exception] = []

    def stream() -> None:
        try:
            send_images(wire, images, written)
        except Exception as error:  # it is raised below, where somebody waits
            trouble.append(error)

    sender = threading.Thread(target=stream, name="images", daemon=True)
    sender.start()
    try:
        dump()
    except MigrationError:
        # What is on its way is of no use, and the other end learns it by the connection's end.
        wire.close()
        raise
    finally:
        saved = time.monotonic()
        written.set()
        sender.join()
    if trouble:
        raise trouble[0]
    send_folder(wire, folder)
    if not follows:
        wire.hear()
    return {"bytes": wire.sent, "saved": saved - began, "frozen": time.monotonic() - began, "post_copy": follows}


def let_speak(wire: Wire, figures: dict[str, Any]) -> None:
    """Have the target tell the driver that the capsule is there; when this returns both copies wait for the scheduler.

    Raises:
        MigrationError: the target could not, and has ended its copy. Nobody but us has the capsule now.
    """
    said: dict[str, Any] = {}
    # Whatever breaks now, the target may have spoken or not: the scheduler will say.
    with suppress(MigrationError, ValueError):
        wire.say(**figures)
        said = wire.answer()
    if said.get("error"):
        raise MigrationError(f"{wire.peer.name}: {said['error']}")


def let_follow(wire: Wire, figures: dict[str, Any], pages: Wire) -> None:
    """Have the target make the capsule and speak, and give it its memory until it has all, or one of us has ended.

    Whatever breaks: the scheduler will say what becomes of the copy here.
    """
    with suppress(MigrationError):
        wire.say(**figures)
        follow(wire, pages)


# ---------------------------------------------------------------- the target


def hear_offer(wire: Wire) -> Offer:
    """Return which capsule another agent offers; no more is read of one that nobody has announced."""
    said = wire.answer(SHORT_WORD)
    offered = Offer(str(said.get("name")), str(said.get("transfer_id")), said.get("post_copy") is True)
    check(offered.name)
    return offered


def hear_needs(wire: Wire) -> Manifest:
    """Return what the offered capsule needs."""
    try:
        return msgspec.convert(wire.hear().get("manifest"), Manifest)
    except msgspec.ValidationError as error:
        raise MigrationError(f"{wire.peer.name} says what it needs in words that are not known here: {error}") from None


def wait_for_word(wire: Wire) -> dict[str, Any]:
    """Say that the capsule is here, and wait until its source leaves it to the scheduler; return the move's figures."""
    wire.say()
    return wire.hear()

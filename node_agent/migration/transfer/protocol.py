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
from computemesh.node_agent.migration.container.mounts import validate_name
from computemesh.node_agent.migration.postcopy.transport import relay_pages
from computemesh.node_agent.migration.transfer.archive import send_directory, send_images
from computemesh.node_agent.migration.transfer.stream import RecordStream

MAX_OFFER_SIZE = 1024
"""Bytes of what a stranger may say."""
DISK_MARGIN = 64 << 20
"""Bytes that a capsule's files may have grown by while it was being looked at."""


@dataclass(frozen=True, slots=True)
class TransferOffer:
    """Which capsule it is about."""

    name: str
    transfer_id: str
    post_copy: bool = False
    """Its memory comes behind it, while it runs."""


@contextmanager
def closing_fd(fd: int) -> Iterator[int]:
    """Close a file descriptor at the end of the block."""
    try:
        yield fd
    finally:
        os.close(fd)


# ---------------------------------------------------------------- the source


def send_offer(stream: RecordStream, offer: TransferOffer, manifest: Manifest) -> dict[str, Any]:
    """Ask the target whether it can take the capsule that `manifest` describes; return its welcome.

    Raises:
        MigrationError: it cannot, with its reason; as all functions here, also when the connection breaks.
    """
    stream.send_message(name=offer.name, transfer_id=offer.transfer_id, post_copy=offer.post_copy)
    stream.send_message(manifest=msgspec.to_builtins(manifest))
    return stream.receive_message()


def send_process(
    stream: RecordStream, images_fd: int, directory: Path, dump: Callable[[], object], post_copy: bool = False
) -> dict[str, Any]:
    """Have the capsule saved, and send its images meanwhile; then its folder. Return figures of it.

    Unless its memory follows it stands at the target then, ready to go on.
    """
    start_time, written = time.monotonic(), threading.Event()
    errors: list[Exception] = []

    def stream_images() -> None:
        try:
            send_images(stream, images_fd, written)
        except Exception as error:  # it is raised below, where somebody waits
            errors.append(error)

    sender = threading.Thread(target=stream_images, name="images", daemon=True)
    sender.start()
    try:
        dump()
    except MigrationError:
        # What is on its way is of no use, and the other end learns it by the connection's end.
        stream.close()
        raise
    finally:
        dump_end = time.monotonic()
        written.set()
        sender.join()
    if errors:
        raise errors[0]
    send_directory(stream, directory)
    if not post_copy:
        stream.receive_message()
    return {
        "bytes": stream.bytes_sent,
        "dump_seconds": dump_end - start_time,
        "downtime": time.monotonic() - start_time,
        "post_copy": post_copy,
    }


def hand_off(stream: RecordStream, statistics: dict[str, Any]) -> None:
    """Have the target tell the driver that the capsule is there; when this returns both copies wait for the scheduler.

    Raises:
        MigrationError: the target could not, and has ended its copy. Nobody but us has the capsule now.
    """
    message: dict[str, Any] = {}
    # Whatever breaks now, the target may have spoken or not: the scheduler will say.
    with suppress(MigrationError, ValueError):
        stream.send_message(**statistics)
        message = stream.receive_unchecked()
    if message.get("error"):
        raise MigrationError(f"{stream.peer.name}: {message['error']}")


def hand_off_post_copy(stream: RecordStream, statistics: dict[str, Any], pages: RecordStream) -> None:
    """Have the target make the capsule and speak, and give it its memory until it has all, or one of us has ended.

    Whatever breaks: the scheduler will say what becomes of the copy here.
    """
    with suppress(MigrationError):
        stream.send_message(**statistics)
        relay_pages(stream, pages)


# ---------------------------------------------------------------- the target


def receive_offer(stream: RecordStream) -> TransferOffer:
    """Return which capsule another agent offers; no more is read of one that nobody has announced."""
    message = stream.receive_unchecked(MAX_OFFER_SIZE)
    offer = TransferOffer(str(message.get("name")), str(message.get("transfer_id")), message.get("post_copy") is True)
    validate_name(offer.name)
    return offer


def receive_manifest(stream: RecordStream) -> Manifest:
    """Return what the offered capsule needs."""
    try:
        return msgspec.convert(stream.receive_message().get("manifest"), Manifest)
    except msgspec.ValidationError as error:
        raise MigrationError(
            f"{stream.peer.name} says what it needs in words that are not known here: {error}"
        ) from None


def wait_for_handoff(stream: RecordStream) -> dict[str, Any]:
    """Say that the capsule is here, and wait until its source leaves it to the scheduler; return the move's figures."""
    stream.send_message()
    return stream.receive_message()

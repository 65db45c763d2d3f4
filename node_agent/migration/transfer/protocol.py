"""The migration protocol between two nodes. All functions block and raise `MigrationError` on failure.

::

    source                          target
    offer, manifest           ->
                              <-    nonce, or a rejection
    images, task directory    ->    (restores the process, suspended)
                              <-    acknowledgment
    handoff with statistics   ->    (reports "arrived" to the driver)
                              <-    acknowledgment

With post-copy, the handoff comes first, because the restore already needs pages::

    images, task directory    ->
    handoff with statistics   ->    (restores the process and reports "arrived")
    pages                     <->   (reports "arrived" again when all pages are loaded)

Before the handoff, the source may resume its copy at any time. After it, both nodes wait for the scheduler.

See `computemesh.node_agent.migration` for the terms *helper*, *manifest* and *post-copy*.
The *handoff* is the message with which the source gives up control of the process. `hmac` explains the *nonce*.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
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
from computemesh.utils.errors import log_and_suppress

MAX_OFFER_SIZE = 1024
"""Bytes to read from a peer before its transfer is authorized."""
DISK_MARGIN = 64 << 20
"""Bytes by which a task's files may grow between the inspection and the dump."""


@dataclass(frozen=True, slots=True)
class TransferOffer:
    """The first message of a transfer, which identifies the process."""

    cluster: str
    name: str
    transfer_id: str
    post_copy: bool = False


@contextmanager
def closing_fd(fd: int) -> Iterator[int]:
    """Close a file descriptor at the end of the block."""
    try:
        yield fd
    finally:
        os.close(fd)


# Source side


def send_offer(stream: RecordStream, offer: TransferOffer, manifest: Manifest) -> str:
    """Offer a process and return the target's nonce, or raise `TransferRejectedError`."""
    stream.send_message(
        cluster=offer.cluster, name=offer.name, transfer_id=offer.transfer_id, post_copy=offer.post_copy
    )
    stream.send_message(manifest=msgspec.to_builtins(manifest))
    return str(stream.receive_message()["nonce"])


def send_process(
    stream: RecordStream, images_fd: int, directory: Path, dump: Callable[[], object], post_copy: bool = False
) -> dict[str, object]:
    """Call `dump` while streaming its images, then send the task directory. Runs in the helper.

    Without post-copy, also wait until the target has restored the process. Return the transfer statistics.
    """
    start_time, written = time.monotonic(), threading.Event()
    errors: list[Exception] = []

    def stream_images() -> None:
        try:
            send_images(stream, images_fd, written)
        except Exception as error:  # Raised again in the calling thread.
            errors.append(error)

    sender = threading.Thread(target=stream_images, name="images", daemon=True)
    sender.start()
    try:
        dump()
    except MigrationError:
        # The disconnect makes the target discard the partial dump.
        stream.close()
        raise
    finally:
        written.set()
        sender.join()
    if errors:
        raise errors[0]
    send_directory(stream, directory)
    if not post_copy:
        stream.receive_message()
    return {"bytes": stream.bytes_sent, "downtime": time.monotonic() - start_time, "post_copy": post_copy}


def hand_off(stream: RecordStream, statistics: dict[str, object]) -> None:
    """Let the target report the arrival. Raise `MigrationError` only if the target has discarded its copy."""
    message: dict[str, object] = {}
    # After a connection error, only the scheduler knows whether the target has reported.
    with log_and_suppress(MigrationError, ValueError):
        stream.send_message(**statistics)
        message = stream.receive_unchecked()
    if message.get("error"):
        raise MigrationError(f"{stream.peer.name}: {message['error']}")


def hand_off_post_copy(stream: RecordStream, statistics: dict[str, object], pages: RecordStream) -> None:
    """Hand off and serve pages until the transfer ends. The scheduler resolves any failure."""
    with log_and_suppress(MigrationError):
        stream.send_message(**statistics)
        relay_pages(stream, pages)


# Target side


def receive_offer(stream: RecordStream) -> TransferOffer:
    """Read and validate the first message of a connection."""
    message = stream.receive_unchecked(MAX_OFFER_SIZE)
    cluster, name, transfer_id = (str(message.get(field)) for field in ("cluster", "name", "transfer_id"))
    offer = TransferOffer(cluster, name, transfer_id, message.get("post_copy") is True)
    validate_name(offer.name)
    return offer


def receive_manifest(stream: RecordStream) -> Manifest:
    """Read the requirements of the offered process."""
    try:
        return msgspec.convert(stream.receive_message().get("manifest"), Manifest)
    except msgspec.ValidationError as error:
        raise MigrationError(f"{stream.peer.name} sent an invalid manifest: {error}") from None


def wait_for_handoff(stream: RecordStream) -> dict[str, Any]:
    """Acknowledge the restore, wait for the handoff and return its statistics."""
    stream.send_message()
    return stream.receive_message()

"""Takes one image of a capsule for its agent: ``python -m computemesh.node_agent.migration.snapshots.writer``.

A program of its own, so that neither the memory that it needs for a moment nor the work stands in the way of an agent
that watches for the machine's owner; and it can be ended at once. It takes orders on stdin, a line each, and answers
each on stdout. The capsule stands still only between the first order and the second.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from contextlib import suppress
from enum import StrEnum
from math import inf
from pathlib import Path
from typing import Any, cast

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.snapshots.store import BLOCK, HASH, Record, Shelf, packed, write
from computemesh.node_agent.migration.transfer import hmac as seal
from computemesh.node_agent.migration.transfer.archive import END, MANIFEST, make_room, send_files, send_images
from computemesh.node_agent.migration.transfer.hmac import Seal
from computemesh.node_agent.migration.transfer.stream import WORD, Wire
from computemesh.node_agent.platforms.processes import step_back

SHORT = 256
"""Bytes of data that stand in the image's index."""


class Task(msgspec.Struct, frozen=True):
    """The first line."""

    image: str
    """Its name."""
    shelf: str
    """Where it is put."""
    name: str
    """The capsule's, and its folder."""
    folder: str
    images: int
    """Descriptor of the folder with what CRIU has written; of a stream, where the machine's service writes it."""
    memory: int
    """Bytes that CRIU will write there."""
    room: int
    """Bytes that it may take."""
    dedicated: bool
    manifest: str = ""
    """What the capsule needs elsewhere, where the machine's service saves it; else that lies with the images."""


class Step(StrEnum):
    """What has been done when the program answers; it waits for a line before the next."""

    READY = "ready"
    """All is known of the image before, and the capsule may be stopped."""
    FOLDER = "folder"
    """The capsule stood still and its folder is saved: it may go on."""
    MEMORY = "memory"
    """All is saved. Answer: figures."""


class Tape:
    """Takes the records of a move as a `Wire` does, and keeps them; what the newest image has already it keeps once."""

    speed = inf
    """What is kept here is not compressed for a slow way."""

    def __init__(self, shelf: Shelf, room: int, own: Seal | None = None) -> None:
        self._room, self._own = room, own
        self.records: list[Record] = []
        self._known: dict[bytes, int] = {}
        self._hash_of = shelf.hashing()
        for image in shelf.images()[:1]:
            with suppress(MigrationError):  # of one that is damaged nothing is used
                for record in shelf.records(image):
                    blocks = (block for first, count in record.runs for block in range(first, first + count))
                    hashes = (record.hashes[at : at + HASH] for at in range(0, len(record.hashes), HASH))
                    self._known.update(zip(hashes, blocks, strict=True))
        shelf.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._blocks = shelf.opened(os.O_RDWR | os.O_CREAT)
        self._next = -(-os.fstat(self._blocks).st_size // BLOCK)
        """The block that is written next."""
        self.size = self.kept = 0
        """Bytes of all records, and how many of them were new."""

    def send(self, kind: bytes, name: bytes = b"", number: int = 0, data: bytes | memoryview = b"") -> None:
        """Take one record. The last has the image's seal: as it comes, or made here.

        Raises:
            MigrationError: there is no room for it.
        """
        if self._own is not None:
            if kind == END:
                data = self._own.hash.digest()
            else:
                self._own.add(kind, name, number, data)
        size = len(data)
        if size <= SHORT:
            self.records.append(Record(kind, name, number, size, bytes(data)))
            return
        runs: list[tuple[int, int]] = []
        hashes, new = bytearray(), list[memoryview]()
        view, known, hash_of, start, after = memoryview(data), self._known, self._hash_of, self._next, -1
        for at in range(0, size, BLOCK):
            block = view[at : at + BLOCK]
            found = hash_of(block)
            hashes += found
            place = known.setdefault(found, start + len(new))
            if place == start + len(new):
                new.append(block)
            if place == after:
                runs[-1] = runs[-1][0], runs[-1][1] + 1
            else:
                runs.append((place, 1))
            after = place + 1
        self._write(b"".join(new), len(new))
        self.size += size
        self.records.append(Record(kind, name, number, size, runs=runs, hashes=bytes(hashes)))

    def _write(self, data: bytes, blocks: int) -> None:
        self.kept += len(data)
        if self.kept > self._room:
            raise MigrationError(
                "there is no room for it where images are kept (computemesh.checkpoints.snapshot-quota)"
            )
        write(self._blocks, data, self._next * BLOCK)
        self._next += blocks


def save(task: Task, tape: Tape) -> bytes:
    """Have an image saved by the agent's mover, whose files are read here; return the manifest."""
    # To the functions that send a move it is where they send it to.
    wire = cast(Wire, tape)
    make_room(task.images, task.memory)
    _say(done=Step.READY)
    _wait()
    send_files(wire, Path(task.folder))
    _waits_no_more(task)
    send_images(wire, task.images)
    tape.send(END)
    with os.fdopen(os.open(MANIFEST, os.O_RDONLY, dir_fd=task.images), "rb") as manifest:
        return manifest.read()


def take(task: Task, tape: Tape) -> bytes:
    """Take what the machine's service saves; return the manifest."""
    # With all that carries capsules; an agent that is root has no use for it here.
    from computemesh.node_agent.migration.snapshots.store import pieces_of
    from computemesh.node_agent.migration.transfer.relay import SERVICE

    service = Wire(socket.socket(fileno=task.images), SERVICE)
    service.hear()
    _say(done=Step.READY)
    _wait()
    service.say()
    for piece in pieces_of(service):
        if piece[0] == WORD:
            _waits_no_more(task)
        else:
            tape.send(*piece)
    return task.manifest.encode()


def _waits_no_more(task: Task) -> None:
    _say(done=Step.FOLDER)
    # The rest is in nobody's way.
    step_back(task.dedicated)
    _wait()


def main() -> None:
    """Do it, and say so."""
    task = msgspec.json.decode(sys.stdin.buffer.readline(), type=Task)
    try:
        shelf = Shelf(Path(task.shelf))
        tape = Tape(shelf, task.room, None if task.manifest else seal.of_image(task.image, task.name))
        manifest = (take if task.manifest else save)(task, tape)
        shelf.add(task.image, packed(tape.records), manifest)
        _say(done=Step.MEMORY, bytes=tape.size, kept=tape.kept, busy=time.process_time())
    except (MigrationError, OSError) as error:
        _say(error=str(error))


def _say(**said: Any) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(said) + b"\n")
    sys.stdout.flush()


def _wait() -> None:
    """Wait for the next order; without one the agent is gone."""
    if not sys.stdin.buffer.readline():
        sys.exit(1)


if __name__ == "__main__":
    main()

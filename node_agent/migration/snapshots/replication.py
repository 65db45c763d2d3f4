"""How images go from agent to agent: as a copy to keep, or as the move of a task that has no other source any more.

    who has it                          who keeps a copy
    offer, shelf                    →
                                    ←   which images are there already
    blocks that these lack, index   →
                                    ←   kept

To whoever makes the task anew it is a move like any other (`crossing`).
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.compatibility import Manifest
from computemesh.node_agent.migration.helper.protocol import ReplaySnapshot
from computemesh.node_agent.migration.snapshots.store import BLOCK, INDEX, Piece, Shelf, checked, without, write
from computemesh.node_agent.migration.transfer import protocol as crossing
from computemesh.node_agent.migration.transfer import relay as courier
from computemesh.node_agent.migration.transfer.archive import END, MANIFEST, PIECE
from computemesh.node_agent.migration.transfer.protocol import Offer
from computemesh.node_agent.migration.transfer.stream import Wire

BLOCKS_PIECE, FILE_OF_IMAGE = b"B", b"M"
"""Kinds of records: blocks from this place on, and a file of the image's own."""


def send_copy(wire: Wire, offered: Offer, shelf: Shelf, image: str) -> None:
    """Have another agent keep an image, too.

    Raises:
        MigrationError: it cannot, or the connection breaks; as all functions here.
    """
    wire.say(name=offered.name, transfer_id=offered.transfer_id)
    wanted = shelf.runs_of([image])
    wire.say(shelf=shelf.folder.name, size=sum(count for _, count in wanted) * BLOCK)
    there = set(wire.hear()["has"])
    common = [each for each in shelf.images() if each in there][:1]
    missing = without(wanted, shelf.runs_of(common))
    try:
        blocks = shelf.opened()
        try:
            for first, count in missing:
                for at in range(first * BLOCK, (first + count) * BLOCK, PIECE):
                    size = min(PIECE, (first + count) * BLOCK - at)
                    wire.send(BLOCKS_PIECE, number=at, data=os.pread(blocks, size, at))
        finally:
            os.close(blocks)
        for name in (MANIFEST, INDEX):
            data = (shelf.folder / image / name).read_bytes()
            for at in range(0, len(data), PIECE):
                wire.send(FILE_OF_IMAGE, name.encode(), at, data[at : at + PIECE])
    except OSError as error:
        raise MigrationError(f"its image cannot be read: {error}") from None
    wire.send(END)
    wire.hear()


def keep_copy(wire: Wire, images: Path, image: str, room: int) -> dict[str, Any]:
    """Keep an image that another agent sends, in the folder for all of its capsule; return figures.

    `room` is how many bytes its blocks may take.
    """
    said = wire.hear()
    shelf = Shelf(images / checked(str(said.get("shelf"))))
    there = shelf.images()
    if not there and int(said.get("size", 0)) > room:
        raise MigrationError(f"{room >> 20} MB are left here for images, and it needs {int(said['size']) >> 20}")
    wire.say(has=there)
    files = {MANIFEST: bytearray(), INDEX: bytearray()}
    taken = 0
    try:
        shelf.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        blocks = shelf.opened(os.O_WRONLY | os.O_CREAT)
        try:
            while (record := wire.next())[0] != END:
                kind, name, number, size = record
                taken += size
                if taken > room or size > PIECE:
                    raise MigrationError(f"{room >> 20} MB are left here for images, and it needs more")
                data = wire.read(size)
                if kind == BLOCKS_PIECE:
                    write(blocks, data, number)
                elif kind == FILE_OF_IMAGE and name.decode("ascii", "replace") in files:
                    files[name.decode("ascii")] += data
                else:
                    raise MigrationError(f"{wire.peer.name} sends what is no part of an image")
        finally:
            os.close(blocks)
        shelf.add(image, bytes(files[INDEX]), bytes(files[MANIFEST]))
    except OSError as error:
        raise MigrationError(f"it cannot be written here: {error}") from None
    return {"bytes": taken}


def revive(wire: Wire, offered: Offer, shelf: Shelf, image: str) -> None:
    """Have another agent make a task anew from its image, as though it came from here.

    The helper verifies the stored signature. When this returns its copy there stands still and waits for a worker.
    """
    manifest = msgspec.json.decode((shelf.folder / image / MANIFEST).read_bytes(), type=Manifest)
    nonce = str(crossing.offer(wire, offered, manifest)["seal"])
    courier.revive(wire, ReplaySnapshot(offered.name, image, offered.transfer_id, nonce), _pieces(shelf, image))
    wire.hear()
    crossing.let_speak(wire, {"bytes": wire.sent, "image": image})


def _pieces(shelf: Shelf, image: str) -> Iterator[Piece]:
    blocks = shelf.opened()
    try:
        for record in shelf.records(image):
            yield record.kind, record.name, record.number, shelf.data_of(blocks, record)
    finally:
        os.close(blocks)

"""Relay signed snapshots between the local migration helper and another agent, without interpreting them."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration import compatibility as preflight
from computemesh.node_agent.migration.compatibility import Manifest
from computemesh.node_agent.migration.helper.client import replay_snapshot
from computemesh.node_agent.migration.helper.protocol import ReplaySnapshot
from computemesh.node_agent.migration.snapshots.store import Piece, pieces_of
from computemesh.node_agent.migration.transfer.archive import END
from computemesh.node_agent.migration.transfer.stream import Wire
from computemesh.security.certificates import Peer, Role

SERVICE = Peer(Role.NODE, "this machine's service for moving", 0)
T = TypeVar("T")
Work = Callable[[int], T]
"""Has the service write to, or read from, a descriptor, and returns when it is done."""


def needs_in(manifest: int) -> Manifest:
    """Return what the capsule needs that the open file `manifest` describes.

    Root's own program does not know what is installed for tasks: that is added.
    """
    with open(manifest, "rb", closefd=False) as file:
        found = msgspec.json.decode(file.read(), type=Manifest)
    return replace(found, packages=preflight.packages())


def keep_manifest(manifest: int, wanted: Manifest) -> None:
    """Write down what a capsule that comes needs, if what is installed here is what it had.

    Raises:
        MigrationError: it is not.
    """
    if why := preflight.other_package(wanted.packages, preflight.packages()):
        raise MigrationError(why)
    with open(manifest, "wb", closefd=False) as file:
        file.write(msgspec.json.encode(replace(wanted, packages={})))


def send(wire: Wire, save: Work[dict[str, Any]], follows: bool) -> tuple[dict[str, Any], Wire]:
    """Have the service save a capsule, and pass on what it writes.

    Return figures of it, and the stream by which its memory `follows`, closed if it does not.
    """
    return _beside(save, lambda local: _pass_on(local, wire, wait=not follows), follows)


def take(wire: Wire, seal: str, read: Work[None], follows: bool) -> Wire:
    """Welcome a capsule, and pass on what comes of it, which must carry that `seal`; return such a stream."""
    wire.say(seal=seal, post_copy=follows)
    return _beside(read, lambda local: _pass_on(wire, local, wait=False), follows)[1]


def revive(wire: Wire, wanted: ReplaySnapshot, pieces: Iterable[Piece]) -> None:
    """Have the service make a move of an image, whose `pieces` it reads, and pass on what it writes."""

    def feed(local: Wire) -> None:
        last = b""
        try:
            for piece in pieces:
                local.send(*piece)
                last = piece[0]
            if last != END:
                local.send(END)
        except MigrationError:
            local.hang_up()

    def carry(local: Wire) -> None:
        with ThreadPoolExecutor(1) as feeder:
            feeder.submit(feed, local)
            try:
                _pass_on(local, wire, wait=False)
            finally:
                local.hang_up()

    _beside(partial(replay_snapshot, wanted), carry)


def _beside(work: Work[T], carry: Callable[[Wire], None], stays: bool = False) -> tuple[T, Wire]:
    """Have the service work at one end of a stream, and carry at the other, which `stays` open if all goes well."""
    ours, theirs = socket.socketpair()
    local = Wire(ours, SERVICE)
    with ThreadPoolExecutor(1) as service, contextlib.ExitStack() as held:
        held.callback(local.close)
        working = service.submit(done, work, theirs)
        try:
            carry(local)
        except MigrationError as error:
            local.close()
            # Where the service gave up first its reason is the better one.
            why = working.exception()
            raise (why if why is not None and SERVICE.name in str(error) else error) from None
        if not stays:
            local.close()
        figures = working.result()
        held.pop_all()
        return figures, local


def done(work: Work[T], theirs: socket.socket) -> T:
    """Have the service work at its end of a stream, close that, and return figures."""
    with theirs:
        return work(theirs.fileno())


def _pass_on(source: Wire, target: Wire, wait: bool) -> None:
    """Pass all records on, and then, if the source waits for it, the target's word that it has them."""
    for piece in pieces_of(source):
        target.send(*piece)
    if wait:
        target.hear()
        source.say()

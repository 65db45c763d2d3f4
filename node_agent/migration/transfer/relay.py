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

from computemesh.node_agent.migration import MigrationError, compatibility
from computemesh.node_agent.migration.compatibility import Manifest
from computemesh.node_agent.migration.helper.client import replay_snapshot
from computemesh.node_agent.migration.helper.protocol import ReplaySnapshot
from computemesh.node_agent.migration.snapshots.store import StreamRecord, iter_records
from computemesh.node_agent.migration.transfer.archive import END
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.security.certificates import Peer, Role

HELPER_PEER = Peer(Role.NODE, "this machine's service for moving", 0)
T = TypeVar("T")
HelperCall = Callable[[int], T]
"""Has the service write to, or read from, a descriptor, and returns when it is done."""


def read_manifest(manifest_fd: int) -> Manifest:
    """Return what the capsule needs that the open file `manifest` describes.

    Root's own program does not know what is installed for tasks: that is added.
    """
    with open(manifest_fd, "rb", closefd=False) as file:
        manifest = msgspec.json.decode(file.read(), type=Manifest)
    return replace(manifest, packages=compatibility.list_packages())


def write_manifest(manifest_fd: int, manifest: Manifest) -> None:
    """Write down what a capsule that comes needs, if what is installed here is what it had.

    Raises:
        MigrationError: it is not.
    """
    if reason := compatibility.find_package_mismatch(manifest.packages, compatibility.list_packages()):
        raise MigrationError(reason)
    with open(manifest_fd, "wb", closefd=False) as file:
        file.write(msgspec.json.encode(replace(manifest, packages={})))


def send(
    stream: RecordStream, dump: HelperCall[dict[str, Any]], post_copy: bool
) -> tuple[dict[str, Any], RecordStream]:
    """Have the service save a capsule, and pass on what it writes.

    Return figures of it, and the stream by which its memory `follows`, closed if it does not.
    """
    return _run_relay(dump, lambda local: _forward(local, stream, wait=not post_copy), post_copy)


def receive(stream: RecordStream, nonce: str, read: HelperCall[None], post_copy: bool) -> RecordStream:
    """Welcome a capsule, and pass on what comes of it, which must carry that `seal`; return such a stream."""
    stream.send_message(nonce=nonce, post_copy=post_copy)
    return _run_relay(read, lambda local: _forward(stream, local, wait=False), post_copy)[1]


def replay(stream: RecordStream, request: ReplaySnapshot, records: Iterable[StreamRecord]) -> None:
    """Have the service make a move of an image, whose `pieces` it reads, and pass on what it writes."""

    def feed(local: RecordStream) -> None:
        last = b""
        try:
            for record in records:
                local.send(*record)
                last = record[0]
            if last != END:
                local.send(END)
        except MigrationError:
            local.shutdown()

    def forward(local: RecordStream) -> None:
        with ThreadPoolExecutor(1) as feeder:
            feeder.submit(feed, local)
            try:
                _forward(local, stream, wait=False)
            finally:
                local.shutdown()

    _run_relay(partial(replay_snapshot, request), forward)


def _run_relay(
    call: HelperCall[T], forward: Callable[[RecordStream], None], keep_open: bool = False
) -> tuple[T, RecordStream]:
    """Have the service work at one end of a stream, and carry at the other, which `stays` open if all goes well."""
    agent_end, helper_end = socket.socketpair()
    local = RecordStream(agent_end, HELPER_PEER)
    with ThreadPoolExecutor(1) as executor, contextlib.ExitStack() as stack:
        stack.callback(local.close)
        future = executor.submit(call_helper, call, helper_end)
        try:
            forward(local)
        except MigrationError as error:
            local.close()
            # Where the service gave up first its reason is the better one.
            helper_error = future.exception()
            raise (helper_error if helper_error is not None and HELPER_PEER.name in str(error) else error) from None
        if not keep_open:
            local.close()
        result = future.result()
        stack.pop_all()
        return result, local


def call_helper(call: HelperCall[T], helper_end: socket.socket) -> T:
    """Have the service work at its end of a stream, close that, and return figures."""
    with helper_end:
        return call(helper_end.fileno())


def _forward(source: RecordStream, target: RecordStream, wait: bool) -> None:
    """Pass all records on, and then, if the source waits for it, the target's word that it has them."""
    for record in iter_records(source):
        target.send(*record)
    if wait:
        target.receive_message()
        source.send_message()

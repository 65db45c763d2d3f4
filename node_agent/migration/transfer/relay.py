"""Relay signed dumps between the local migration helper and another agent, without interpreting them.

See `computemesh.node_agent.migration` for the terms *helper*, *manifest* and *post-copy*.
`stream` defines *records*, `protocol` the *offer*, and `hmac` the *nonce*.
"""

from __future__ import annotations

import contextlib
import logging
import socket
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import TypeVar

import msgspec

from computemesh.node_agent.migration import MigrationError, compatibility
from computemesh.node_agent.migration.compatibility import Manifest
from computemesh.node_agent.migration.helper.client import replay_snapshot
from computemesh.node_agent.migration.helper.protocol import ReplaySnapshot
from computemesh.node_agent.migration.transfer.archive import END, StreamRecord, iter_records
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.security.certificates import Peer, Role

logger = logging.getLogger(__name__)

HELPER_PEER = Peer(Role.NODE, "the local migration helper", serial=0)  # Only the name is used, in error messages.
T = TypeVar("T")
HelperCall = Callable[[int], T]
"""A blocking helper request that reads from or writes to the given socket descriptor."""


def read_manifest(manifest_fd: int, list_packages: Callable[[], Mapping[str, str]]) -> Manifest:
    """Read a manifest from the helper and add the Python packages, which the helper cannot see."""
    with open(manifest_fd, "rb", closefd=False) as file:
        manifest = msgspec.json.decode(file.read(), type=Manifest)
    return replace(manifest, packages=dict(list_packages()))


def write_manifest(manifest_fd: int, manifest: Manifest, list_packages: Callable[[], Mapping[str, str]]) -> None:
    """Pass a manifest to the helper, or raise `MigrationError` if its Python packages do not match."""
    if reason := compatibility.find_package_mismatch(manifest.packages, list_packages()):
        raise MigrationError(reason)
    with open(manifest_fd, "wb", closefd=False) as file:
        file.write(msgspec.json.encode(replace(manifest, packages={})))


def send(stream: RecordStream, dump: HelperCall[T], post_copy: bool) -> tuple[T, RecordStream]:
    """Relay a dump to the target. Return its result and the helper's stream, which stays open only for post-copy."""
    return _run_relay(dump, lambda local: _forward(local, stream, wait=not post_copy), post_copy)


def receive(stream: RecordStream, nonce: str, read: HelperCall[None], post_copy: bool) -> RecordStream:
    """Accept an offer and relay the dump. Return the helper's stream, which stays open only for post-copy."""
    stream.send_message(nonce=nonce)
    return _run_relay(read, lambda local: _forward(stream, local, wait=False), post_copy)[1]


def replay(stream: RecordStream, request: ReplaySnapshot, records: Iterable[StreamRecord]) -> None:
    """Pass stored `records` through the helper, which verifies and signs them, and on to the target."""

    def feed(local: RecordStream) -> None:
        last = b""
        try:
            for record in records:
                local.send(*record)
                last = record[0]
            if last != END:  # Make the helper reject a truncated snapshot instead of waiting for more.
                local.send(END)
        except MigrationError:
            logger.debug("Cannot pass snapshot %s to the helper", request.snapshot_id, exc_info=True)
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
    """Run `call` and `forward` concurrently at the two ends of a socket pair."""
    agent_end, helper_end = socket.socketpair()
    local = RecordStream(agent_end, HELPER_PEER)
    with ThreadPoolExecutor(1) as executor, contextlib.ExitStack() as stack:
        stack.callback(local.close)
        future = executor.submit(call_helper, call, helper_end)
        try:
            forward(local)
        except MigrationError as error:
            local.close()
            # If the helper failed first, its error explains the closed stream.
            helper_error = future.exception()
            raise (helper_error if helper_error is not None and HELPER_PEER.name in str(error) else error) from None
        if not keep_open:
            local.close()
        result = future.result()
        stack.pop_all()
        return result, local


def call_helper(call: HelperCall[T], helper_end: socket.socket) -> T:
    """Run a helper request on a socket, then close the socket."""
    with helper_end:
        return call(helper_end.fileno())


def _forward(source: RecordStream, target: RecordStream, wait: bool) -> None:
    """Forward all records. With `wait`, also pass the target's acknowledgment back."""
    for record in iter_records(source):
        target.send(*record)
    if wait:
        target.receive_message()
        source.send_message()

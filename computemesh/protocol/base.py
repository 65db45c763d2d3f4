"""Protocol version, message base class and messages used on several connections."""

from __future__ import annotations

from typing import Any

import msgspec

PROTOCOL_VERSION = 4
"""Agents and drivers refuse a peer with a different version.

Increment it when an older peer could misinterpret a message. A new field with a default or a new agent-driver message
type needs no increment, because older peers ignore both (see `computemesh.protocol.codec.decode_known`).
"""


class Message(msgspec.Struct, frozen=True, tag_field="op", kw_only=True):
    """Base class of all messages. The ``op`` field of the JSON object identifies the subclass."""


class NodeEvent(Message, frozen=True, kw_only=True, tag="node-event"):
    """An event for the driver's journal (its event log), sent by an agent or by a worker through its agent."""

    kind: str  # Such as ``worker-died``.
    text: str  # A description for people.
    data: dict[str, Any] = {}  # Details, which depend on `kind`.

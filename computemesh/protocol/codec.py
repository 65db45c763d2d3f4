"""JSON encoding and validated decoding of messages. Pickle is never used, so decoding cannot run code."""

from __future__ import annotations

import contextlib
from typing import Any, TypeVar, get_args

import msgspec

from computemesh.exceptions import DriverError

T = TypeVar("T")

_decoders: dict[object, msgspec.json.Decoder[Any]] = {}


class _MessageHeader(msgspec.Struct):
    op: str


def encode(message: msgspec.Struct) -> bytes:
    """Encode a message as one line of JSON, without a trailing newline."""
    return msgspec.json.encode(message)


def decode(data: bytes | str, message_types: Any) -> Any:
    """Decode a message of one of `message_types`, a union such as `AgentToDriver`.

    Raises
    ------
    DriverError
        If the message is malformed or has another type.
    """
    if message_types not in _decoders:
        _decoders[message_types] = msgspec.json.Decoder(message_types)
    try:
        return _decoders[message_types].decode(data)
    except msgspec.DecodeError as error:
        raise DriverError(f"Cannot decode message: {error}") from None


def decode_known(data: bytes | str, message_types: Any) -> Any:
    """Like `decode`, but return None for an unknown message type, which a newer peer may send."""
    try:
        return decode(data, message_types)
    except DriverError:
        with contextlib.suppress(msgspec.DecodeError):
            known = {cls.__struct_config__.tag for cls in get_args(message_types)}
            if msgspec.json.decode(data, type=_MessageHeader).op not in known:
                return None
        raise


def estimate_values(data: bytes) -> int:
    """Return an upper bound for the number of nested values in JSON, without parsing it.

    Parsing millions of small values takes seconds, and fifty times as much memory as the text.
    """
    return sum(map(data.count, b",[{"))


def to_builtins(value: object) -> Any:
    """Convert a model to JSON-compatible built-in types."""
    return msgspec.to_builtins(value)


def from_builtins(data: object, cls: type[T]) -> T:
    """Convert built-in types to an instance of `cls`.

    Raises
    ------
    DriverError
        If `data` does not match the fields of `cls`.
    """
    try:
        return msgspec.convert(data, cls)
    except msgspec.ValidationError as error:
        raise DriverError(f"Invalid {cls.__name__} data: {error}") from None

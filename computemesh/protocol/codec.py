"""How the messages of `protocol` are written and read: as JSON, never pickle."""

from __future__ import annotations

import contextlib
from typing import Any, TypeVar, get_args

import msgspec

from computemesh.exceptions import DriverError

T = TypeVar("T")


_decoders: dict[Any, msgspec.json.Decoder[Any]] = {}


def encode(message: msgspec.Struct) -> bytes:
    """Return `message` as one line of JSON without the line's end."""
    return msgspec.json.encode(message)


def decode(data: bytes | str, message_types: Any) -> Any:
    """Read one message that must be of `kinds`, such as `AgentMessage`.

    Raises:
        DriverError: it is not, with the place that is wrong.
    """
    decoder = _decoders.get(message_types)
    if decoder is None:
        decoder = _decoders[message_types] = msgspec.json.Decoder(message_types)
    try:
        return decoder.decode(data)
    except msgspec.DecodeError as error:
        raise DriverError(f"A message on the wire could not be read: {error}") from None


def decode_known(data: bytes | str, message_types: Any) -> Any:
    """Read one message of a partner that may be newer; None for a kind that only the newer one knows.

    Raises:
        DriverError: it is none, with the place that is wrong.
    """
    try:
        return decode(data, message_types)
    except DriverError:
        with contextlib.suppress(msgspec.DecodeError):
            known = {cls.__struct_config__.tag for cls in get_args(message_types)}
            if msgspec.json.decode(data, type=_Envelope).op not in known:
                return None
        raise


class _Envelope(msgspec.Struct):
    op: str


def to_builtins(value: Any) -> Any:
    """Return frozen data as plain dicts, lists and numbers, for answers and ``--json``."""
    return msgspec.to_builtins(value)


def from_builtins(data: Any, cls: type[T]) -> T:
    """Return plain data as the frozen type `kind`.

    Raises:
        DriverError: it does not fit, with the place that is wrong.
    """
    try:
        return msgspec.convert(data, cls)
    except msgspec.ValidationError as error:
        raise DriverError(f"An answer could not be read as {cls.__name__}: {error}") from None

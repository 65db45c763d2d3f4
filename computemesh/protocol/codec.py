"""How the messages of `protocol` are written and read: as JSON, never pickle."""

from __future__ import annotations

import contextlib
from typing import Any, TypeVar, get_args

import msgspec

from computemesh.exceptions import DriverError

Kind = TypeVar("Kind")


class Message(msgspec.Struct, frozen=True, tag_field="op", kw_only=True):
    """Anything on one of the wires."""


_decoders: dict[Any, msgspec.json.Decoder[Any]] = {}


def encode(message: msgspec.Struct) -> bytes:
    """Return `message` as one line of JSON without the line's end."""
    return msgspec.json.encode(message)


def decode(data: bytes | str, kinds: Any) -> Any:
    """Read one message that must be of `kinds`, such as `AgentMessage`.

    Raises:
        DriverError: it is not, with the place that is wrong.
    """
    decoder = _decoders.get(kinds)
    if decoder is None:
        decoder = _decoders[kinds] = msgspec.json.Decoder(kinds)
    try:
        return decoder.decode(data)
    except msgspec.DecodeError as error:
        raise DriverError(f"A message on the wire could not be read: {error}") from None


def heard(data: bytes | str, kinds: Any) -> Any:
    """Read one message of a partner that may be newer; None for a kind that only the newer one knows.

    Raises:
        DriverError: it is none, with the place that is wrong.
    """
    try:
        return decode(data, kinds)
    except DriverError:
        with contextlib.suppress(msgspec.DecodeError):
            known = {kind.__struct_config__.tag for kind in get_args(kinds)}
            if msgspec.json.decode(data, type=_Kind).op not in known:
                return None
        raise


class _Kind(msgspec.Struct):
    op: str


def plain(value: Any) -> Any:
    """Return frozen data as plain dicts, lists and numbers, for answers and ``--json``."""
    return msgspec.to_builtins(value)


def typed(data: Any, kind: type[Kind]) -> Kind:
    """Return plain data as the frozen type `kind`.

    Raises:
        DriverError: it does not fit, with the place that is wrong.
    """
    try:
        return msgspec.convert(data, kind)
    except msgspec.ValidationError as error:
        raise DriverError(f"An answer could not be read as {kind.__name__}: {error}") from None

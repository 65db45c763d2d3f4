"""Converts the parts of a request to typed values. Invalid input raises `RequestRejectedError`."""

from __future__ import annotations

import json
import math
import re
from typing import Annotated, Any

import msgspec
from msgspec import inspect as types

from computemesh.exceptions import RequestRejectedError
from computemesh.protocol.codec import estimate_values

MAX_JSON_VALUES = 200_000
MAX_JSON_DEPTH = 32
MAX_INTEGER = 2**63 - 1

NonEmpty = Annotated[str, msgspec.Meta(min_length=1)]
NonNegative = Annotated[int, msgspec.Meta(ge=0)]

_INVALID_CHARACTER = re.compile("[\0\ud800-\udfff]")
_BOUNDS = {"gt": "greater than", "ge": "at least", "lt": "less than", "le": "at most"}


def decode_body(data: bytes, model: Any) -> Any:
    """Return a JSON object as an instance of `model`. An empty body is an empty object."""
    if estimate_values(data) > MAX_JSON_VALUES:
        raise RequestRejectedError(f"The request body has more than {MAX_JSON_VALUES:,} values. Send fewer.", 413)
    try:
        body = json.loads(data or b"{}")
    except (ValueError, RecursionError) as error:
        raise RequestRejectedError(f"The request body is not JSON ({error}).") from None
    if not isinstance(body, dict):
        raise RequestRejectedError("The request body must be a JSON object.")
    check_value(body)
    try:
        return msgspec.convert(body, model)
    except msgspec.ValidationError as error:
        raise RequestRejectedError(_explain_body_error(body, model, error)) from None


def parse_argument(name: str, values: list[str], model: Any) -> Any:
    """Return a path or query argument as an instance of `model`. Only a list or tuple can have several values."""
    info = types.type_info(model)
    if len(values) > 1 and not isinstance(info, types.CollectionType):
        raise RequestRejectedError(f"The argument {name} occurs {len(values)} times. Pass it once.")
    value = values if isinstance(info, types.CollectionType) else values[0]
    try:
        result = msgspec.convert(value, model, strict=False)
    except msgspec.ValidationError as error:
        raise RequestRejectedError(_format_error(name, value, _describe(info), str(error))) from None
    check_value(result, (name,))
    return result


def check_value(value: object, path: tuple[str | int, ...] = ()) -> None:
    """Reject JSON data that the journal, the file system or another JSON parser could not handle."""
    if isinstance(value, dict | list | tuple):
        if len(path) >= MAX_JSON_DEPTH:
            raise RequestRejectedError(f"The request body has more than {MAX_JSON_DEPTH} levels of nesting. Use fewer.")
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            check_value(key, path)
            check_value(item, (*path, key))
        return
    if isinstance(value, str) and _INVALID_CHARACTER.search(value):
        expected = "Unicode text without NUL characters and lone surrogates"
    elif isinstance(value, float) and not math.isfinite(value):
        expected = "a finite number"
    elif isinstance(value, int) and abs(value) > MAX_INTEGER:
        expected = "an integer that fits in 64 bits"
    else:
        return
    name = "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in path).removeprefix(".")
    raise RequestRejectedError(_format_error(name or "field", value, expected))


def _explain_body_error(body: dict[str, Any], model: Any, error: msgspec.ValidationError) -> str:
    reason, _, location = str(error).partition(" - at `$.")
    fields = {field.encode_name: field.type for field in getattr(types.type_info(model), "fields", ())}
    name = location.removesuffix("`").partition("[...]")[0]  # msgspec does not name the keys of a dictionary.
    value: Any = body
    try:
        for key, index in re.findall(r"(\w+)|\[(\d+)\]", name):
            value = value[key or int(index)]
    except (LookupError, TypeError):  # The location was part of an unknown field's name.
        name = ""
    if not name:
        return f"Invalid request body. {reason:.200}. The fields are {', '.join(fields)}."
    return _format_error(name, value, _describe(fields.get(name)), reason)


def _format_error(name: str, value: object, expected: str, reason: str = "") -> str:
    return f"Invalid {name:.100}={value!r:.100}. " + (f"Use {expected}." if expected else f"{reason:.200}.")


def _describe(info: types.Type | None) -> str:
    """Return a description of a type's values, or an empty string if msgspec's own message is more precise."""
    match info:
        case types.Metadata():
            return _describe(info.type)
        case types.BoolType():
            return "true or false"
        case types.StrType(min_length=None | 1, max_length=None, pattern=None):
            return "a non-empty string" if info.min_length else "a string"
        case types.IntType() | types.FloatType():
            noun = "an integer" if isinstance(info, types.IntType) else "a number"
            bounds = [f"{text} {bound}" for key, text in _BOUNDS.items() if (bound := getattr(info, key)) is not None]
            return f"{noun} that is {' and '.join(bounds)}" if bounds else noun
        case types.LiteralType():
            return f"one of {', '.join(map(str, info.values))}"
        case types.EnumType():
            return f"one of {', '.join(str(member.value) for member in info.cls)}"
    return ""

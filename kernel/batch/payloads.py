"""Parses the payloads of a job from a JSON array or from JSON Lines."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Sequence
from typing import NoReturn

import msgspec

from computemesh.exceptions import InvalidJobError
from computemesh.models.batch import get_cost

_SPACE = re.compile(r"[ \t\r\n]*")


def parse_payloads(data: bytes, source: str, string_field: str = "") -> list[bytes]:
    """Return each payload as one line of JSON. Numbers and strings keep their exact text.

    With `string_field`, a JSON string stands for an object that has it as this field.

    Raises
    ------
    InvalidJobError
        If there is no payload, or one is invalid. The message names `source`, the line and the payload's index.

    Examples
    --------
    >>> parse_payloads(b'[{"x": 1.10}, {}]', "payloads.json")
    [b'{"x": 1.10}', b'{}']
    """
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeError as error:
        raise InvalidJobError(f"Cannot decode {source}: {error}. Save it as UTF-8.") from None
    decoder = json.JSONDecoder(object_pairs_hook=_check_keys, parse_constant=_refuse_constant, parse_int=str)
    payloads: list[bytes] = []

    def skip(position: int) -> int:
        return match.end() if (match := _SPACE.match(text, position)) else position

    def fail(position: int, message: str) -> NoReturn:
        line = text.count("\n", 0, position) + 1
        raise InvalidJobError(f"{source}, line {line}: {message}") from None

    def read(start: int) -> int:
        index = len(payloads)
        try:
            end = decoder.raw_decode(text, start)[1]
            payload = msgspec.json.format(text[start:end].encode(), indent=0)
            if string_field and payload.startswith(b'"'):
                payload = msgspec.json.encode({string_field: msgspec.Raw(payload)})
            get_cost(index, payload)
        except InvalidJobError as error:
            fail(start, str(error))
        except json.JSONDecodeError as error:
            fail(start, f"Payload {index} is not valid JSON ({error.msg}). Correct it.")
        except (ValueError, msgspec.DecodeError, RecursionError) as error:
            fail(start, f"Payload {index} is not valid JSON ({error}). Correct it.")
        payloads.append(payload)
        return skip(end)

    position = skip(0)
    if text.startswith("[", position):
        position = skip(position + 1)
        if not text.startswith("]", position):
            while text.startswith(",", position := read(position)):
                position = skip(position + 1)
        if not text.startswith("]", position):
            fail(position, f"Payload {len(payloads) - 1} is followed by neither ',' nor ']'. Correct the array.")
        if (position := skip(position + 1)) < len(text):
            fail(position, "Text follows the array of payloads. Use one JSON array, or one JSON object per line.")
    while position < len(text):
        position = read(position)
    if not payloads:
        raise InvalidJobError(f"{source} has no payloads. Use a JSON array of objects, or one JSON object per line.")
    return payloads


def _check_keys(pairs: Sequence[tuple[str, object]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise ValueError(f"the key {Counter(key for key, _ in pairs).most_common(1)[0][0]!r:.100} is repeated")


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"JSON has no {name}; use a string or null")

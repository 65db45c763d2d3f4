"""API keys, which give access to the OpenAI-compatible API without a client certificate."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import msgspec
from msgspec import Meta

KEY_PREFIX = "mesh-"
MAX_LIFETIME = 100 * 365 * 86400  # Keeps expiry dates within the range of datetime.


class ApiKeyRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/api-keys``. `lifetime` is in seconds. `pool` restricts the nodes that get the requests."""

    name: Annotated[str, Meta(max_length=64)] = ""
    lifetime: Annotated[float, Meta(gt=0, le=MAX_LIFETIME)] | None = None
    pool: Annotated[str, Meta(max_length=200)] = ""


@dataclass(frozen=True, slots=True)
class ApiKeyInfo:
    """A key without its secret. Times are in seconds since the epoch."""

    id: str
    user: str
    name: str
    pool: str
    created_at: float
    expires_at: float | None
    last_used_at: float | None = None


@dataclass(frozen=True, slots=True)
class NewApiKey:
    """The response to ``POST /v1/api-keys``, which has the only copy of the secret."""

    key: ApiKeyInfo
    secret: str
    base_url: str
    uses_mesh_ca: bool
    """Whether the server at `base_url` has a certificate from the mesh's CA."""


def parse_identifier(key: str) -> str:
    """Return the ID in a key of the form ``mesh-ID-SECRET``. An ID is returned unchanged.

    Examples
    --------
    >>> parse_identifier("mesh-5be2c1a09f37-0a1b2c"), parse_identifier("5be2c1a09f37")
    ('5be2c1a09f37', '5be2c1a09f37')
    """
    return key.removeprefix(KEY_PREFIX).partition("-")[0]

"""References to container images, and the patterns with which an owner allows them.

A pattern is a reference, a repository (any tag or digest), ``PREFIX/*`` (any repository below it) or ``*``.
"""

from __future__ import annotations

import re
from collections.abc import Collection

MAX_REFERENCE_LENGTH = 400
_LABEL = r"[a-z0-9]+(?:-+[a-z0-9]+)*"
# The dot excludes short names, which each node could resolve differently, and Podman's transports, such as "dir:".
_REGISTRY = rf"(?:localhost|{_LABEL}(?:\.{_LABEL})+)(?::[0-9]{{1,5}})?"
_COMPONENT = r"/[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*"
_VERSION = r":[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}|@sha256:[0-9a-f]{64}"
_REFERENCE = re.compile(rf"(?P<repository>{_REGISTRY}(?:{_COMPONENT})+)(?P<version>{_VERSION})?")
_WILDCARD = re.compile(rf"(?:{_REGISTRY}(?:{_COMPONENT})*/)?\*")


def is_reference(text: str) -> bool:
    """Return whether `text` names an image with its registry, and with at most one of a tag and a digest."""
    return len(text) <= MAX_REFERENCE_LENGTH and bool(_REFERENCE.fullmatch(text))


def is_pattern(text: str) -> bool:
    """Return whether `text` is a valid pattern."""
    return is_reference(text) or bool(_WILDCARD.fullmatch(text))


def is_image_allowed(image: str, patterns: Collection[str]) -> bool:
    """Return whether `image` is a valid reference that matches one of `patterns`.

    Examples
    --------
    >>> is_image_allowed("docker.io/library/python:3.12", ["docker.io/library/*"])
    True
    """
    if (match := _REFERENCE.fullmatch(image)) is None:
        return False
    return any(_includes(pattern, image if match["version"] else f"{image}:latest") for pattern in patterns)


def intersect_patterns(left: Collection[str], right: Collection[str]) -> frozenset[str]:
    """Return the patterns of the images that both lists allow."""
    # Two patterns are either disjoint, or one includes the other.
    pairs = [pair for one in left for other in right for pair in ((one, other), (other, one))]
    return frozenset(narrow for wide, narrow in pairs if _includes(wide, narrow))


def _includes(pattern: str, other: str) -> bool:
    if pattern.endswith("*"):
        return other.startswith(pattern[:-1])
    match = _REFERENCE.fullmatch(other)
    return match is not None and pattern in (other, match["repository"])

"""The description of a Python environment: a Python version and pinned packages."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

import msgspec


@dataclass(frozen=True, slots=True)
class Package:
    """A pinned distribution."""

    name: str
    """Normalized as in PEP 503."""
    version: str
    wheel: str = ""
    """File name of a wheel that the client uploads. Empty if nodes download the package from their index."""
    sha256: str = ""
    """Hexadecimal digest of `wheel`."""
    fingerprint: str = ""
    """Identifies an uploaded package. For an editable project, it stays the same when Python files are edited."""
    checksum: str = ""
    """Distinguishes a package from another one with the same name and version on a node's index."""
    optional: bool = False
    """Whether a node skips the package if its index has no usable distribution of it."""


@dataclass(frozen=True, slots=True)
class EnvironmentSpec:
    """Everything that a node needs to reproduce an environment."""

    python: str
    """Major and minor version, such as ``3.12``."""
    packages: tuple[Package, ...] = ()
    """Sorted by name."""
    platform: str = ""
    """The platform on which `packages` includes all dependencies, such as ``linux-x86_64``. Empty if unknown."""
    excluded: tuple[str, ...] = ()
    """Names that a node must not install when it adds the dependencies of its own platform."""

    @property
    def digest(self) -> str:
        """A hash that identifies the environment."""
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()[:16]

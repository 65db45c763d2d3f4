"""Creates the API client for CLI commands."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from computemesh.security.credentials import find_identity

if TYPE_CHECKING:
    from computemesh.net.api_client import DriverClient


def connect(home: Path | None) -> DriverClient:
    """Return a client that uses any credentials in `home`, or by default those of the environment."""
    from computemesh.net.api_client import DriverClient

    return DriverClient(find_identity(home))


def connect_as_admin(home: Path | None) -> DriverClient:
    """Return a client that prefers the administrator's credentials in `home`."""
    from computemesh.net.api_client import DriverClient

    return DriverClient(find_identity(home, prefer_admin=True))

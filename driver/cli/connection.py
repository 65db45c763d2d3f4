"""Who speaks with the driver for its commands."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from computemesh.net.api_client import DriverClient


def ask(home: Path | None) -> DriverClient:
    """Return a connection with whatever certificate this machine has."""
    from computemesh.net.api_client import DriverClient
    from computemesh.security.credentials import find_identity, home_directory

    return DriverClient(find_identity(home_directory(home)))


def administer(home: Path | None) -> DriverClient:
    """Return a connection with the administrator's certificate, where this machine has one."""
    from computemesh.net.api_client import DriverClient
    from computemesh.security.credentials import find_identity, home_directory, load_identity

    folder = home_directory(home)
    admin = folder / "admin"
    return DriverClient(load_identity(admin) if (admin / "identity.json").exists() else find_identity(folder))

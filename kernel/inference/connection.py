"""Connects the model commands to the driver."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from computemesh.kernel.batch.cli import REQUEST_TIMEOUT

if TYPE_CHECKING:
    from computemesh.net.model_client import ModelClient


def connect(home: Path | None, prefer_admin: bool = False) -> ModelClient:
    """Return a client with the credentials in `home`, or by default with those of the environment."""
    from computemesh.net.api_client import DriverClient
    from computemesh.net.model_client import ModelClient
    from computemesh.security.credentials import find_identity

    return ModelClient(DriverClient(find_identity(home, prefer_admin=prefer_admin), REQUEST_TIMEOUT))

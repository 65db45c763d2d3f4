"""The files in a driver's directory that backups and bundles contain."""

from __future__ import annotations

import re
from pathlib import Path

from computemesh.driver.auth.secret import SECRET_FILE

KEY_NAME = re.compile(rf"authority[\w.-]{{0,50}}|{re.escape(SECRET_FILE)}", re.ASCII)


def read_keys(directory: Path) -> dict[str, bytes]:
    """Return the key files in a driver's directory, by name."""
    return {path.name: path.read_bytes() for path in sorted(directory.glob("*")) if KEY_NAME.fullmatch(path.name)}

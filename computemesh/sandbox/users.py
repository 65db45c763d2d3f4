"""Separate user IDs for the sandboxes of mesh users, where the driver or the agent runs as root."""

from __future__ import annotations

import json
import logging
import os
from pathlib import Path

from computemesh.sandbox.layers import select_free_uid
from computemesh.security.credentials import write_private
from computemesh.utils.directories import walk

logger = logging.getLogger(__name__)


class SandboxUsers:
    """Assigns each mesh user an ID that no account has, and stores it in `file`."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._uids: dict[str, int] = {}
        try:
            self._uids = {user: int(uid) for user, uid in json.loads(file.read_bytes()).items()}
        except FileNotFoundError:
            pass
        except (OSError, ValueError, TypeError, AttributeError) as error:
            logger.warning("Ignoring the invalid file %s: %s", file, error)

    def get_uid(self, user: str, reserved: int = 0) -> int:
        """Return the ID of `user`. A new ID differs from `reserved`. Raise `OSError` if it cannot be saved."""
        if user not in self._uids:
            uid = select_free_uid(f"{self._file}:{user}", {*self._uids.values(), reserved})
            write_private(self._file, json.dumps({**self._uids, user: uid}).encode())
            self._uids[user] = uid
        return self._uids[user]


def change_owner(directory: Path, uid: int) -> None:
    """Give `directory` and its contents to `uid`, unless that user already owns the directory."""
    if directory.lstat().st_uid == uid:
        return
    # `directory` comes last, so an interrupted call is repeated.
    for parent, name, _ in walk(directory):
        os.chown(name, uid, uid, dir_fd=parent, follow_symlinks=False)

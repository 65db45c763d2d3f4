"""Rotating log files of the agent and its worker."""

from __future__ import annotations

import contextlib
import logging
import logging.handlers
import sys
from pathlib import Path

from computemesh import config
from computemesh.utils.formatting import escape_control_characters

MAX_BYTES = 5_000_000
BACKUP_COUNT = 3
_FORMAT = "%(asctime)s %(levelname)s %(message)s"


class _EscapingFormatter(logging.Formatter):
    """Messages quote workers and builds, which must neither forge lines nor control the owner's terminal."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        return escape_control_characters(super().formatMessage(record))


def configure_agent_logging(directory: Path, on_stderr: bool) -> None:
    """Log to ``agent.log`` in `directory`, and optionally to stderr."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    handlers: list[logging.Handler] = [
        logging.handlers.RotatingFileHandler(
            directory / "agent.log", maxBytes=MAX_BYTES, backupCount=BACKUP_COUNT, encoding="utf-8"
        )
    ]
    if on_stderr:
        handlers.append(logging.StreamHandler(sys.stderr))
    for handler in handlers:
        handler.setFormatter(_EscapingFormatter(_FORMAT))
    logging.basicConfig(level=logging.INFO, handlers=handlers, force=True)
    config.apply_log_level()


class OutputLog:
    """A rotating file for the raw output of a child process."""

    def __init__(self, file: Path, max_bytes: int = MAX_BYTES, backup_count: int = BACKUP_COUNT) -> None:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._file = file
        self._max_bytes = max_bytes
        self._backup_count = backup_count
        self._stream = file.open("ab", buffering=0)

    def write(self, data: bytes) -> None:
        """Append `data`. It is dropped if the disk is full."""
        # The caller must keep draining the child's pipe, or the child blocks. Logging would need the same disk.
        with contextlib.suppress(OSError):
            if self._stream.closed or (self._stream.tell() > 0 and self._stream.tell() + len(data) > self._max_bytes):
                self._rotate()
            self._stream.write(data)

    def _rotate(self) -> None:
        self._stream.close()
        for index in range(self._backup_count, 0, -1):
            older = self._backup_path(index - 1)
            if older.exists():
                older.replace(self._backup_path(index))
        self._stream = self._file.open("ab", buffering=0)

    def _backup_path(self, index: int) -> Path:
        return self._file if index == 0 else self._file.with_name(f"{self._file.name}.{index}")

    def close(self) -> None:
        """Close the file."""
        self._stream.close()

"""Errors of the state store. This module does not import SQLAlchemy."""

from __future__ import annotations

from pathlib import Path

from computemesh.exceptions import ConfigurationError, RequestRejectedError


class IncompatibleSchemaError(ConfigurationError):
    """Stored data was written by an incompatible version of ComputeMesh."""


class UnusableJournalError(ConfigurationError):
    """The journal is missing, damaged or outdated."""


class StoreUnavailableError(RequestRejectedError):
    """The database or the file store is unreachable or has no free space. The API responds with status 503."""

    def __init__(self, message: str) -> None:
        super().__init__(message, 503)


class DamagedFileError(RequestRejectedError):
    """A stored file is missing or has a wrong digest. The API responds with status 410."""

    def __init__(self, message: str) -> None:
        super().__init__(message, 410)


class UnknownOutcomeError(StoreUnavailableError):
    """The database failed during a commit, so the transaction may have been stored."""


class NotLeaderError(StoreUnavailableError):
    """A write was refused, because the writer does not hold the current term."""


def unusable_journal_error(path: Path | str, reason: object) -> UnusableJournalError:
    """Return the error for a journal that the driver must not start with."""
    return UnusableJournalError(
        f"The journal {path} cannot be used ({reason}). Starting with it could undo revocations. "
        "Run `mesh restore` with your newest backup if you have one, or else `mesh recover`."
    )


def incompatible_journal_error(path: Path | str, reason: object) -> IncompatibleSchemaError:
    """Return the error for an intact journal that this version cannot read."""
    if isinstance(path, str):
        return IncompatibleSchemaError(
            f"The database {path} was written by a newer version of ComputeMesh ({reason}). Upgrade this driver."
        )
    return IncompatibleSchemaError(
        f"The journal {path} was written by another version of ComputeMesh ({reason}). Run that version, or move "
        f"{path}* to another directory and run `mesh recover`. All nodes and users then need a new token."
    )

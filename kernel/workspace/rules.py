"""Decides which files of a workspace nodes may read and change."""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path

from pathspec import GitIgnoreSpec

IGNORE_FILE = ".meshignore"
HIDDEN_PATTERNS = (
    # Credentials
    ".ssh", ".gnupg", ".aws", ".azure", ".kube", ".docker", ".netrc", ".pgpass", ".pypirc", ".npmrc",
    ".git-credentials", ".env", ".env.*",
    # Code and settings that programs on the client load by themselves
    ".git", ".hg", ".svn", ".envrc", ".vscode", ".idea", ".jupyter", ".ipython", ".ipynb_checkpoints", ".tox", ".pixi",
    "__pycache__", "node_modules", IGNORE_FILE,
)  # fmt: skip
"""A negated pattern such as ``!.env`` overrides one of these."""
HOME_PATTERN = "/.*"
"""Hidden in a home directory, where dotfiles hold credentials and startup scripts."""
MARKER_FILES = ("pyvenv.cfg", "conda-meta", "driver/clusters")
"""A directory with one of these entries is a Python environment, or holds a mesh's state."""
IDENTITY_FILES = ("identity.json", "own.key")
"""A directory with all of these entries holds the key of a user or a node."""
SOURCE_SUFFIXES = (
    ".py", ".pyi", ".pyx", ".pyc", ".pth", ".ipynb", ".so", ".dylib", ".sh", ".r", ".jl", ".c", ".cpp", ".h", ".rs",
    "makefile", "pyproject.toml", "setup.cfg", "requirements.txt",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class ExportRules:
    """The settings of one shared directory."""

    path: str
    writable: bool
    patterns: tuple[str, ...]
    """The hidden paths, in the syntax of ``.gitignore``."""
    protect_sources: bool = True
    configured: tuple[str, ...] = ()
    """The last of `patterns`, which come from the settings."""
    inherited: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """The parent directories that have an `IGNORE_FILE`, and its patterns."""

    def is_excluded(self, path: str, is_directory: bool) -> bool:
        """Return whether a pattern hides `path`, which lies below this directory. Parents are not considered."""
        suffix = "/" if is_directory else ""
        rules = ((self.path, self.patterns), *self.inherited)
        return any(
            _compile(patterns).match_file(_fold(path[len(base) :].lstrip("/")) + suffix) for base, patterns in rules
        )

    def reload(self) -> ExportRules:
        """Return the rules with the current contents of `IGNORE_FILE`. Raise `OSError` or `ValueError` if it is bad."""
        return replace(self, patterns=read_patterns(Path(self.path), self.configured))

    def is_protected(self, path: str) -> bool:
        """Return whether `path` must not be changed if it exists."""
        return self.protect_sources and _fold(path).endswith(SOURCE_SUFFIXES)


def has_marker(directory: str) -> bool:
    """Return whether a directory contains one of `MARKER_FILES`, or `IDENTITY_FILES`."""
    return any(os.path.lexists(f"{directory}/{name}") for name in MARKER_FILES) or all(
        os.path.lexists(f"{directory}/{name}") for name in IDENTITY_FILES
    )


def read_patterns(directory: Path, configured: Iterable[str]) -> tuple[str, ...]:
    """Return the built-in patterns, then those of the directory's `IGNORE_FILE`, and then the configured ones."""
    home = [HOME_PATTERN] if directory == Path.home().resolve() else []
    patterns = (*HIDDEN_PATTERNS, *home, *_read_ignore_file(directory), *configured)
    _compile(patterns)  # Raises ValueError for an invalid pattern.
    return patterns


def read_inherited_patterns(directory: Path) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """Return `ExportRules.inherited`. Without these, a task could reveal hidden files by creating a nested project.

    Raise `ValueError` if they hide `directory` itself.
    """
    inherited = tuple(
        (str(parent), patterns) for parent in directory.parents if (patterns := _read_ignore_file(parent))
    )
    for parent, patterns in inherited:
        if _compile(patterns).match_file(_fold(f"{directory.relative_to(parent)}/")):
            raise ValueError(f"{Path(parent, IGNORE_FILE)} hides the whole directory")
    return inherited


def _read_ignore_file(directory: Path) -> tuple[str, ...]:
    file = directory / IGNORE_FILE
    patterns = tuple(file.read_text("utf-8").splitlines()) if file.is_file() else ()
    _compile(patterns)
    return patterns


def _fold(text: str) -> str:
    """Ignore the differences that some file systems ignore, so that ``.ENV`` does not bypass a rule."""
    return unicodedata.normalize("NFC", text).casefold()


@lru_cache(maxsize=64)
def _compile(patterns: tuple[str, ...]) -> GitIgnoreSpec:
    return GitIgnoreSpec.from_lines(map(_fold, patterns))

"""Removes the mesh's keys and state from the paths that a sandbox exposes.

A *mesh home* is the ``--home`` directory, which holds credentials (see `computemesh.security.credentials`).
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from pathlib import Path

_IDENTITIES = ("admin", "user", "node", "scheduler")
_PRIVATE = (*_IDENTITIES, "driver", "logs", "work", "environments", "images", "policy.toml")


def private_paths(home: Path) -> list[Path]:
    """Return the resolved paths in the mesh home `home` that sandboxed code must not read."""
    return [(home / name).resolve() for name in _PRIVATE]


def contains_user_home(path: Path) -> bool:
    """Return whether `path` is this account's home directory or one of its parents."""
    home = Path("/", os.path.expanduser("~"))  # noqa: PTH111 - Path.home raises for an unknown user
    return home.resolve().is_relative_to(path.resolve())


def exclude(paths: Iterable[str | Path], private: Sequence[Path]) -> tuple[list[Path], list[Path]]:
    """Remove `private` from `paths`.

    Landlock has no deny rules, so a directory that contains a private path is replaced by its entries. Hidden entries,
    links that leave the directory and the private paths of other mesh homes among the entries are dropped.

    Parameters
    ----------
    paths
        Absolute paths to expose.
    private
        Resolved paths to hide.

    Returns
    -------
    exposed : list of Path
        Paths that can be exposed with all their contents.
    split : list of Path
        Directories that were replaced by their entries.

    Examples
    --------
    >>> exclude(["/opt"], [Path("/opt/mesh")])  # doctest: +SKIP
    ([PosixPath('/opt/conda')], [PosixPath('/opt')])
    """
    exposed, split, pending = [], [], list(dict.fromkeys(map(Path, paths)))
    while pending:
        path = pending.pop(0)
        real = Path(os.path.realpath(path))
        if any(os.access(real / name / "identity.json", os.F_OK) for name in _IDENTITIES):
            private = [*private, *private_paths(real)]  # This directory is another mesh home.
        prefix = os.path.join(real, "")  # noqa: PTH118 - adds a separator, except to the root
        if any(prefix.startswith(f"{secret}/") for secret in private):
            continue
        if not any(str(secret).startswith(prefix) for secret in private):
            exposed.append(path)
        elif path.is_dir() and os.access(path, os.R_OK):
            split.append(path)
            entries = [entry for entry in sorted(path.iterdir()) if not entry.name.startswith(".")]
            pending += [entry for entry in entries if real in Path(os.path.realpath(entry)).parents]
    return exposed, split

"""Finds the files that hold the driver's credentials for shared services, so that sandboxes can hide them."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import unquote

_VARIABLES = (
    "PGPASSFILE",
    "PGSERVICEFILE",
    "PGSSLKEY",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_CONFIG_FILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "FSSPEC_CONFIG_DIR",
)
_DEFAULTS = (".pgpass", ".pg_service.conf", ".postgresql", ".aws", ".config/fsspec", ".config/gcloud", ".ssh")
"""Paths in the account's home directory. Sandboxes can read that directory if it is below ``/opt``, for example."""
_OPTIONS = ("passfile", "sslkey", "password-file", "key")


def list_secret_files(environment: Mapping[str, str], *urls: str) -> list[Path]:
    """Return the password and key files that `environment` or the options of `urls` name, and the default ones.

    Examples
    --------
    >>> [path.name for path in list_secret_files({"PGPASSFILE": "/etc/a"}, "etcd://u@h/p?cacert=/ca&key=/etc/b")]
    ['a', 'b']
    """
    options = (option.partition("=") for url in urls for option in url.partition("?")[2].split("&"))
    names = [environment.get(name) for name in _VARIABLES]
    names += [unquote(value) for key, _, value in options if key in _OPTIONS]
    if home := environment.get("HOME"):
        names += [f"{home}/{name}" for name in _DEFAULTS if os.path.lexists(Path(home, name))]
    return [Path(name) for name in names if name]


def has_password(text: str) -> bool:
    """Return whether `text` contains a URL with a password.

    Examples
    --------
    >>> has_password("--state=postgresql://mesh:secret@db/mesh"), has_password("postgresql://mesh@db:5432/mesh")
    (True, False)
    """
    return re.search(r"://([^/@]*:.*@|.*[?&](ssl)?password=)", text) is not None

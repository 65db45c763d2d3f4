"""Finds the files that hold the driver's credentials for PostgreSQL and etcd, so that sandboxes can hide them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from urllib.parse import unquote

_VARIABLES = ("PGPASSFILE", "PGSERVICEFILE", "PGSSLKEY")
_OPTIONS = ("passfile", "sslkey", "password-file", "key")


def list_secret_files(environment: Mapping[str, str], *urls: str) -> list[Path]:
    """Return the password and key files that libpq's variables or the options of `urls` name.

    libpq's default files are in the user's home directory, which no sandbox can read.

    Examples
    --------
    >>> [path.name for path in list_secret_files({"PGPASSFILE": "/etc/a"}, "etcd://u@h/p?cacert=/ca&key=/etc/b")]
    ['a', 'b']
    """
    options = (option.partition("=") for url in urls for option in url.partition("?")[2].split("&"))
    names = [environment.get(name) for name in _VARIABLES]
    names += [unquote(value) for key, _, value in options if key in _OPTIONS]
    return [Path(name) for name in names if name]

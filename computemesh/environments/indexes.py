"""Read this machine's package index settings, and find the packages that came from a private index."""

from __future__ import annotations

import base64
import configparser
import contextlib
import http.client
import netrc
import os
import re
import ssl
import sys
import tomllib
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

PUBLIC_HOSTS = frozenset({"pypi.org", "pypi.python.org", "download.pytorch.org"})
MIRRORED_PROJECT = "dask"
"""A public project that every client has installed. An index that lists it is taken for a mirror."""
QUERY_TIMEOUT = 5.0


@dataclass(frozen=True, slots=True)
class IndexSettings:
    """The sources of packages. URLs can contain credentials."""

    default: str = ""
    """The index that replaces PyPI."""
    extra: tuple[str, ...] = ()
    find_links: tuple[str, ...] = ()
    """Directories or pages that list files."""
    no_index: bool = False
    """Whether only `find_links` is used."""
    certificate: str = ""
    """Path of a CA bundle."""

    @property
    def indexes(self) -> tuple[str, ...]:
        """All configured indexes."""
        return () if self.no_index else tuple(filter(None, (self.default, *self.extra)))


def read_index_settings(environ: Mapping[str, str]) -> IndexSettings:
    """Combine the variables and the user and system configuration files of uv and pip. uv takes precedence."""
    pip, uv = _read_pip_options(environ), _read_uv_options(environ)
    entries = uv.get("index", [])
    defaults = [
        environ.get("UV_DEFAULT_INDEX"),
        environ.get("UV_INDEX_URL"),
        *(entry.get("url") for entry in entries if entry.get("default")),
        uv.get("index-url"),
        pip.get("index-url"),
    ]
    extra = [
        *f"{environ.get('UV_INDEX', '')} {environ.get('UV_EXTRA_INDEX_URL', '')}".split(),
        *(entry.get("url") for entry in entries if not entry.get("default") and not entry.get("explicit")),
        *uv.get("extra-index-url", ()),
        *pip.get("extra-index-url", "").split(),
    ]
    links = [
        *environ.get("UV_FIND_LINKS", "").split(","),
        *uv.get("find-links", ()),
        *pip.get("find-links", "").split(),
    ]
    return IndexSettings(
        default=_strip_name(next(filter(None, defaults), "")),
        extra=tuple(dict.fromkeys(map(_strip_name, filter(None, extra)))),
        find_links=tuple(dict.fromkeys(filter(None, links))),
        no_index=uv.get("no-index") is True or pip.get("no-index", "").lower() in {"1", "true", "yes", "on"},
        certificate=environ.get("SSL_CERT_FILE") or pip.get("cert") or environ.get("REQUESTS_CA_BUNDLE", ""),
    )


def _strip_name(index: str) -> str:
    return re.sub(r"^[\w.-]+=", "", index)  # uv accepts NAME=URL.


def _list_configuration_directories(environ: Mapping[str, str]) -> list[Path]:
    """Return the system and user configuration directories, in ascending precedence."""
    if sys.platform == "win32":
        return [Path(environ[name]) for name in ("PROGRAMDATA", "APPDATA") if name in environ]
    home = Path(environ.get("HOME", "/"))
    user = Path(environ.get("XDG_CONFIG_HOME") or home / ".config")
    return [Path("/etc/xdg"), Path("/etc"), home / "Library" / "Application Support", user]


def _read_pip_options(environ: Mapping[str, str]) -> dict[str, str]:
    name = "pip.ini" if sys.platform == "win32" else "pip.conf"
    files = [Path("/etc", name), Path(environ.get("HOME", "/"), ".pip", name)]
    files += [directory / "pip" / name for directory in _list_configuration_directories(environ)]
    files += [Path(sys.prefix, name), Path(environ.get("PIP_CONFIG_FILE", os.devnull))]
    parser = configparser.ConfigParser(interpolation=None, strict=False)
    if environ.get("PIP_CONFIG_FILE") != os.devnull:  # pip's way to disable all files.
        with contextlib.suppress(configparser.Error, UnicodeError):
            parser.read(files, "utf-8")
    options = [item for section in ("global", "install") if section in parser for item in parser[section].items()]
    options += [(name[4:].lower(), value) for name, value in environ.items() if name.startswith("PIP_")]
    return {name.replace("_", "-"): value for name, value in options}


def _read_uv_options(environ: Mapping[str, str]) -> dict[str, Any]:
    files = [directory / "uv" / "uv.toml" for directory in _list_configuration_directories(environ)]
    if "UV_CONFIG_FILE" in environ:
        files = [Path(environ["UV_CONFIG_FILE"])]
    options: dict[str, Any] = {}
    for file in () if environ.get("UV_NO_CONFIG", "").lower() in {"1", "true"} else files:
        with contextlib.suppress(OSError, ValueError):
            table = tomllib.loads(file.read_text("utf-8"))
            options |= table | table.get("pip", {})
    return options


def get_local_path(location: str) -> Path | None:
    """Return the path of a source on this machine, or None for a remote one."""
    if location.startswith("file:"):
        return Path(urllib.request.url2pathname(urlsplit(location).path))
    return None if "://" in location else Path(location).expanduser().absolute()


def is_available(location: str) -> bool:
    """Return False for a local source that does not exist. pip ignores such a source, but uv fails."""
    return (path := get_local_path(location)) is None or path.exists()


def redact_credentials(text: str) -> str:
    """Remove user names and passwords from the URLs in `text`."""
    return re.sub(r"(?<=://)[^/\s]*@", "", text)


def find_private_packages(settings: IndexSettings, versions: Mapping[str, str]) -> tuple[set[str], list[str]]:
    """Find the releases that a private source lists. A source is private unless it lists `MIRRORED_PROJECT`.

    Parameters
    ----------
    settings : IndexSettings
        The sources to ask. Public indexes are not asked.
    versions : mapping
        The version of each package name.

    Returns
    -------
    private : set of str
        Package names.
    failures : list of str
        The sources that could not be read, with the reason and without credentials.
    """
    private: set[str] = set()
    failures = []
    for source in (*settings.indexes, *settings.find_links) if versions else ():
        if urlsplit(source).hostname not in PUBLIC_HOSTS:
            try:
                private.update(_query(source, source in settings.find_links, versions, settings.certificate))
            except (OSError, ValueError, http.client.HTTPException) as error:
                failures.append(redact_credentials(f"{source} ({error})"))
    return private, failures


def _query(source: str, flat: bool, versions: Mapping[str, str], certificate: str) -> Iterator[str]:
    remote = get_local_path(source) is None
    context = ssl.create_default_context(cafile=certificate or None) if remote else None
    listing = _read_listing(source, context) if flat else ""

    def lists(name: str, version: str | None) -> bool:
        page = listing if flat else _read_listing(f"{source.rstrip('/')}/{name}/", context)
        release = rf"{re.escape(version)}(-|\.tar\.|\.zip)" if version else r"\d"
        return re.search(rf"(?<![\w.-]){name.replace('-', '[-_.]+')}-{release}", page, re.IGNORECASE) is not None

    if not lists(MIRRORED_PROJECT, None):
        with ThreadPoolExecutor(8) as pool:
            results = list(pool.map(lists, versions.keys(), versions.values()))
        yield from (name for name, listed in zip(versions, results, strict=True) if listed)


def _read_listing(location: str, context: ssl.SSLContext | None) -> str:
    """Return text that contains the file names at `location`. It is empty if the location does not exist."""
    if (path := get_local_path(location)) is not None:
        names = [entry.name for entry in path.iterdir()] if path.is_dir() else []
        page = path / "index.html" if path.is_dir() else path
        return "\n".join([*names, page.read_text("utf-8", "replace") if page.is_file() else ""])
    url = urlsplit(location)
    request = urllib.request.Request(redact_credentials(location), headers={"Accept": "text/html"})  # noqa: S310
    credentials = f"{unquote(url.username)}:{unquote(url.password or '')}" if url.username else ""
    with contextlib.suppress(OSError, netrc.NetrcParseError):
        if not credentials and (entry := netrc.netrc().authenticators(url.hostname or "")):
            credentials = f"{entry[0]}:{entry[2]}"
    if credentials:
        request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(credentials.encode()).decode()}")
    try:
        with urllib.request.urlopen(request, timeout=QUERY_TIMEOUT, context=context) as response:  # noqa: S310
            return str(response.read().decode("utf-8", "replace"))
    except urllib.error.HTTPError as error:
        error.close()
        if error.code == 404:
            return ""
        raise

"""Read the metadata of installed distributions.

Clients scan their environment before every cell, so the scan only lists directories, and metadata is read on demand.
"""

from __future__ import annotations

import csv
import hashlib
import json
import os
import platform
import re
import socket
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from email.message import Message
from email.parser import HeaderParser
from functools import cached_property
from pathlib import Path
from urllib.parse import urlparse
from urllib.request import url2pathname

from packaging.version import InvalidVersion, Version

from computemesh.environments.compatibility import normalize_name

FINGERPRINT_FILE = "computemesh_fingerprint"
"""A metadata file that preserves the fingerprint of an editable project in its wheel."""
SYSTEM_INSTALLERS = frozenset({"conda", "debian", "deb", "dpkg", "rpm", "brew"})
SEED_PACKAGES = frozenset({"pip", "setuptools", "wheel"})
"""Debian, Fedora and others put patched builds of these into each new virtual environment."""
_PYTHON_RECORD = re.compile(r"^(?!\.\./)([^,\n]+\.py),(sha256=[\w-]+)", re.MULTILINE)


def hash_values(*values: object) -> str:
    """Return a short hash of values whose `repr` is stable."""
    return hashlib.sha256(repr(values).encode()).hexdigest()[:24]


def get_python_version() -> str:
    """Return the major and minor version of this interpreter."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"


def get_platform() -> str:
    """Return the operating system and architecture, such as ``linux-x86_64``."""
    return f"{sys.platform}-{platform.machine().lower()}"


def compute_checksum(read: Callable[[str], str]) -> str:
    """Return the checksum of a distribution, given a function that reads its metadata files by name.

    See `computemesh.environments.compatibility.checksums_match` for the format.
    """
    metadata = read("METADATA") or read("PKG-INFO")
    if _find_field(metadata, "Name").lower() in SEED_PACKAGES:
        return ""
    summary = _find_field(metadata, "Summary")
    parts = [hash_values("" if summary == "UNKNOWN" else summary)]
    tags = _parse_tags(read("WHEEL"))
    # Distributors patch the code, and a local build (a plain "linux" tag) can generate it.
    if tags and read("INSTALLER").strip() not in SYSTEM_INSTALLERS and not any("-linux_" in tag for tag in tags):
        parts += [hash_values(tags)[:8], hash_values(sorted(_PYTHON_RECORD.findall(read("RECORD"))))]
    return ".".join(parts)


def _find_field(metadata: str, name: str) -> str:
    """Return the first line of a field. The email parser would take most of the time of a cluster's first check."""
    match = re.search(rf"^{name}:(.*)", metadata.partition("\n\n")[0], re.MULTILINE)
    return match[1].strip() if match else ""


def _parse_tags(wheel: str) -> list[str]:
    return sorted(re.findall(r"^Tag: *(\S+)", wheel, re.MULTILINE))


@dataclass(frozen=True)
class Distribution:
    """An installed distribution. Two instances are equal if it was not reinstalled in between."""

    name: str
    path: Path
    """The ``.dist-info`` directory, or the ``.egg-info`` directory or file."""
    modified: int
    """Modification time of `path` in nanoseconds."""

    def read(self, name: str) -> str:
        """Return the text of a metadata file, or an empty string if it does not exist."""
        file = self.path if name == "PKG-INFO" and self.path.is_file() else self.path / name
        try:
            return file.read_text("utf-8", "replace")
        except OSError:
            return ""

    @cached_property
    def headers(self) -> Message:
        """The core metadata."""
        return HeaderParser().parsestr((self.read("METADATA") or self.read("PKG-INFO")).partition("\n\n")[0])

    @cached_property
    def version(self) -> str:
        """The normalized version, or an empty string if it is invalid."""
        try:
            version = Version(_find_field(self.read("METADATA") or self.read("PKG-INFO"), "Version"))
        except InvalidVersion:
            return ""
        # No index has a distributor's local version, such as 1.0+ubuntu1.
        return version.public if self.is_system else str(version)

    @cached_property
    def is_system(self) -> bool:
        """Whether conda or the operating system installed it, so that it may be on no Python package index."""
        return self.read("INSTALLER").strip() in SYSTEM_INSTALLERS or not (self.path / "RECORD").exists()

    @cached_property
    def is_direct(self) -> bool:
        """Whether it was installed from a path or URL (PEP 610). Conda records its own build directory there."""
        return not self.is_system and (self.path / "direct_url.json").exists()

    @cached_property
    def source(self) -> Path | None:
        """The project directory of an editable installation."""
        try:
            origin = json.loads(self.read("direct_url.json")) if self.is_direct else {}
        except ValueError:
            return None
        editable = origin.get("dir_info", {}).get("editable")
        return Path(url2pathname(urlparse(origin["url"]).path)) if editable else None

    @cached_property
    def tags(self) -> list[str]:
        """The compatibility tags of its wheel."""
        return _parse_tags(self.read("WHEEL")) or ["py3-none-any"]

    @cached_property
    def checksum(self) -> str:
        """See `compute_checksum`."""
        return compute_checksum(self.read)

    def read_record(self) -> list[tuple[str, str]]:
        """Return the path and hash of each installed file, except bytecode. Paths are relative to `path.parent`."""
        rows = csv.reader(self.read("RECORD").splitlines())
        return [(row[0], row[1]) for row in rows if len(row) > 1 and "__pycache__/" not in row[0]]

    def compute_fingerprint(self, project_files: Iterable[Path] = ()) -> str:
        """Identify the distribution, for `Package.fingerprint`.

        An editable project is identified by its directory and by the extension modules among `project_files`. Its
        Python modules do not count, so that an edit does not separate a running kernel from its cluster.
        """
        if self.source is not None:
            extensions = [(file.name, file.stat().st_mtime_ns) for file in project_files if _is_extension(file)]
            return hash_values(socket.gethostname(), str(self.source), self.source.stat().st_ino, extensions)
        rows = [row for row in self.read_record() if not row[0].startswith(("../", f"{self.path.name}/"))]
        return self.read(FINGERPRINT_FILE) or hash_values(sorted(rows))


def _is_extension(file: Path) -> bool:
    return file.suffix in {".so", ".pyd", ".dylib", ".dll"}


def find_distributions(path: Sequence[str]) -> dict[str, Distribution]:
    """Return the distributions on a module search path by name. The first of each name wins, as for imports."""
    found: dict[str, Distribution] = {}
    for location in path:
        directory = Path(location).absolute()
        if directory.name == "_vendor":  # Importing setuptools adds its private copies to the path.
            continue
        # Elsewhere, an egg-info directory is a by-product of building the project in that directory.
        is_site = directory.name in {"site-packages", "dist-packages"}
        suffixes = (".dist-info", ".egg-info") if is_site else (".dist-info",)
        try:
            entries = [entry for entry in os.scandir(directory) if entry.name.endswith(suffixes)]
            entries.sort(key=lambda entry: (entry.name.endswith(".egg-info"), -entry.stat().st_mtime_ns))
        except OSError:
            continue
        for entry in entries:
            name = normalize_name(entry.name.rpartition(".")[0].partition("-")[0])
            # pip renames a directory to "~ame" while it removes it.
            if name[:1].isalnum() and name not in found:
                found[name] = Distribution(name, directory / entry.name, entry.stat().st_mtime_ns)
    return found

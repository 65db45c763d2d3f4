"""The files of a node's library, which holds the packages that administrators install for all users.

Each build creates a new *set*, a directory that never changes afterward. A running worker therefore never imports a
mixture of two versions of a package.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from email.parser import HeaderParser
from pathlib import Path

import msgspec
from packaging.requirements import InvalidRequirement, Requirement
from packaging.version import Version

from computemesh.environments import files
from computemesh.environments.cache import CacheDirectory
from computemesh.environments.compatibility import normalize_name
from computemesh.environments.distributions import get_python_version, hash_values
from computemesh.exceptions import ConfigurationError
from computemesh.models.libraries import InstalledPackage
from computemesh.utils.directories import HAS_DESCRIPTORS, walk

LIBRARY_USER = "@libraries"
"""The owner of the sandbox in which the library is built. No user can have this name."""
MAX_REQUIREMENT_LENGTH = 300


def parse_library_requirement(text: str) -> Requirement:
    """Parse a PEP 508 requirement that an administrator wants to install.

    Raises
    ------
    ConfigurationError
        If `text` is invalid, has a URL, or names ComputeMesh.

    Examples
    --------
    >>> str(parse_library_requirement("scipy >= 1.14"))
    'scipy>=1.14'
    """
    requirement = None
    if len(text) <= MAX_REQUIREMENT_LENGTH and text.isascii() and text.isprintable():
        with contextlib.suppress(InvalidRequirement):
            requirement = Requirement(text)
    if requirement is None:
        raise ConfigurationError(
            f"Invalid requirement {text[:80]!r}. Use a name with an optional version, such as 'scipy>=1.14'."
        )
    # All users can read the requirements, and a URL can contain credentials. uv reads some names as file paths.
    if requirement.url or requirement.name.lower().endswith((".whl", ".zip", ".gz", ".tar", ".tgz", ".bz2", ".xz")):
        raise ConfigurationError(f"Cannot install {requirement.name} from a URL or file. Publish it on an index.")
    if normalize_name(requirement.name) == "computemesh":
        raise ConfigurationError("ComputeMesh cannot be installed as a library. Run `mesh upgrade` instead.")
    return requirement


@dataclass(frozen=True, slots=True)
class LibrarySet:
    """The result of installing `requirements`."""

    requirements: tuple[str, ...] = ()
    packages: tuple[InstalledPackage, ...] = ()
    python: str = ""

    @property
    def versions(self) -> dict[str, str]:
        """The version of each package."""
        return {package.name: package.version for package in self.packages}

    @property
    def name(self) -> str:
        """The name of the directory. It is the same on all nodes with these versions, so that tasks can migrate."""
        return hash_values(self.python, self.versions)


class LibraryStore:
    """Keeps the sets in the cache of environments. Methods raise `OSError` if the cache is unusable."""

    def __init__(self, cache: CacheDirectory) -> None:
        self._cache = cache

    @property
    def directory(self) -> Path:
        """The parent of all sets. Every worker's sandbox can read it."""
        return files.create_directory(self._cache.root / files.LIBRARY_DIRECTORY)

    def load(self) -> LibrarySet:
        """Return the current set, or an empty one if it is missing or was built for another Python version."""
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            library = msgspec.json.decode((self._cache.root / "library.json").read_bytes(), type=LibrarySet)
            if library.python == get_python_version() and (self.directory / library.name).is_dir():
                return library
        return LibrarySet()

    def publish(self, library: LibrarySet, site: Path) -> LibrarySet:
        """Make the directory `site`, which no build can write any longer, the current set."""
        if not (destination := self.directory / library.name).exists():
            site.rename(destination)
        files.write_file(self._cache.root / "library.json", msgspec.json.encode(library), 0o600)
        return library

    def clear(self) -> LibrarySet:
        """Make the empty set the current one. This works on a full disk."""
        (self._cache.root / "library.json").unlink(missing_ok=True)
        return LibrarySet()

    def prune(self, keep: Collection[LibrarySet]) -> bool:
        """Move the other sets to the cache's trash, and return whether there were any."""
        names = {library.name for library in keep}
        unused = [entry for entry in self.directory.iterdir() if entry.name not in names]
        for entry in unused:
            self._cache.discard(entry)
        return bool(unused)


def make_readable(site: Path) -> None:
    """Let the user IDs of all sandboxes read the files, and none of them write."""
    owner = site.lstat().st_uid
    for parent, name, status in walk(site) if HAS_DESCRIPTORS else ():
        if not stat.S_ISLNK(status.st_mode) and status.st_uid == owner:
            executable = stat.S_ISDIR(status.st_mode) or status.st_mode & stat.S_IXUSR
            os.chmod(name, 0o755 if executable else 0o644, dir_fd=parent)


def read_library(requirements: tuple[str, ...], site: Path) -> LibrarySet:
    """Describe the directory `site`, into which `requirements` were installed. This can take seconds."""
    return LibrarySet(requirements, tuple(_read_packages(site)), get_python_version())


def _read_packages(site: Path) -> Iterator[InstalledPackage]:
    for entry in sorted(filter(files.is_directory, site.glob("*.dist-info"))):
        headers = HeaderParser().parsestr(files.read_text(entry / "METADATA"))
        sizes = (row.rpartition(",")[2] for row in files.read_text(entry / "RECORD").splitlines())
        requires = []
        for text in headers.get_all("Requires-Dist", ()):
            with contextlib.suppress(ValueError):
                requirement = Requirement(str(text))
                if requirement.marker is None or requirement.marker.evaluate():
                    requires.append(f"{normalize_name(requirement.name)}{requirement.specifier}")
        with contextlib.suppress(ValueError):
            yield InstalledPackage(
                normalize_name(entry.name.partition("-")[0]),
                str(Version(str(headers["Version"]))),
                sum(int(size) for size in sizes if size.isdecimal()),
                tuple(requires),
            )

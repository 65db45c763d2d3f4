"""Capture the environment of the running interpreter, and upload the packages that nodes cannot download."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from computemesh import config
from computemesh._version import __version__
from computemesh.environments import repack
from computemesh.environments.compatibility import normalize_name
from computemesh.environments.distributions import (
    Distribution,
    find_distributions,
    get_platform,
    get_python_version,
    hash_values,
)
from computemesh.environments.indexes import IndexSettings, find_private_packages, read_index_settings
from computemesh.environments.pytorch import is_pytorch
from computemesh.environments.transfer import upload_wheel
from computemesh.exceptions import ConfigurationError
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.utils.formatting import format_count, format_names, format_size

if TYPE_CHECKING:
    from computemesh.net.api_client import DriverClient

CACHE_LIFETIME = 7 * 86400
"""Seconds after which an unused entry of the client's cache is removed."""
CACHED_WHEELS = 5
"""Number of wheels that the client keeps of each package."""
INDEX_RETRY_DELAY = 60.0
"""Seconds until an index that did not answer is asked again. A query can delay a cell by several seconds."""
_PLATFORMS = (
    {"sys_platform": "linux", "platform_system": "Linux", "os_name": "posix"},
    {"sys_platform": "darwin", "platform_system": "Darwin", "os_name": "posix"},
    {"sys_platform": "win32", "platform_system": "Windows", "os_name": "nt"},
)

_lock = threading.Lock()


@dataclass(frozen=True, slots=True)
class CapturedEnvironment:
    """An environment, with the files that the client must provide for it."""

    spec: EnvironmentSpec
    wheels: dict[str, Path]
    """The file of each uploaded package, by SHA-256 digest."""
    warnings: tuple[str, ...] = ()
    """Messages for the user about packages that are not reproduced exactly."""


@dataclass(frozen=True, slots=True)
class _Inventory:
    """The part of an environment that changes only when packages are installed or removed."""

    packages: tuple[Package, ...]
    uploads: tuple[str, ...]
    excluded: tuple[str, ...]
    warnings: tuple[str, ...]
    queried: dict[str, bool]
    """Whether a private index lists each ``name==version``. A release is missing if an index did not answer."""
    expires_at: float | None
    """The Unix time at which to ask the indexes again, if one did not answer."""


def capture_environment(path: Sequence[str] | None = None, cache: Path | None = None) -> CapturedEnvironment:
    """Describe the installed packages, and pack those that nodes cannot download into wheels.

    Results are cached on disk. If nothing has changed, a call only lists directories.

    Parameters
    ----------
    path : sequence of str, optional
        The module search path. The default is `sys.path`.
    cache : Path, optional
        The directory for wheels and results. The default is in the user's cache directory.

    Raises
    ------
    ConfigurationError
        If a package cannot be read, or a wheel cannot be written.

    Examples
    --------
    >>> capture_environment().spec.python  # doctest: +SKIP
    '3.12'
    """
    distributions = find_distributions(sys.path if path is None else path)
    try:
        with _lock:
            cache = cache or _get_cache_directory()
            inventory = _load_inventory(distributions, cache)
            packages = {package.name: package for package in inventory.packages}
            wheels, warnings, excluded = {}, list(inventory.warnings), list(inventory.excluded)
            for name in inventory.uploads:
                if packed := _pack(distributions[name], cache, warnings):
                    packages[name], wheels[packed[0].sha256] = packed
                else:
                    excluded.append(name)
    except OSError as error:
        raise ConfigurationError(
            f"Cannot capture this environment: {error}. Check the free disk space, and reinstall the package or list "
            "it in computemesh.environments.exclude."
        ) from error
    ordered = tuple(packages[name] for name in sorted(packages))
    spec = EnvironmentSpec(get_python_version(), ordered, get_platform(), tuple(sorted(excluded)))
    return CapturedEnvironment(spec, wheels, tuple(warnings))


def upload_wheels(driver: DriverClient, captured: CapturedEnvironment, progress: Callable[[str], None]) -> None:
    """Upload the wheels that the driver lacks. `progress` receives a message before each upload.

    Raises
    ------
    DriverError
        If the driver is unreachable, or the wheels exceed the user's limit.
    """
    sizes = {sha256: file.stat().st_size for sha256, file in captured.wheels.items()}
    for sha256 in driver.post("/v1/wheels", {"sizes": sizes}, idempotent=True)["missing"] if sizes else ():
        file = captured.wheels[sha256]
        progress(f"Uploading {file.name.partition('-')[0]} ({format_size(sizes[sha256])})")
        upload_wheel(driver.identity, sha256, file)


def _get_cache_directory() -> Path:
    import platformdirs

    directory = platformdirs.user_cache_path("computemesh", appauthor=False) / "capture"
    with contextlib.suppress(OSError):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if os.access(directory, os.W_OK):
        return directory
    raise ConfigurationError(f"Cannot write to {directory}. Set XDG_CACHE_HOME to a writable directory.")


def _load_inventory(distributions: Mapping[str, Distribution], cache: Path) -> _Inventory:
    settings = read_index_settings(os.environ)
    upload, exclude = config.get_list("environments.upload"), config.get_list("environments.exclude")
    conda = Path(sys.prefix, "conda-meta")
    # One file per interpreter, so that the answers of private indexes survive an installation.
    file = cache / f"{hash_values(__version__, sys.executable, settings)}.json"
    installed = [(str(item.path), item.modified) for item in distributions.values()]
    key = hash_values(installed, upload, exclude, conda.exists() and conda.stat().st_mtime_ns)
    queried: dict[str, bool] = {}
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        previous, inventory = msgspec.json.decode(file.read_bytes(), type=tuple[str, _Inventory])
        if previous == key and (inventory.expires_at is None or time.time() < inventory.expires_at):
            return inventory
        queried = inventory.queried
    inventory = _take_inventory(distributions, settings, upload, exclude, queried)
    inventory = replace(inventory, warnings=(*inventory.warnings, *_describe_conda_packages(conda)))
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as staging:
        Path(staging, file.name).write_bytes(msgspec.json.encode((key, inventory)))
        Path(staging, file.name).replace(file)
    return inventory


def _take_inventory(
    distributions: Mapping[str, Distribution],
    settings: IndexSettings,
    upload: Sequence[str],
    exclude: Sequence[str],
    queried: Mapping[str, bool],
) -> _Inventory:
    warnings, included = [], {}
    for name, item in distributions.items():
        if not item.version:
            warnings.append(f"{name} has no valid version, so it is not installed on the mesh. Reinstall it.")
        elif name == "computemesh" or not _matches(name, exclude):
            included[name] = item
    uploads = {name for name, item in included.items() if _matches(name, upload) or _is_unpublished(item)}
    releases = {
        name: f"{name}=={item.version}"
        for name, item in included.items()
        if name not in uploads and not item.is_system and not is_pytorch(name, item.version)
    }
    unknown = {name: included[name].version for name, release in releases.items() if release not in queried}
    private, failures = find_private_packages(settings, unknown)
    answers = {release: queried.get(release, name in private) for name, release in releases.items()}
    uploads.update(name for name, release in releases.items() if answers[release])
    warnings += [
        f"Cannot read the package index {failure}. List its private packages in computemesh.environments.upload."
        for failure in failures
    ]
    specific = find_platform_specific(included)
    packages = tuple(
        Package(name, item.version, checksum=item.checksum, optional=item.is_system or name in specific)
        for name, item in included.items()
        if name not in uploads
    )
    if system := sorted(name for name, item in included.items() if item.is_system and name not in uploads):
        warnings.append(
            f"Conda or the operating system installed {format_count(len(system), 'package')} ({format_names(system)}). "
            "Nodes install the same versions from their package index, and skip those that it lacks."
        )
    excluded = tuple(name for name in distributions if name not in included and name.replace("-", "").isalnum())
    certain = {release: listed for release, listed in answers.items() if listed or release in queried or not failures}
    expires_at = time.time() + INDEX_RETRY_DELAY if failures else None
    return _Inventory(packages, tuple(sorted(uploads)), excluded, tuple(warnings), certain, expires_at)


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, normalize_name(pattern)) for pattern in patterns)


def _is_unpublished(item: Distribution) -> bool:
    """Return whether the metadata shows that a distribution did not come from a public index."""
    return (
        item.name == "computemesh"
        or item.is_direct
        or ("+" in item.version and not is_pytorch(item.name, item.version))  # PyPI rejects local versions.
        or any(str(value).startswith("Private ::") for value in item.headers.get_all("Classifier", ()))
    )


def find_platform_specific(distributions: Mapping[str, Distribution]) -> set[str]:
    """Return the dependencies that are required only on some operating systems, and their own dependencies."""
    from packaging.requirements import InvalidRequirement, Requirement

    always: dict[str, set[str]] = {name: set() for name in distributions}
    here: dict[str, set[str]] = {name: set() for name in distributions}
    for name, item in distributions.items():
        for text in map(str, item.headers.get_all("Requires-Dist", ())):
            with contextlib.suppress(InvalidRequirement):
                requirement = None if "extra" in text.partition(";")[2] else Requirement(text)
                if requirement and (requirement.marker is None or requirement.marker.evaluate()):
                    here[name].add(normalize_name(requirement.name))
                    if requirement.marker is None or all(map(requirement.marker.evaluate, _PLATFORMS)):
                        always[name].add(normalize_name(requirement.name))
    conditional = _follow({target for name in here for target in here[name] - always[name]}, here)
    return (conditional - _follow(distributions.keys() - conditional, always)) & distributions.keys()


def _follow(names: set[str], dependencies: Mapping[str, set[str]]) -> set[str]:
    """Return `names` with their transitive dependencies."""
    reached, pending = set(names), list(names)
    while pending:
        new = dependencies.get(pending.pop(), set()) - reached
        reached |= new
        pending += new
    return reached


def _describe_conda_packages(metadata: Path) -> list[str]:
    """Warn about the conda packages that provide no Python distribution."""
    names = [
        file.name.rsplit("-", 2)[0]
        for file in sorted(metadata.glob("*.json"))
        if not any(marker in file.read_bytes() for marker in (b".dist-info", b".egg-info"))
    ]
    if programs := [name for name in names if not name.startswith(("_", "lib", "python"))]:
        warning = f"Conda packages without Python metadata ({format_names(programs)}) are not installed on the mesh."
        return [f"{warning} If tasks need them, ask an administrator to install them on the nodes."]
    return []


def _pack(item: Distribution, cache: Path, warnings: list[str]) -> tuple[Package, Path] | None:
    """Return a distribution as a wheel, which is reused until a file changes. None if it has no files to pack."""
    project = repack.list_project_files(item)
    if not (project if item.source else (item.path / "RECORD").exists()):
        warnings.append(f"The files of {item.name} were not found, so it is not installed on the mesh. Reinstall it.")
        return None
    states = [(name, (status := file.stat()).st_mtime_ns, status.st_size) for name, file in project.items()]
    large = [name for name, _, size in states if size > repack.MAX_DATA_FILE_SIZE and repack.is_data(name)]
    if large:
        limit = format_size(repack.MAX_DATA_FILE_SIZE)
        warnings.append(f"Data files of {item.name} above {limit} are not sent to the mesh: {format_names(large)}.")
    directory = cache / "wheels" / item.name / hash_values(__version__, str(item.path), item.modified, states)
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        package = msgspec.json.decode((directory / "package.json").read_bytes(), type=Package)
        if (directory / package.wheel).exists():
            os.utime(directory)
            return package, directory / package.wheel
    files = repack.list_installed_files(item) | {name: file for name, file in project.items() if name not in large}
    name, fingerprint = repack.format_wheel_name(item), item.compute_fingerprint(project.values())
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory) as staging:  # Other kernels can pack the same files at once.
        repack.write_wheel(item, files, fingerprint, Path(staging, name))
        with Path(staging, name).open("rb") as wheel:
            package = Package(
                item.name, item.version, name, hashlib.file_digest(wheel, "sha256").hexdigest(), fingerprint
            )
        Path(staging, "package.json").write_bytes(msgspec.json.encode(package))
        for result in (name, "package.json"):
            Path(staging, result).replace(directory / result)
    _prune(cache / "wheels")
    return package, directory / name


def _prune(wheels: Path) -> None:
    now = time.time()
    with contextlib.suppress(OSError):  # Another process is pruning too.
        for package in wheels.iterdir():
            entries = sorted((now - entry.stat().st_mtime, entry) for entry in package.iterdir())
            for rank, (age, entry) in enumerate(entries):
                # Another kernel may be about to upload a wheel that it used a moment ago.
                if age > CACHE_LIFETIME or (rank >= CACHED_WHEELS and age > 600):
                    shutil.rmtree(entry, ignore_errors=True)

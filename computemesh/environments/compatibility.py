"""Validate environment specifications, and decide whether a running cluster can serve one."""

from __future__ import annotations

import re
from dataclasses import replace

from computemesh.exceptions import ConfigurationError
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.storage.content import SHA256

MAX_PACKAGES = 3000
_PYTHON = re.compile(r"3\.[0-9]{1,2}")
_PLATFORM = re.compile(r"[\w.-]{0,64}", re.ASCII)
_NAME = re.compile(r"(?=.{1,128}\Z)[a-z0-9]+(-[a-z0-9]+)*")
_VERSION = re.compile(r"[0-9][0-9a-z.!+]{0,127}")
_WHEEL = re.compile(r"(?=.{1,250}\Z)(?P<name>[A-Za-z0-9][\w.]*)(-[\w.!+]+){4,5}\.whl", re.ASCII)
_HASHES = re.compile(r"[0-9a-f.]{0,128}")


def normalize_name(name: str) -> str:
    """Return a distribution name in the form of PEP 503."""
    return re.sub(r"[-_.]+", "-", name).lower()


def validate_environment(spec: EnvironmentSpec) -> None:
    """Check that all values of an untrusted `spec` are safe in paths, command lines and requirements files.

    Raises
    ------
    ConfigurationError
        If a value is invalid, a package is listed twice, or there are more than `MAX_PACKAGES` packages.
    """
    _require(_PYTHON, spec.python, "Python version")
    _require(_PLATFORM, spec.platform, "platform")
    if (count := len(spec.packages) + len(spec.excluded)) > MAX_PACKAGES:
        raise ConfigurationError(f"The environment has {count} packages, but the limit is {MAX_PACKAGES}. Remove some.")
    for name in spec.excluded:
        _require(_NAME, name, "package name")
    names: set[str] = set()
    for package in spec.packages:
        validate_package(package)
        if package.name in names:
            raise ConfigurationError(f"The environment lists {package.name} twice. Keep one version.")
        names.add(package.name)


def validate_package(package: Package) -> None:
    """Check one package, as `validate_environment` does."""
    _require(_NAME, package.name, "package name")
    _require(_VERSION, package.version, f"version of {package.name}")
    _require(_HASHES, package.fingerprint, f"fingerprint of {package.name}")
    _require(_HASHES, package.checksum, f"checksum of {package.name}")
    if package.wheel or package.sha256:
        _require(SHA256, package.sha256, f"digest of {package.name}")
        if normalize_name(_require(_WHEEL, package.wheel, f"wheel name of {package.name}")["name"]) != package.name:
            raise ConfigurationError(f"{package.wheel} is not a wheel of {package.name}. Correct the environment.")
    elif package.name == "computemesh":
        raise ConfigurationError("ComputeMesh is never installed from an index. Add its wheel to the environment.")


def _require(pattern: re.Pattern[str], value: str, description: str) -> re.Match[str]:
    if match := pattern.fullmatch(value):
        return match
    raise ConfigurationError(f"Invalid {description}: {value[:80]!r}. Correct the environment.")


def merge_environments(running: EnvironmentSpec, requested: EnvironmentSpec) -> EnvironmentSpec | None:
    """Return the environment with which a running cluster can also serve `requested`.

    Returns
    -------
    EnvironmentSpec or None
        `running` itself if it has all requested packages, or the union if packages must be added. None if the Python
        version or a package differs, which requires a new cluster.

    Examples
    --------
    >>> running = EnvironmentSpec("3.12", (Package("numpy", "2.4.6"),))
    >>> merge_environments(running, EnvironmentSpec("3.12")) is running
    True
    >>> merge_environments(running, EnvironmentSpec("3.12", (Package("numpy", "2.3.0"),))) is None
    True
    """
    if running.python != requested.python:
        return None
    packages = {package.name: package for package in running.packages}
    for package in requested.packages:
        if not is_same_package(packages.setdefault(package.name, package), package):
            return None
    if len(packages) == len(running.packages):
        return running
    return replace(
        running,
        packages=tuple(packages[name] for name in sorted(packages)),
        platform=running.platform if running.platform == requested.platform else "",
        excluded=tuple(sorted({*running.excluded, *requested.excluded} - packages.keys())),
    )


def is_same_package(left: Package, right: Package) -> bool:
    """Return whether two packages of the same name can replace each other."""
    return (
        left.version == right.version
        and (left.fingerprint or left.sha256) == (right.fingerprint or right.sha256)
        and checksums_match(left.checksum, right.checksum)
    )


def checksums_match(left: str, right: str) -> bool:
    """Return whether two checksums can belong to the same release.

    A checksum is ``SUMMARY.TAGS.CODE``, three hashes. Wheels for different platforms contain different code, so CODE is
    compared only if the wheel tags are equal. An empty checksum matches all others.
    """
    if not left or not right:
        return True
    first, second = left.split("."), right.split(".")
    return first[0] == second[0] and (first[1:2] != second[1:2] or not first[2:] or first[2:] == second[2:])

"""Resolve a requirements or lock file into a complete environment, with uv on the client."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import tempfile
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from urllib.parse import urldefrag

from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import parse_wheel_filename

from computemesh import config
from computemesh.environments.capture import CapturedEnvironment, capture_environment
from computemesh.environments.compatibility import normalize_name, validate_environment
from computemesh.environments.distributions import get_platform, get_python_version
from computemesh.environments.indexes import (
    IndexSettings,
    find_private_packages,
    get_local_path,
    is_available,
    read_index_settings,
    redact_credentials,
)
from computemesh.environments.installer import summarize_failure
from computemesh.exceptions import ConfigurationError
from computemesh.models.environment import EnvironmentSpec, Package

_LINUX = {"sys_platform": "linux", "platform_system": "Linux", "os_name": "posix"}
_WHEEL_HINT = "Build a wheel of it, and list the wheel's path in a requirements file."


def resolve_environment(file: Path, python: str = "") -> CapturedEnvironment:
    """Resolve the packages in `file` together with this interpreter's ComputeMesh and its dependencies.

    If `file` allows it, a package gets the version that is installed in this interpreter.

    Parameters
    ----------
    file : Path
        A requirements file, ``pylock.toml`` (PEP 751) or ``uv.lock``.
    python : str, optional
        A version such as ``3.12``. The default is this interpreter's.

    Raises
    ------
    ConfigurationError
        If the file is invalid, its requirements conflict, or a package comes neither from an index nor from a local
        wheel. The message contains uv's reason.

    Examples
    --------
    >>> resolve_environment(Path("requirements.txt"), "3.12").spec.python  # doctest: +SKIP
    '3.12'
    """
    python, settings = python or get_python_version(), read_index_settings(os.environ)
    validate_environment(EnvironmentSpec(python))
    captured = capture_environment()
    own = next((package for package in captured.spec.packages if package.name == "computemesh"), None)
    if own is None:
        raise ConfigurationError("ComputeMesh is not installed in this interpreter. Install it with pip.")
    wheels = {own.sha256: captured.wheels[own.sha256]}
    with tempfile.TemporaryDirectory() as directory:
        source = _convert(file.absolute(), Path(directory, "converted.txt"), settings)
        extra, output = Path(directory, "computemesh.txt"), Path(directory, "resolved.txt")
        extra.write_text(f"computemesh @ {wheels[own.sha256].as_uri()}\n", "utf-8")
        # uv prefers the versions in an existing output file.
        installed = [f"{package.name}=={package.version}\n" for package in captured.spec.packages if not package.wheel]
        output.write_text("".join(installed), "utf-8")
        options = ["--python-version", python, "--no-header", "--no-annotate", "-o", str(output)]
        command = ["pip", "compile", str(source), str(extra), *options]
        try:
            _run_uv([*command, "--universal"], file, settings)
        except ConfigurationError:
            # A universal resolution must also suit all later Python versions. Resolve only for this one and for this
            # platform. A node with another platform adds the packages that it needs.
            _run_uv(command, file, settings)
        packages = [own, *_read_pins(output.read_text("utf-8"), python, file.absolute().parent, wheels)]
    spec = EnvironmentSpec(python, tuple(sorted(packages, key=lambda package: package.name)), get_platform())
    validate_environment(spec)
    return CapturedEnvironment(spec, wheels, tuple(_check_sources(file, spec, settings)))


def _convert(file: Path, converted: Path, settings: IndexSettings) -> Path:
    """Return a requirements file with the contents of `file`."""
    if file.name == "uv.lock":
        options = ["--frozen", "--no-dev", "--no-emit-project", "--no-hashes", "-o", str(converted)]
        _run_uv(["export", *options], file, settings)
    elif re.fullmatch(r"pylock(\.[^.]+)?\.toml", file.name):
        converted.write_text("\n".join(_read_pylock(file)), "utf-8")
    else:
        return file
    return converted


def _read_pylock(file: Path) -> list[str]:
    lines, unsupported = [], []
    try:
        for entry in tomllib.loads(file.read_text("utf-8"))["packages"]:
            name, marker = entry["name"], f" ; {entry['marker']}" if "marker" in entry else ""
            if name == "computemesh":
                continue
            if "path" in entry.get("archive", {}):
                lines.append(f"{name} @ {(file.parent / entry['archive']['path']).resolve().as_uri()}{marker}")
            elif entry.keys() & {"archive", "directory", "vcs"}:
                unsupported.append(name)
            else:
                lines.append(f"{name}=={entry['version']}{marker}")
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ConfigurationError(f"{file} is not a valid lock file ({error!r}). Create it again.") from None
    if unsupported:
        raise ConfigurationError(f"{unsupported[0]} in {file.name} is not from an index. {_WHEEL_HINT}")
    return lines


def _run_uv(arguments: Sequence[str], file: Path, settings: IndexSettings) -> None:
    import uv

    # uv does not read pip's settings. Like a node, it considers all indexes.
    variables = {
        "UV_DEFAULT_INDEX": settings.default,
        "UV_INDEX": " ".join(settings.extra),
        "UV_FIND_LINKS": ",".join(link for link in settings.find_links if is_available(link)),
        "SSL_CERT_FILE": settings.certificate,
        "UV_INDEX_STRATEGY": os.environ.get("UV_INDEX_STRATEGY", "unsafe-best-match"),
        "UV_NO_WRAP": "1",
    }
    result = subprocess.run(
        [uv.find_uv_bin(), "--color", "never", *arguments, *(["--no-index"] if settings.no_index else [])],
        cwd=file.absolute().parent,
        env={**os.environ, **{name: value for name, value in variables.items() if value}},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )
    if result.returncode:
        reason = summarize_failure(result.stderr.decode(errors="replace").splitlines())
        raise ConfigurationError(f"Cannot resolve {file.name} together with ComputeMesh's requirements: {reason}")


def _read_pins(text: str, python: str, directory: Path, wheels: dict[str, Path]) -> Iterator[Package]:
    """Yield the resolved packages for this platform except ComputeMesh, and add local files to `wheels`."""
    versions: Mapping[str, str] = {}
    if python != get_python_version():  # The patch version of the nodes is unknown, so assume a recent one.
        versions = {"python_version": python, "python_full_version": f"{python}.99"}
    for line in filter(None, map(str.strip, text.splitlines())):
        pin, _, condition = line.partition(" ; ")
        marker = Requirement(f"any ; {condition}").marker if condition else None
        if marker is not None and not marker.evaluate(dict(versions)):
            continue
        optional = marker is not None and not marker.evaluate({**versions, **_LINUX})
        try:
            requirement = Requirement(pin)
            location = requirement.url or ("" if requirement.specifier else pin)
        except InvalidRequirement:
            location = pin  # uv prints a path as it was given.
        if not location:
            version = next(iter(requirement.specifier)).version
            yield Package(normalize_name(requirement.name), version, optional=optional)
        elif (package := _read_wheel(location, directory, wheels)).name != "computemesh":
            yield package


def _read_wheel(location: str, directory: Path, wheels: dict[str, Path]) -> Package:
    path = get_local_path(urldefrag(location).url) if "://" in location else directory / location
    if path is None or path.suffix != ".whl":
        raise ConfigurationError(f"Nodes cannot install {redact_credentials(location)}. {_WHEEL_HINT}")
    name, version, _, _ = parse_wheel_filename(path.name)
    with path.open("rb") as wheel:
        sha256 = hashlib.file_digest(wheel, "sha256").hexdigest()
    wheels[sha256] = path
    return Package(name, str(version), path.name, sha256)


def _check_sources(file: Path, spec: EnvironmentSpec, settings: IndexSettings) -> Iterator[str]:
    """Yield warnings about the parts of `file` that nodes do not follow."""
    downloads = {package.name: package.version for package in spec.packages if not package.wheel}
    for pattern in config.get_list("environments.upload"):
        if names := [name for name in downloads if fnmatchcase(name, normalize_name(pattern))]:
            raise ConfigurationError(
                f"{names[0]} matches computemesh.environments.upload, so nodes must not download it. {_WHEEL_HINT}"
            )
    text = file.read_text("utf-8", "replace")
    if "sha256" in text:
        yield f"Nodes install the versions in {file.name} from their own index, and do not check the file's hashes."
    if re.search(r"^\s*(-i|-f|--index-url|--extra-index-url|--find-links)\b", text, re.MULTILINE):
        yield f"Nodes use their own package index, not the sources in {file.name}."
    if private := find_private_packages(settings, downloads)[0]:
        yield (
            f"A private index provides {', '.join(sorted(private))}. Nodes request these names from their own index. "
            "To upload the packages instead, list the paths of their wheels."
        )

"""Provides the install script and a wheel of the driver's own version for new nodes.

The wheel is reassembled from the installed files, or built with pip for an editable install.

Both downloads are public and contain no secrets. The install command pins the driver's public key, and the script
contains the wheel's hash, so a node runs only verified code.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import io
import json
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib.metadata import Distribution, PackageNotFoundError, distribution, version
from pathlib import Path
from urllib.parse import urlparse
from urllib.request import url2pathname

from computemesh._version import __version__
from computemesh.driver.auth.tokens import RateLimiter
from computemesh.exceptions import ComputeMeshError, ConfigurationError, RequestRejectedError
from computemesh.net.api_client import local_versions
from computemesh.security.credentials import Identity

PACKAGE_NAME = "computemesh"
INSTALL_RECORDS = {"INSTALLER", "RECORD", "REQUESTED", "direct_url.json"}
"""Files that pip adds to ``.dist-info`` during installation."""
DATA_DIRECTORIES = {"share", "etc"}
"""Directories under the environment's prefix that contain the wheel's data files."""
WHEEL_SUFFIX = "-py3-none-any.whl"
MIN_SETUPTOOLS = 77
"""The version that ``pyproject.toml`` requires. If it is installed, the build needs no package index."""
SCRIPT = Path(__file__).with_name("install.sh")
HOST_PATTERN = re.compile(r"[A-Za-z0-9.-]+(:\d+)?|\[[0-9A-Fa-f:.]+\](:\d+)?")


@dataclass(frozen=True, slots=True)
class Wheel:
    """The file name and contents of a wheel."""

    name: str
    data: bytes

    @property
    def digest(self) -> str:
        """The SHA-256 hex digest."""
        return hashlib.sha256(self.data).hexdigest()


def build_wheel() -> Wheel:
    """Build a wheel of the running version. Raise `ConfigurationError` if pip fails."""
    package = distribution(PACKAGE_NAME)
    source = find_source_tree(package)
    return pack_wheel(pin_dask(build_from_source(source) if source is not None else read_installed_files(package)))


def pin_dask(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Make a wheel require the Dask versions of this environment, because nodes must match the driver."""
    path = next(name for name in files if name.endswith(".dist-info/METADATA"))
    requirement = re.compile(r"^Requires-Dist: (dask|distributed)[ (]*[<>=][^;\r\n]*", re.MULTILINE)
    metadata = requirement.sub(lambda match: f"Requires-Dist: {match[1]}=={version(match[1])}", files[path].decode())
    return {**files, path: metadata.encode()}


def find_source_tree(package: Distribution) -> Path | None:
    """Return the source tree of an editable install (PEP 610), or None for a regular install."""
    if package.read_text("METADATA") is None:
        # Python was started in the source tree, where an ``egg-info`` directory shadows the installed metadata.
        return Path(str(package.locate_file("")))
    origin = json.loads(package.read_text("direct_url.json") or "{}")
    if not origin.get("dir_info", {}).get("editable"):
        return None
    return Path(url2pathname(urlparse(origin["url"]).path))


def read_installed_files(package: Distribution) -> dict[str, bytes]:
    """Return the files of an installed package by their path in the wheel."""
    files = {}
    for path in package.files or ():
        location = Path(str(path.locate())).resolve()
        if path.suffix == ".pyc" or path.name in INSTALL_RECORDS:
            continue
        name = path.as_posix()
        if name.startswith("../"):  # outside site-packages
            relative = location.relative_to(Path(sys.prefix).resolve())
            if relative.parts[0] not in DATA_DIRECTORIES:
                continue
            name = f"{PACKAGE_NAME}-{package.version}.data/data/{relative.as_posix()}"
        files[name] = location.read_bytes()
    return files


def build_from_source(source: Path) -> dict[str, bytes]:
    """Build a wheel with pip, and return its files by path. This takes several seconds."""
    try:
        has_setuptools = int(version("setuptools").partition(".")[0]) >= MIN_SETUPTOOLS
    except PackageNotFoundError:
        has_setuptools = False
    with tempfile.TemporaryDirectory() as directory:
        # Build from a copy, because setuptools leaves a build directory behind and reuses stale files from it.
        copy = shutil.copytree(
            source, Path(directory, "source"), symlinks=True, ignore=shutil.ignore_patterns(".*", "build", "*modules")
        )
        pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--disable-pip-version-check", "--no-deps"]
        options = ["--no-build-isolation"] if has_setuptools else []
        result = subprocess.run(
            [*pip, *options, "-w", directory, str(copy)], capture_output=True, text=True, check=False
        )
        wheels = list(Path(directory).glob("*.whl"))
        if result.returncode or not wheels:
            raise ConfigurationError(f"ComputeMesh cannot be built from {source}: {result.stderr.strip()[-500:]}")
        with zipfile.ZipFile(wheels[0]) as archive:
            return {name: archive.read(name) for name in archive.namelist() if not name.endswith("/")}


def pack_wheel(files: Mapping[str, bytes]) -> Wheel:
    """Create a reproducible wheel (PEP 427) from `files`."""
    dist_info = next(name.partition("/")[0] for name in files if name.endswith(".dist-info/METADATA"))
    record = f"{dist_info}/RECORD"
    contents = {name: files[name] for name in sorted(files) if name != record}
    lines = [f"{name},{_hash(data)},{len(data)}" for name, data in contents.items()]
    contents[record] = "\n".join([*lines, f"{record},,", ""]).encode()
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in contents.items():
            entry = zipfile.ZipInfo(name)
            entry.compress_type, entry.external_attr = zipfile.ZIP_DEFLATED, 0o100644 << 16  # regular file, rw-r--r--
            archive.writestr(entry, data)
    return Wheel(f"{dist_info.removesuffix('.dist-info')}{WHEEL_SUFFIX}", stream.getvalue())


def format_wheel_name(version: str) -> str:
    """Return the wheel's file name for a version."""
    return f"{PACKAGE_NAME}-{version}{WHEEL_SUFFIX}"


def _hash(data: bytes) -> str:
    return "sha256=" + base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()


class InstallerService:
    """Serves the install script and the wheel, which is built on first use.

    `get_pin` returns the fingerprint of the mesh's CA. `per_minute` limits the downloads per IP address.
    """

    def __init__(
        self, identity: Identity, get_pin: Callable[[], str], per_minute: int, build: Callable[[], Wheel] = build_wheel
    ) -> None:
        self._identity, self._get_pin, self._build = identity, get_pin, build
        self._rate_limiter = RateLimiter(per_minute)
        self._build_lock = asyncio.Lock()
        self._wheel: Wheel | None = None

    def command(self, token: str) -> str:
        """Return the command that installs ComputeMesh on a machine and joins it with `token`."""
        pin = compute_key_pin(self._identity.certificate.read_bytes())
        url = shlex.quote(f"https://{self._identity.driver}/install.sh")
        # The new machine lacks the mesh's CA, so curl skips chain validation (-k) and checks the pinned key instead.
        return f"curl -fsSk --pinnedpubkey {pin} {url} | sh -s -- --token {token}"

    async def wheel(self) -> Wheel:
        """Return the wheel. Raise `ConfigurationError` if it cannot be built."""
        async with self._build_lock:
            if self._wheel is None:
                self._wheel = await asyncio.to_thread(self._build)
            return self._wheel

    async def script(self, host: str) -> str:
        """Return the script for a request's Host header. Raise `RequestRejectedError` if `host` is invalid."""
        if not HOST_PATTERN.fullmatch(host):
            raise RequestRejectedError(f"Invalid Host header {host!r}. Expected HOST or HOST:PORT.")
        try:
            wheel = await self.wheel()
        except ComputeMeshError as error:
            # The response is piped to a shell, so the error must be a script too.
            return f"#!/bin/sh\necho {shlex.quote(f'Error: {error}')} >&2\nexit 1\n"
        variables = {
            "driver": host,
            "url": f"https://{host}/install",
            "ca": self._get_pin(),
            "version": local_versions().python,
            "wheel": wheel.name,
            "digest": wheel.digest,
        }
        header = "".join(f"{name}={shlex.quote(value)}\n" for name, value in variables.items())
        return f"#!/bin/sh\n{header}\n{SCRIPT.read_text('utf-8')}"

    async def file(self, name: str) -> bytes:
        """Return the wheel's contents. Raise `RequestRejectedError` if `name` is not its file name."""
        if name != format_wheel_name(__version__):
            raise RequestRejectedError(f"File not found: {name}. This driver runs version {__version__}.", 404)
        return (await self.wheel()).data

    def check_rate_limit(self, address: str, now: float) -> None:
        """Count a download. Raise `RequestRejectedError` if the address has exceeded its limit."""
        if not self._rate_limiter.acquire(address, now):
            raise RequestRejectedError("Too many downloads from this address. Try again in a minute.", 429)


def compute_key_pin(certificate: bytes) -> str:
    """Return the public key hash of a PEM certificate, in the format of curl's ``--pinnedpubkey``."""
    from cryptography import x509
    from cryptography.hazmat.primitives import serialization

    key = x509.load_pem_x509_certificate(certificate).public_key()
    der = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return "sha256//" + base64.b64encode(hashlib.sha256(der).digest()).decode()

"""Makes a wheel of the very ComputeMesh that runs here, so that machines can be given it: it is on no package index.

An installed one is put together again from its files; one that runs from a source tree is built from that by pip.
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

from computemesh import __version__
from computemesh.driver.auth.tokens import RateLimiter
from computemesh.exceptions import ComputeMeshError, ConfigurationError, RequestRejectedError
from computemesh.net.api_client import local_versions
from computemesh.security.credentials import Identity

NAME = "computemesh"
OF_THE_INSTALLER = {"INSTALLER", "RECORD", "REQUESTED", "direct_url.json"}
"""Files beside the metadata that tell how it was installed here."""
SHARED = {"share", "etc"}
"""Folders of an environment that a wheel's own data files go into."""
PURE = "-py3-none-any.whl"
SETUPTOOLS = 77
"""As `pyproject.toml` asks; with it here pip needs no package index to build."""


@dataclass(frozen=True, slots=True)
class Wheel:
    """A wheel and its file's name."""

    name: str
    data: bytes

    @property
    def digest(self) -> str:
        """SHA-256 of it, in hex."""
        return hashlib.sha256(self.data).hexdigest()


def own_wheel() -> Wheel:
    """Return the running ComputeMesh; takes some seconds from a source tree.

    Raises:
        ConfigurationError: it cannot be built, with what pip says.
    """
    found = distribution(NAME)
    source = source_of(found)
    return packed(pin_dask(built(source) if source is not None else files_of(found)))


def pin_dask(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Make a wheel require the Dask versions of this environment, because nodes must match the driver."""
    path = next(name for name in files if name.endswith(".dist-info/METADATA"))
    requirement = re.compile(r"^Requires-Dist: (dask|distributed)[ (]*[<>=][^;\r\n]*", re.MULTILINE)
    metadata = requirement.sub(lambda match: f"Requires-Dist: {match[1]}=={version(match[1])}", files[path].decode())
    return {**files, path: metadata.encode()}


def source_of(found: Distribution) -> Path | None:
    """Return the source tree that a distribution runs from (PEP 610, ``direct_url.json``); None if installed."""
    if found.read_text("METADATA") is None:
        # Started from within the tree, where setuptools leaves an ``egg-info`` that is found first.
        return Path(str(found.locate_file("")))
    told = json.loads(found.read_text("direct_url.json") or "{}")
    if not told.get("dir_info", {}).get("editable"):
        return None
    return Path(url2pathname(urlparse(told["url"]).path))


def files_of(found: Distribution, prefix: Path | None = None) -> dict[str, bytes]:
    """Return what an installed distribution's wheel held, by name; `prefix` is its environment."""
    files = {}
    for path in found.files or ():
        place = Path(str(path.locate())).resolve()
        if path.suffix == ".pyc" or path.name in OF_THE_INSTALLER:
            continue
        name = path.as_posix()
        if name.startswith("../"):
            shared = place.relative_to((prefix or Path(sys.prefix)).resolve())
            if shared.parts[0] not in SHARED:
                continue
            name = f"{NAME}-{found.version}.data/data/{shared.as_posix()}"
        files[name] = place.read_bytes()
    return files


def built(source: Path) -> dict[str, bytes]:
    """Return what the wheel of a source tree holds, by name."""
    try:
        ready = int(version("setuptools").partition(".")[0]) >= SETUPTOOLS
    except PackageNotFoundError:
        ready = False
    with tempfile.TemporaryDirectory() as folder:
        # Built from a copy: setuptools leaves a folder in the tree, and takes from it what is long gone.
        copy = shutil.copytree(
            source, Path(folder, "source"), symlinks=True, ignore=shutil.ignore_patterns(".*", "build", "*modules")
        )
        pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--disable-pip-version-check", "--no-deps"]
        how = ["--no-build-isolation"] if ready else []
        ran = subprocess.run([*pip, *how, "-w", folder, str(copy)], capture_output=True, text=True, check=False)
        wheels = list(Path(folder).glob("*.whl"))
        if ran.returncode or not wheels:
            raise ConfigurationError(f"ComputeMesh cannot be built from {source}: {ran.stderr.strip()[-500:]}")
        with zipfile.ZipFile(wheels[0]) as archive:
            return {name: archive.read(name) for name in archive.namelist() if not name.endswith("/")}


def packed(files: Mapping[str, bytes]) -> Wheel:
    """Return a wheel of `files` (PEP 427); the same files give the same bytes."""
    about = next(name.partition("/")[0] for name in files if name.endswith(".dist-info/METADATA"))
    record = f"{about}/RECORD"
    kept = {name: files[name] for name in sorted(files) if name != record}
    lines = [f"{name},{_hash(data)},{len(data)}" for name, data in kept.items()]
    kept[record] = "\n".join([*lines, f"{record},,", ""]).encode()
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in kept.items():
            entry = zipfile.ZipInfo(name)
            entry.compress_type, entry.external_attr = zipfile.ZIP_DEFLATED, 0o100644 << 16
            archive.writestr(entry, data)
    return Wheel(f"{about.removesuffix('.dist-info')}{PURE}", stream.getvalue())


def name_of(version: str) -> str:
    """Return the name of the file that holds ComputeMesh's wheel."""
    return f"{NAME}-{version}{PURE}"


def _hash(data: bytes) -> str:
    return "sha256=" + base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()


# What the driver gives to machines that have no ComputeMesh yet: a script that installs it, and the wheel.  Both are
# for anybody who can reach the driver, and hold nothing secret. The command that fetches the script names the key of
# the driver's certificate, and the script names the hash of the wheel: nothing is run that was not checked.


SCRIPT = Path(__file__).with_name("install.sh")
HOST = re.compile(r"[A-Za-z0-9.-]+(:\d+)?|\[[0-9A-Fa-f:.]+\](:\d+)?")


class InstallerService:
    """The driver's version for others; the wheel is made when it is first asked for.

    `pin` is the mesh's CA, `per_minute` how much one address may fetch.
    """

    def __init__(self, identity: Identity, pin: str, per_minute: int, make: Callable[[], Wheel] = own_wheel) -> None:
        self._identity, self._pin, self._make = identity, pin, make
        self._limit = RateLimiter(per_minute)
        self._making = asyncio.Lock()
        self._wheel: Wheel | None = None

    def command(self, token: str) -> str:
        """Return the command that installs ComputeMesh on a machine and joins it with `token`."""
        pin = key_pin(self._identity.certificate.read_bytes())
        url = shlex.quote(f"https://{self._identity.driver}/install.sh")
        # Without the mesh's CA there curl can check no chain (-k); the key that it must find says more.
        return f"curl -fsSk --pinnedpubkey {pin} {url} | sh -s -- --token {token}"

    async def wheel(self) -> Wheel:
        """Return the wheel of the version that runs here.

        Raises:
            ConfigurationError: it cannot be built.
        """
        async with self._making:
            if self._wheel is None:
                self._wheel = await asyncio.to_thread(self._make)
            return self._wheel

    async def script(self, host: str) -> str:
        """Return the script for somebody who reached the driver as `host` (``HOST:PORT``).

        Raises:
            Refused: that is no address.
        """
        if not HOST.fullmatch(host):
            raise RequestRejectedError("The request names no host", 400)
        try:
            wheel = await self.wheel()
        except ComputeMeshError as error:
            # What is answered is run: so it says to the person there what the log here says.
            return f"#!/bin/sh\necho {shlex.quote(f'Error: {error}')} >&2\nexit 1\n"
        said = {
            "driver": host,
            "url": f"https://{host}/install",
            "ca": self._pin,
            "version": local_versions().python,
            "wheel": wheel.name,
            "digest": wheel.digest,
        }
        head = "".join(f"{name}={shlex.quote(value)}\n" for name, value in said.items())
        return f"#!/bin/sh\n{head}\n{SCRIPT.read_text('utf-8')}"

    async def file(self, name: str) -> bytes:
        """Return the wheel's content by its file's name.

        Raises:
            Refused: it is called otherwise.
        """
        if name != name_of(__version__):
            raise RequestRejectedError(f"There is no {name} here: this driver is version {__version__}", 404)
        return (await self.wheel()).data

    def check_rate_limit(self, address: str, now: float) -> None:
        """Count one fetch.

        Raises:
            Refused: there were too many.
        """
        if not self._limit.acquire(address, now):
            raise RequestRejectedError("Too many downloads from this address: wait a minute", 429)


def key_pin(certificate: bytes) -> str:
    """Return the public key of a certificate (PEM) as curl's ``--pinnedpubkey`` takes it."""
    from cryptography import x509
    from cryptography.hazmat.primitives import serialization

    key = x509.load_pem_x509_certificate(certificate).public_key()
    written = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return "sha256//" + base64.b64encode(hashlib.sha256(written).digest()).decode()

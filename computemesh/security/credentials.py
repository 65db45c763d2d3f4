"""Store and load identities. An identity is a directory with a certificate, its key, the CA and the driver's address.

The ComputeMesh home directory contains::

    admin/      created by `mesh up`
    user/       created by `mesh login`, with a user or admin token
    node/       created by `mesh join`
    driver/     the driver's CA, certificate and journal
    logs/       log files

Identity files have mode 0600 and are replaced atomically.
"""

from __future__ import annotations

import atexit
import base64
import json
import os
import re
import shutil
import ssl
import sys
import tempfile
import threading
import time
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from computemesh.exceptions import AuthenticationError, ConfigurationError, DriverError, NotConnectedError
from computemesh.net.address import format_address, parse_address
from computemesh.security.certificates import MeshSSLContext, Role, is_issued_by, split_certificates, validity_period

HOME_VARIABLE = "COMPUTEMESH_HOME"
ADDRESS_VARIABLE = "COMPUTEMESH_ADDRESS"
CREDENTIALS_VARIABLE = "COMPUTEMESH_CREDENTIALS"
TOKEN_VARIABLE = "COMPUTEMESH_TOKEN"  # noqa: S105 - a name
CA_VARIABLE = "COMPUTEMESH_CA"
CONNECTION_VARIABLES = (ADDRESS_VARIABLE, CREDENTIALS_VARIABLE, TOKEN_VARIABLE, CA_VARIABLE)
"""Variables that select a mesh and give access to it. Tasks never inherit them."""
EXPORT_PREFIX = "mesh1."
TEMPORARY_PREFIX = "computemesh-credentials-"
NAME_PATTERN = re.compile(r"[a-z0-9](?:[a-z0-9.-]{0,61}[a-z0-9])?")
"""Valid node and user names. They appear in certificates, URLs and file names."""
NAME_RULE = "use lower-case letters, digits, dots and hyphens, at most 63 characters"


@dataclass(frozen=True, slots=True)
class Identity:
    """Credentials stored in `directory`. `driver` is the ``host:port`` of the driver's REST API."""

    directory: Path
    role: Role
    name: str
    driver: str
    previous_addresses: tuple[str, ...] = ()
    """Former addresses of the driver. They may work again after this machine changes networks."""
    address_overridden: bool = False
    """Whether `driver` comes from the environment. Such an address is neither saved nor rediscovered."""
    drivers: tuple[str, ...] = ()
    """The addresses of all drivers, if the mesh has a shared state store. See `computemesh.net.leader`."""
    leader: str = ""
    """The address of the last known leader, if it differs from `driver`."""

    @property
    def authority(self) -> Path:
        """Path of the trust bundle: the CA certificate, followed during a rotation by the previous one."""
        return self.directory / "ca.crt"

    @property
    def certificate(self) -> Path:
        """Path of this identity's certificate."""
        return self.directory / "own.crt"

    @property
    def key(self) -> Path:
        """Path of the private key. The file also contains the certificate, so that both are replaced in one step."""
        return self.directory / "own.key"

    @property
    def is_exported(self) -> bool:
        """Whether this is a temporary copy of the credentials in ``$COMPUTEMESH_CREDENTIALS``."""
        return self.directory.name.startswith(TEMPORARY_PREFIX)

    def client_context(self, expected: Iterable[Role]) -> MeshSSLContext:
        """Return a TLS context for connections to a server of one of these roles."""
        return MeshSSLContext.from_files(ssl.PROTOCOL_TLS_CLIENT, self.authority, self.certificate, self.key, expected)

    def server_context(self, expected: Iterable[Role] = (), optional: bool = False) -> MeshSSLContext:
        """Return a TLS context for a server. With `optional`, clients may connect without a certificate."""
        verify = ssl.CERT_OPTIONAL if optional else ssl.CERT_REQUIRED
        return MeshSSLContext.from_files(
            ssl.PROTOCOL_TLS_SERVER, self.authority, self.certificate, self.key, expected, verify
        )

    def renewal_due(self, now: float) -> bool:
        """Return whether the CA was rotated, or half of the certificate's lifetime is over at the Unix time `now`."""
        start, end = (moment.timestamp() for moment in validity_period(self.certificate.read_bytes()))
        return now > start + (end - start) / 2 or self.has_previous_issuer()

    def has_previous_issuer(self) -> bool:
        """Return whether the certificate must be replaced because the CA was rotated."""
        if self.role is Role.DRIVER:  # It keeps the old CA until the retirement.
            return False
        bundle = split_certificates(self.authority.read_bytes())
        return len(bundle) > 1 and not is_issued_by(self.certificate.read_bytes(), bundle[0])


def home_directory(path: str | os.PathLike[str] | None = None) -> Path:
    """Return the ComputeMesh home: `path`, ``$COMPUTEMESH_HOME``, or the platform's configuration directory."""
    home = path or os.environ.get(HOME_VARIABLE)
    if home:
        return Path(home).expanduser().absolute()
    import platformdirs

    return platformdirs.user_config_path("computemesh", appauthor=False)


def write_private(path: Path, content: bytes) -> None:
    """Write a file that only its owner can read, atomically and durably."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{os.getpid()}.{threading.get_native_id()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def sync_directory(directory: Path) -> None:
    """Wait until the renames in `directory` are on disk, so that a power failure cannot reorder them (POSIX)."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def save_identity(identity: Identity, authority: bytes, certificate: bytes, key: bytes) -> None:
    """Store an identity's PEM files. The metadata is written last and marks the identity as complete."""
    write_private(identity.authority, authority)
    save_certificate(identity, certificate, key)
    save_identity_metadata(identity)


def save_certificate(identity: Identity, certificate: bytes, key: bytes) -> None:
    """Replace the certificate and its key. TLS reads both from the key's file, so a crash leaves a matching pair."""
    write_private(identity.key, key + certificate)
    write_private(identity.certificate, certificate)


def save_identity_metadata(identity: Identity) -> None:
    """Write ``identity.json``, unless the address is overridden."""
    if identity.address_overridden:
        return
    metadata: dict[str, object] = {"role": identity.role, "name": identity.name, "driver": identity.driver}
    if identity.previous_addresses:
        metadata["previous_addresses"] = identity.previous_addresses
    if identity.drivers:
        metadata |= {"drivers": identity.drivers, "leader": identity.leader}
    write_private(identity.directory / "identity.json", json.dumps(metadata).encode())


def load_identity(directory: Path) -> Identity:
    """Load the identity in `directory`.

    Raises
    ------
    NotConnectedError
        If the directory contains no identity.
    AuthenticationError
        If the metadata is unreadable or invalid.
    """
    file = directory / "identity.json"
    try:
        metadata = json.loads(file.read_text("utf-8"))
        return Identity(
            directory,
            Role(metadata["role"]),
            str(metadata["name"]),
            str(metadata["driver"]),
            tuple(str(address) for address in metadata.get("previous_addresses", ())),
            drivers=tuple(str(address) for address in metadata.get("drivers", ())),
            leader=str(metadata.get("leader", "")),
        )
    except FileNotFoundError:
        raise NotConnectedError(f"No mesh credentials found in {directory}. Run `mesh join` or `mesh login`.") from None
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise AuthenticationError(
            f"Cannot read {file} ({error}). Remove {directory}, then join or log in again."
        ) from None


def find_identity(home: str | os.PathLike[str] | None = None, *, prefer_admin: bool = False) -> Identity:
    """Return the credentials for a user's command or connection.

    Parameters
    ----------
    home : path, optional
        Use only the user identity in this directory, or else its admin identity. By default, ``$COMPUTEMESH_ADDRESS``
        and ``$COMPUTEMESH_CREDENTIALS`` take precedence over the identities in `home_directory`.
    prefer_admin : bool, default False
        Whether a saved admin identity takes precedence over a saved user identity.

    Raises
    ------
    NotConnectedError
        If there are no credentials.
    ConfigurationError
        If a variable is invalid, or its credentials have expired.
    """
    if home:
        return _find_saved_identity(home, prefer_admin)
    secret = "".join(os.environ.get(CREDENTIALS_VARIABLE, "").split())  # Terminals and editors wrap long lines.
    identity = _load_exported_identity(secret, os.getpid()) if secret else _find_saved_identity(None, prefer_admin)
    if not (address := os.environ.get(ADDRESS_VARIABLE, "").strip()):
        return identity
    if address.startswith(EXPORT_PREFIX):
        raise ConfigurationError(f"{ADDRESS_VARIABLE} contains credentials. Put them in {CREDENTIALS_VARIABLE}.")
    try:
        return replace(identity, driver=format_address(*parse_address(address)), leader="", address_overridden=True)
    except DriverError as error:
        raise ConfigurationError(f"Cannot use {ADDRESS_VARIABLE}. {error}") from None


def select_home(home: Path) -> None:
    """Make `find_identity` use only `home`, in this process and in its children."""
    os.environ[HOME_VARIABLE] = str(home_directory(home))
    for name in CONNECTION_VARIABLES:
        os.environ.pop(name, None)


def without_connection_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of `environment` without `CONNECTION_VARIABLES`."""
    return {name: value for name, value in environment.items() if name not in CONNECTION_VARIABLES}


def _find_saved_identity(path: str | os.PathLike[str] | None, prefer_admin: bool) -> Identity:
    home = home_directory(path)
    for name in ("admin", "user") if prefer_admin else ("user", "admin"):
        if (home / name / "identity.json").exists():
            return load_identity(home / name)
    raise NotConnectedError(
        f"No mesh credentials found in {home}. Log in with `mesh login HOST --token … --ca …`. Your administrator "
        "gets this command from `mesh token create --role user`. To start a new mesh, run `mesh up`."
    )


def encode_credentials(identity: Identity, certificate: bytes, key: bytes) -> str:
    """Return the value of ``$COMPUTEMESH_CREDENTIALS`` for a PEM certificate and key of the user `identity`."""
    files = (identity.authority.read_bytes(), certificate, key)
    fields = [
        identity.role,
        identity.name,
        identity.driver,
        *(content.decode() for content in files),
        *identity.drivers,
    ]
    # The checksum of zlib detects a damaged copy.
    return EXPORT_PREFIX + base64.urlsafe_b64encode(zlib.compress(json.dumps(fields).encode())).decode()


@cache
def _load_exported_identity(secret: str, _pid: int) -> Identity:
    """Store exported credentials in temporary files, which `ssl` requires. A fork gets its own files."""
    advice = "Set it to the complete output of `mesh credentials export`."
    try:
        fields = json.loads(zlib.decompress(base64.urlsafe_b64decode(secret.removeprefix(EXPORT_PREFIX))))
        role, name, driver, authority, certificate, key, *drivers = map(str, fields)
        role, (_, expires) = Role(role), validity_period(certificate.encode())
    except (ValueError, TypeError, zlib.error):
        raise ConfigurationError(f"{CREDENTIALS_VARIABLE} is invalid ({len(secret)} characters). {advice}") from None
    if expires.timestamp() < time.time():
        raise ConfigurationError(f"{CREDENTIALS_VARIABLE} expired on {expires:%Y-%m-%d %H:%M} UTC. {advice}")
    identity = Identity(_create_temporary_directory(), role, name, driver, drivers=tuple(drivers))
    save_identity(identity, authority.encode(), certificate.encode(), key.encode())
    return identity


def _create_temporary_directory() -> Path:
    """Create a private directory that is locked until this process exits. Remove those of killed processes."""
    from filelock import FileLock

    # The lock is taken before the metadata is written, so a directory that is being created is not removed.
    for metadata in Path(tempfile.gettempdir()).glob(f"{TEMPORARY_PREFIX}*/identity.json"):
        directory = metadata.parent
        with suppress(OSError):  # It is locked, or another process has removed it.
            if sys.platform == "win32" or directory.lstat().st_uid == os.getuid():
                with FileLock(directory / "process.lock", timeout=0):
                    pass
                shutil.rmtree(directory)
    directory = Path(tempfile.mkdtemp(prefix=TEMPORARY_PREFIX))
    lock = FileLock(directory / "process.lock", thread_local=False)
    lock.acquire()
    owner = os.getpid()

    @atexit.register
    def remove() -> None:
        if os.getpid() == owner:  # A fork inherits this handler.
            lock.release()
            shutil.rmtree(directory, ignore_errors=True)

    return directory

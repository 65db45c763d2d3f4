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

import json
import os
import re
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from computemesh.exceptions import AuthenticationError, NotConnectedError
from computemesh.security.certificates import MeshSSLContext, Role, validity_period

HOME_VARIABLE = "COMPUTEMESH_HOME"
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

    @property
    def authority(self) -> Path:
        """Path of the CA certificate."""
        return self.directory / "ca.crt"

    @property
    def certificate(self) -> Path:
        """Path of this identity's certificate."""
        return self.directory / "own.crt"

    @property
    def key(self) -> Path:
        """Path of the private key."""
        return self.directory / "own.key"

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
        """Return whether half of the certificate's lifetime has passed at the Unix time `now`."""
        start, end = (moment.timestamp() for moment in validity_period(self.certificate.read_bytes()))
        return now > start + (end - start) / 2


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
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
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


def save_identity(identity: Identity, authority: bytes, certificate: bytes, key: bytes) -> None:
    """Store an identity's PEM files. The metadata is written last and marks the identity as complete."""
    write_private(identity.authority, authority)
    write_private(identity.key, key)
    write_private(identity.certificate, certificate)
    save_identity_metadata(identity)


def save_identity_metadata(identity: Identity) -> None:
    """Write ``identity.json``."""
    metadata: dict[str, object] = {"role": identity.role, "name": identity.name, "driver": identity.driver}
    if identity.previous_addresses:
        metadata["previous_addresses"] = identity.previous_addresses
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
        )
    except FileNotFoundError:
        raise NotConnectedError(f"No mesh credentials found in {directory}. Run `mesh join` or `mesh login`.") from None
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise AuthenticationError(
            f"Cannot read {file} ({error}). Remove {directory}, then join or log in again."
        ) from None


def find_identity(home: Path) -> Identity:
    """Return the user identity in `home`, or else the admin identity. Raises `NotConnectedError` if neither exists."""
    for name in ("user", "admin"):
        if (home / name / "identity.json").exists():
            return load_identity(home / name)
    raise NotConnectedError(
        f"No mesh credentials found in {home}. Log in with `mesh login HOST --token … --ca …`. Your administrator "
        "gets this command from `mesh token create --role user`. To start a new mesh, run `mesh up`."
    )

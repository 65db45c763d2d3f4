"""Who this machine is in a mesh: a folder with a certificate, its key, the mesh's CA and where the driver is.

    <home>/admin/    made by `mesh up` on the driver's machine, or by `mesh login` with an admin token
    <home>/user/     made by `mesh login`
    <home>/node/     made by `mesh join`
    <home>/driver/   the driver's own: CA, certificate, journal
    <home>/scheduler/  the Dask scheduler's, issued and renewed by the driver
    <home>/logs/     what each of them wrote

Files are 0600 and replaced atomically, so that a reader never sees half a certificate.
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
"""What nodes and people may be called: it goes into certificates, addresses and file names."""
NAME_RULE = "use lower-case letters, digits, dots and hyphens, at most 63"


@dataclass(frozen=True, slots=True)
class Identity:
    """One stored identity. `driver` is ``host:port`` of the driver's HTTPS."""

    directory: Path
    role: Role
    name: str
    driver: str
    delegated: bool = False
    """It was lent to a task for an hour and cannot be renewed by whoever uses it."""
    previous_addresses: tuple[str, ...] = ()
    """Where the driver was before it moved; it may be there again, as seen from another network."""

    @property
    def authority(self) -> Path:
        """The mesh's CA certificate."""
        return self.directory / "ca.crt"

    @property
    def certificate(self) -> Path:
        """The certificate that names role and name."""
        return self.directory / "own.crt"

    @property
    def key(self) -> Path:
        """The certificate's key, 0600."""
        return self.directory / "own.key"

    def client_context(self, expected: Iterable[Role]) -> MeshSSLContext:
        """Return a TLS context for connections to a server of one of these roles."""
        return MeshSSLContext.from_files(ssl.PROTOCOL_TLS_CLIENT, self.authority, self.certificate, self.key, expected)

    def server_context(self, expected: Iterable[Role] = (), optional: bool = False) -> MeshSSLContext:
        """Return a TLS context to listen with; `optional` admits peers without a certificate."""
        verify = ssl.CERT_OPTIONAL if optional else ssl.CERT_REQUIRED
        return MeshSSLContext.from_files(
            ssl.PROTOCOL_TLS_SERVER, self.authority, self.certificate, self.key, expected, verify
        )

    def renewal_due(self, now: float) -> bool:
        """Return whether half of the certificate's life is over at `now` (seconds since the epoch)."""
        start, end = (moment.timestamp() for moment in validity_period(self.certificate.read_bytes()))
        return now > start + (end - start) / 2


def home_directory(path: str | os.PathLike[str] | None = None) -> Path:
    """Return where ComputeMesh keeps its files: `given`, ``$COMPUTEMESH_HOME``, or the platform's config folder."""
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
    """Store an identity; all of it is PEM. The last file written makes it count."""
    write_private(identity.authority, authority)
    write_private(identity.key, key)
    write_private(identity.certificate, certificate)
    save_identity_metadata(identity)


def save_identity_metadata(identity: Identity) -> None:
    """Store what is said of an identity beside its certificates."""
    metadata: dict[str, object] = {"role": identity.role, "name": identity.name, "driver": identity.driver}
    if identity.delegated:
        metadata["delegated"] = "yes"
    if identity.previous_addresses:
        metadata["earlier"] = identity.previous_addresses
    write_private(identity.directory / "identity.json", json.dumps(metadata).encode())


def load_identity(directory: Path) -> Identity:
    """Read a stored identity.

    Raises:
        NotConnectedError: there is none in `folder`.
        AuthenticationError: its files cannot be used.
    """
    file = directory / "identity.json"
    try:
        metadata = json.loads(file.read_text("utf-8"))
        return Identity(
            directory,
            Role(metadata["role"]),
            str(metadata["name"]),
            str(metadata["driver"]),
            bool(metadata.get("delegated")),
            tuple(str(address) for address in metadata.get("earlier", ())),
        )
    except FileNotFoundError:
        raise NotConnectedError(f"No mesh is known in {directory}") from None
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise AuthenticationError(
            f"{file} cannot be used ({error}): remove {directory} and join or log in again"
        ) from None


def find_identity(home: Path) -> Identity:
    """Return the identity that a person uses here: what `mesh login` made, else the driver's administrator.

    Raises:
        NotConnectedError: neither exists.
    """
    for name in ("user", "admin"):
        if (home / name / "identity.json").exists():
            return load_identity(home / name)
    raise NotConnectedError(
        f"No mesh is known in {home}: log in with `mesh login HOST --token … --ca …`. Your administrator prints this "
        "command with `mesh token create --role user`. To start a new mesh, run `mesh up`"
    )

"""The file that gives a new driver the mesh's keys. No driver sends these keys to a machine that lacks them."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from computemesh.driver.auth.key_files import KEY_NAME, read_keys
from computemesh.driver.auth.secret import SECRET_FILE
from computemesh.exceptions import ConfigurationError
from computemesh.security.credentials import write_private

_REQUIRED_FILES = frozenset({"authority.key", "authority.crt", SECRET_FILE})


@dataclass(frozen=True)
class Bundle:
    """The keys of a mesh, and the URLs of its shared services. See `ListenConfig` for the URLs."""

    files: dict[str, bytes] = field(repr=False)
    state: str = field(repr=False)
    election: str = field(repr=False)
    storage: str = field(repr=False)


def write_bundle(file: Path, bundle: Bundle) -> None:
    """Create `file`, readable only by its owner. Raise `ConfigurationError` if it exists or cannot be written."""
    if file.exists():
        raise ConfigurationError(f"{file} already exists. Delete it, or choose another name.")
    try:
        write_private(file, msgspec.json.encode(bundle))
    except OSError as error:
        raise ConfigurationError(f"Cannot write {file}: {error.strerror}. Choose another path.") from None


def read_bundle(file: Path) -> Bundle:
    """Load the result of `write_bundle`. Raise `ConfigurationError` if it is unreadable or invalid."""
    advice = "Create one with `mesh drivers add` on a driver of the mesh."
    try:
        bundle = msgspec.json.decode(file.read_bytes(), type=Bundle)
    except OSError as error:
        raise ConfigurationError(f"Cannot read the bundle {file}: {error.strerror}. {advice}") from None
    except msgspec.DecodeError:
        bundle = None
    if bundle is None or not bundle.files.keys() >= _REQUIRED_FILES or not all(map(KEY_NAME.fullmatch, bundle.files)):
        raise ConfigurationError(f"{file} is not a valid bundle. {advice}")
    return bundle


def install_keys(bundle: Bundle, directory: Path) -> None:
    """Store the keys in a driver's directory. Raise `ConfigurationError` if it belongs to another mesh."""
    existing = read_keys(directory)
    if existing and existing.get(SECRET_FILE) != bundle.files[SECRET_FILE]:
        raise ConfigurationError(f"{directory} has the keys of another mesh. Use another --home.")
    # The secret comes first, so that an interrupted call can be repeated. Existing keys may be newer than the bundle.
    for name in sorted(bundle.files.keys() - existing.keys(), key=lambda name: name != SECRET_FILE):
        write_private(directory / name, bundle.files[name])

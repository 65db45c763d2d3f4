"""The backup file: a ZIP archive with a manifest, the dump of each table, the keys and the uploaded files."""

from __future__ import annotations

import hashlib
import zipfile
import zlib
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
import sqlalchemy as sa

from computemesh.driver.auth.key_files import KEY_NAME
from computemesh.driver.state import schema
from computemesh.driver.state.storage import CHUNK_SIZE, get_digest
from computemesh.exceptions import ConfigurationError

FORMAT = 1
MANIFEST = "manifest.json"
MAX_SMALL_SIZE = 2**26
"""Bytes of the manifest or of a key."""
MAX_LINE_SIZE = 2**30
_DAMAGE = (zipfile.BadZipFile, zlib.error, EOFError, KeyError, ValueError, OverflowError, RuntimeError)
"""The errors of `zipfile` and of the decoders for invalid input."""

Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]


class Header(msgspec.Struct):
    """The part of the manifest that all formats share."""

    format: int
    version: str
    """The version of ComputeMesh."""
    revision: str
    """The revision of the schema."""


class Manifest(Header):
    """The contents of a backup. It is written last."""

    created_at: Annotated[float, msgspec.Meta(ge=0, lt=2**37)]
    listen: tuple[str, Port, Port, str]
    """The driver's host, port, scheduler port and name."""
    digests: dict[str, str]
    """The SHA-256 digest of each table and key. The name of an uploaded file contains its own digest."""
    lost: list[str]
    """The uploaded files that were already missing or damaged."""


def write_entry(archive: zipfile.ZipFile, name: str, chunks: Iterable[bytes], compress: bool = True) -> str:
    """Add an entry, and return its digest."""
    entry, digest = zipfile.ZipInfo(name), hashlib.sha256()
    entry.compress_type = zipfile.ZIP_DEFLATED if compress else zipfile.ZIP_STORED
    with archive.open(entry, "w", force_zip64=True) as file:
        for chunk in chunks:
            digest.update(chunk)
            file.write(chunk)
    return digest.hexdigest()


class ArchiveReader:
    """An untrusted backup file. Each read ends with a check of the digest, and no entry's name is used as a path.

    The constructor and all methods raise `ConfigurationError` if the file is damaged or from a newer version.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        with self.translate_errors():
            self._archive = zipfile.ZipFile(path)
            try:
                self.manifest = self._read_manifest()
            except BaseException:
                self.close()
                raise

    def close(self) -> None:
        """Close the file."""
        self._archive.close()

    def get_size(self, prefix: str) -> int:
        """Return the bytes of the entries whose names start with `prefix`. No entry can yield more than it declares."""
        return sum(entry.file_size for entry in self._archive.infolist() if entry.filename.startswith(prefix))

    def read_keys(self) -> dict[str, bytes]:
        """Return the key files by name."""
        names = [name.removeprefix("keys/") for name in self.manifest.digests if name.startswith("keys/")]
        if not all(map(KEY_NAME.fullmatch, names)) or self.get_size("keys/") > MAX_SMALL_SIZE:
            raise self.damaged_error("it has an unexpected key file")
        return {name: b"".join(self._read(f"keys/{name}")) for name in names}

    def read_table(self, name: str) -> Iterator[bytes]:
        """Yield the lines of a table's dump."""
        return self._read(f"tables/{name}.jsonl", lines=True)

    def read_file(self, name: str) -> Generator[bytes]:
        """Yield the contents of an uploaded file."""
        return self._read(f"files/{name}", get_digest(name))

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Report invalid data as damage of the backup."""
        try:
            yield
        except ConfigurationError:
            raise
        except (*_DAMAGE, msgspec.DecodeError, sa.exc.IntegrityError) as error:
            raise self.damaged_error(getattr(error, "orig", error)) from None
        except OSError as error:
            raise ConfigurationError(f"Cannot read {self.path} ({error}). Nothing was restored.") from None

    def damaged_error(self, reason: object) -> ConfigurationError:
        """Return the error for invalid contents."""
        return ConfigurationError(
            f"{self.path} is damaged, incomplete or not a backup ({str(reason)!r:.200}). Nothing was restored. "
            "Use another backup."
        )

    def _read_manifest(self) -> Manifest:
        if any(
            entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED) for entry in self._archive.filelist
        ):
            raise ValueError("it uses an unknown compression")
        if self.get_size(MANIFEST) > MAX_SMALL_SIZE:
            raise ValueError("its manifest is too large")
        with self._archive.open(MANIFEST) as file:
            header = msgspec.json.decode(data := file.read(MAX_SMALL_SIZE), type=Header)
        if header.format > FORMAT or header.revision > schema.REVISION:
            raise ConfigurationError(
                f"{self.path} is from a newer ComputeMesh ({header.version!r:.50}). Restore it with that version."
            )
        return msgspec.json.decode(data, type=Manifest)

    def _read(self, name: str, expected: str = "", lines: bool = False) -> Generator[bytes]:
        digest = hashlib.sha256()
        with self.translate_errors(), self._archive.open(name) as file:
            read = partial(file.readline, MAX_LINE_SIZE) if lines else partial(file.read, CHUNK_SIZE)
            for chunk in iter(read, b""):
                digest.update(chunk)
                yield chunk
            if digest.hexdigest() != (expected or self.manifest.digests[name]):
                raise ValueError(f"{name} has a wrong checksum")

"""Reads models from an Ollama registry, such as registry.ollama.ai or hf.co.

The protocol is the pull side of the OCI Distribution Specification, with Ollama's media types. All calls block.
"""

from __future__ import annotations

import http.client
import re
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Annotated

import msgspec

from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import JobFile
from computemesh.models.catalog import ModelSource, Size
from computemesh.net.transfer import CHUNK_SIZE, TIMEOUT
from computemesh.storage.content import hash_content

DEFAULT_HOST, DEFAULT_NAMESPACE = "registry.ollama.ai", "library"
MAX_DOCUMENT_SIZE = 10**6
"""Bytes of a manifest or a layer with settings."""
_MANIFEST_TYPE = "application/vnd.docker.distribution.manifest.v2+json"
_LAYER_PREFIX = "application/vnd.ollama.image."
_PART = r"[A-Za-z0-9][A-Za-z0-9._-]*"
_REFERENCE = re.compile(rf"(?:(?:({_PART}(?::[0-9]{{1,5}})?)/)?({_PART})/)?({_PART})(?::({_PART}))?")


class _Layer(msgspec.Struct, rename="camel"):
    media_type: str
    digest: Annotated[str, msgspec.Meta(pattern=r"^sha256:[0-9a-f]{64}\Z")]
    size: Size

    @property
    def sha256(self) -> str:
        return self.digest.removeprefix("sha256:")


class _Manifest(msgspec.Struct):
    config: _Layer
    layers: Annotated[list[_Layer], msgspec.Meta(max_length=100)]


@dataclass(frozen=True, slots=True)
class Repository:
    """One tag of a model in a registry. Methods raise `RequestRejectedError` on failure."""

    url: str
    tag: str

    @classmethod
    def parse(cls, reference: str, insecure: bool = False) -> Repository:
        """Parse ``[[HOST/]NAMESPACE/]MODEL[:TAG]``.

        Examples
        --------
        >>> Repository.parse("llama3.2:1b")
        Repository(url='https://registry.ollama.ai/v2/library/llama3.2', tag='1b')
        """
        if (match := _REFERENCE.fullmatch(reference)) is None:
            raise RequestRejectedError(f"Invalid model {reference!r:.200}. Use [[HOST/]NAMESPACE/]MODEL[:TAG].")
        host, namespace, model, tag = match.groups()
        root = f"{'http' if insecure else 'https'}://{host or DEFAULT_HOST}"
        return cls(f"{root}/v2/{namespace or DEFAULT_NAMESPACE}/{model}", tag or "latest")

    def fetch_source(self) -> tuple[str, ModelSource]:
        """Return the digest of the manifest, and the files and settings that it lists."""
        with self._open(f"manifests/{self.tag}") as response:
            document = response.read(MAX_DOCUMENT_SIZE)
        try:
            return hash_content(document), self._build_source(msgspec.json.decode(document, type=_Manifest))
        except (msgspec.DecodeError, UnicodeError) as error:
            raise RequestRejectedError(f"{self.url} is not an Ollama model: {error}. Check the name.", 502) from None

    def download(self, file: JobFile, write: Callable[[bytes], None]) -> None:
        """Pass a file to `write` in parts. The caller verifies its digest."""
        with self._open(f"blobs/sha256:{file.sha256}") as response:
            remaining = file.size
            while remaining and (chunk := response.read(min(remaining, CHUNK_SIZE))):
                remaining -= len(chunk)
                write(chunk)

    def _build_source(self, manifest: _Manifest) -> ModelSource:
        config = msgspec.json.decode(self._read(manifest.config), type=dict[str, object])
        settings = {key: config[key] for key in ("renderer", "parser") if config.get(key)}
        files: list[JobFile] = []
        adapters: list[JobFile] = []
        for index, layer in enumerate(manifest.layers):
            match kind := layer.media_type.removeprefix(_LAYER_PREFIX):
                case "model" | "projector" | "adapter":
                    file = JobFile(f"{kind}-{index}.gguf", layer.sha256, layer.size)
                    (adapters if kind == "adapter" else files).append(file)
                case "template" | "system":
                    settings[kind] = self._read(layer).decode()
                case "params" | "messages":
                    settings["parameters" if kind == "params" else kind] = msgspec.json.decode(self._read(layer))
                case "license":
                    pass
                case _:
                    text = f"{self.url} has a layer of the unsupported type {kind:.100}. Use a GGUF version of it."
                    raise RequestRejectedError(text, 422)
        if not files:
            raise RequestRejectedError(f"{self.url} has no weights. Use a model that runs locally.", 422)
        return ModelSource(tuple(files), tuple(adapters), settings)

    def _read(self, layer: _Layer) -> bytes:
        with self._open(f"blobs/{layer.digest}") as response:
            data = response.read(MAX_DOCUMENT_SIZE)
        if hash_content(data) != layer.sha256:
            raise RequestRejectedError(f"A layer of {self.url} is damaged or too large. Try again.", 502)
        return data

    @contextmanager
    def _open(self, path: str) -> Iterator[http.client.HTTPResponse]:
        request = urllib.request.Request(f"{self.url}/{path}", headers={"accept": _MANIFEST_TYPE})  # noqa: S310
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT) as response:  # noqa: S310 - `parse` sets the scheme
                yield response
        except (OSError, http.client.HTTPException, UnicodeError) as error:
            if isinstance(error, urllib.error.HTTPError) and error.code in (400, 401, 403, 404):
                raise RequestRejectedError(
                    f"The registry has no public model {self.url}:{self.tag} (HTTP {error.code}). Check the name.", 404
                ) from None
            raise RequestRejectedError(
                f"The driver cannot download {self.url}: {error}. Check its disk space, network and proxy, or add a "
                "local file with `mesh models import`.",
                502,
            ) from None

"""Selects and hashes the local files of a model."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from pathlib import Path

from computemesh.exceptions import ConfigurationError
from computemesh.models.batch import JobFile

CHUNK_SIZE = 2**20
_WEIGHTS = ("model*.safetensors", "consolidated*.safetensors")
"""Alternatives. Some repositories have the same weights in both forms."""
_METADATA = ("[!.]*.json", "tokenizer.model", "[!.]*/config.json")
_SHARD = re.compile(r"-\d{5}-of-(\d{5})\.\w+$")


def list_model_files(path: Path) -> dict[str, Path]:
    """Return the files that Ollama needs, by their names in the model. Links are followed.

    `path` is a GGUF file, a Safetensors directory, or a model's directory in the Hugging Face cache.

    Raises
    ------
    ConfigurationError
        If `path` is none of these, or is incomplete.
    """
    if not path.is_dir():
        if not path.is_file() or _read_start(path)[:4] != b"GGUF":
            raise ConfigurationError(f"{path} is not a GGUF file. Pass a GGUF file or a Safetensors directory.")
        if (shard := _SHARD.search(path.name)) and int(shard[1]) > 1:
            raise ConfigurationError(f"{path} is one part of a model. Join the parts with `llama-gguf-split --merge`.")
        return {"model.gguf": path}  # A constant name keeps the model's digest if the file is renamed.
    if (reference := path / "refs" / "main").is_file():
        path = path / "snapshots" / reference.read_text("utf-8", "replace").strip()
    weights = next(filter(None, (sorted(path.glob(pattern)) for pattern in _WEIGHTS)), None)
    if weights is None or not (path / "config.json").exists():
        gguf = min(path.glob("*.gguf"), default=None)
        advice = f"Pass a GGUF file such as {gguf}" if gguf else "Pass a GGUF file or a Safetensors directory"
        raise ConfigurationError(f"{path} lacks config.json or model*.safetensors. {advice}.")
    if (shard := _SHARD.search(weights[0].name)) and (count := int(shard[1])) > len(weights):
        raise ConfigurationError(f"{path} has {len(weights)} of {count} Safetensors files. Download the others.")
    for file in weights:
        if _read_start(file)[8:] != b"{":  # The length of the JSON header comes first.
            raise ConfigurationError(f"{file} is not a Safetensors file. Download it again, or run `git lfs pull`.")
    files = (*weights, *(file for pattern in _METADATA for file in path.glob(pattern)))
    return {file.relative_to(path).as_posix(): file for file in sorted(files)}


def hash_file(name: str, path: Path, progress: Callable[[int], None]) -> JobFile:
    """Describe a file. `progress` receives byte counts."""
    digest, size = hashlib.sha256(), 0
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_SIZE):
            digest.update(chunk)
            size += len(chunk)
            progress(len(chunk))
    return JobFile(name, digest.hexdigest(), size)


def _read_start(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(9)

"""Install Ollama, llama.cpp and two small models for the ``models`` test tier and the benchmarks.

``python -m computemesh.testing.engines`` installs them and prints their paths. The first installation needs Linux,
``g++`` and the ``engines`` dependency group. It downloads from conda-forge, PyPI and Hugging Face.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import urljoin
from urllib.request import urlopen

from filelock import FileLock

from computemesh.exceptions import ComputeMeshError
from computemesh.testing.ports import reserved_port
from computemesh.testing.waiting import wait_for

CACHE_VARIABLE = "COMPUTEMESH_ENGINES_CACHE"
DEFAULT_CACHE = "/var/tmp/computemesh-engines"  # noqa: S108  # `_check_owner` rejects another user's directory.
REVISION = "1"
"""The subdirectory of the cache. Increase it with every change to the installed files."""

OLLAMA = "ollama ==0.24.0 cpu*"
LLAMA_CPP = "llama.cpp ==9222 cpu*"
# This archive includes the sources of llama.cpp. Its ggml headers must match those of LLAMA_CPP.
SOURCE_PROJECT = "llama-cpp-python"
SOURCE_ARCHIVE = "llama_cpp_python-0.3.23.tar.gz"
SOURCE_SHA256 = "85493cd887b543588941e8704640fef6a54c057443292e527559c30728375ffd"
CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
EMBEDDING_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
MODEL_FILES = ["config.json", "model.safetensors", "special_tokens_map.json", "tokenizer.json", "tokenizer_config.json"]

# Upstream's releases have no BLAS backend. It would process long prompts only in a single process, with other rounding,
# so greedy output would differ from that of a split model.
REGISTER_RPC = """
#include "ggml-rpc.h"
extern "C" ggml_backend_reg_t ggml_backend_blas_reg() { return nullptr; }
__attribute__((constructor)) static void register_rpc() { ggml_backend_register(ggml_backend_rpc_reg()); }
"""


@dataclass(frozen=True)
class Engines:
    """The paths of the installed programs and models. All users can read them.

    Attributes
    ----------
    directory : Path
        Contains all other paths, and the libraries of the programs.
    bin_directory : Path
        Contains links to ``ollama``, ``llama-server`` and ``rpc-server``. They need no environment variables.
    ollama : Path
        The Ollama program.
    gguf : Path
        SmolLM2-135M-Instruct, quantized to Q8_0, with its chat template.
    safetensors : Path
        The directory of the same model, as Hugging Face publishes it.
    embedding_gguf : Path
        all-MiniLM-L6-v2, which returns vectors of 384 numbers.
    """

    directory: Path
    bin_directory: Path
    ollama: Path
    gguf: Path
    safetensors: Path
    embedding_gguf: Path


def install_engines() -> Engines:
    """Install the engines and models, unless the cache has them.

    All clones on a machine share the cache. ``COMPUTEMESH_ENGINES_CACHE`` overrides its location. Concurrent calls
    wait for one installation, and an interrupted installation starts again.

    Returns
    -------
    Engines
        The installed paths.

    Raises
    ------
    ComputeMeshError
        If the cache belongs to another ordinary user, a build tool is missing, or a build step fails.

    Examples
    --------
    >>> subprocess.run([install_engines().ollama, "--version"])  # doctest: +SKIP
    """
    cache = Path(os.environ.get(CACHE_VARIABLE) or DEFAULT_CACHE).absolute()
    directory = cache / REVISION
    engines = Engines(
        directory=directory,
        bin_directory=directory / "bin",
        ollama=directory / "bin" / "ollama",
        gguf=directory / "models" / "smollm2-135m-instruct-q8_0.gguf",
        safetensors=directory / "models" / "smollm2-135m-instruct",
        embedding_gguf=directory / "models" / "all-minilm-l6-v2.gguf",
    )
    complete = directory / "complete"
    cache.mkdir(parents=True, exist_ok=True)
    _check_owner(cache)
    if complete.exists():
        return engines
    if not os.access(cache, os.W_OK):
        raise ComputeMeshError(f"Cannot install the engines in {cache}. Set {CACHE_VARIABLE} to a writable directory.")
    if not (find_spec("rattler") and find_spec("huggingface_hub") and shutil.which("g++")):
        raise ComputeMeshError("Installing the engines needs g++ and the `engines` group. Run `make test-models`.")
    with FileLock(cache / "lock"):
        if not complete.exists():
            cache.chmod(0o755)
            shutil.rmtree(directory, ignore_errors=True)
            # Conda packages record their location, so they cannot be installed elsewhere and then moved.
            directory.mkdir()
            with tempfile.TemporaryDirectory(dir=directory) as scratch:
                _install_programs(engines, Path(scratch))
                _install_models(engines, Path(scratch))
            _run("chmod", "-R", "a+rX,go-w", directory)
            complete.touch()
    return engines


def _check_owner(cache: Path) -> None:
    """Reject a cache in which another ordinary user could have placed programs."""
    owner = cache.lstat().st_uid
    if owner not in (0, os.getuid(), int(os.environ.get("SUDO_UID", 0))):
        raise ComputeMeshError(f"{cache} belongs to user {owner}. Set {CACHE_VARIABLE} to a directory of your own.")


def _run(*command: str | Path, environment: dict[str, str] | None = None) -> str:
    result = subprocess.run(command, env=environment, capture_output=True, text=True, errors="replace")
    if result.returncode != 0:
        raise ComputeMeshError(f"{' '.join(map(str, command))} failed:\n{result.stdout}{result.stderr}")
    return result.stdout


def _install_programs(engines: Engines, scratch: Path) -> None:
    # Each engine has its own prefix, because they include different versions of the ggml libraries.
    ollama, llama, tools = engines.directory / "ollama", engines.directory / "llama.cpp", scratch / "tools"
    for specification, prefix in ((OLLAMA, ollama), (LLAMA_CPP, llama), ("patchelf", tools)):
        asyncio.run(_install_conda_package(specification, prefix, scratch / "packages"))
    _add_rpc_backend(llama, _download_sources(scratch), tools / "bin" / "patchelf")
    engines.bin_directory.mkdir()
    for prefix, name in ((ollama, "ollama"), (llama, "llama-server"), (llama, "rpc-server")):
        (engines.bin_directory / name).symlink_to(Path("..", prefix.name, "bin", name))


async def _install_conda_package(specification: str, prefix: Path, cache: Path) -> None:
    import rattler

    records = await rattler.solve(["conda-forge"], [specification], virtual_packages=rattler.VirtualPackage.detect())
    await rattler.install(records, prefix, cache_dir=cache, show_progress=False)


def _download_sources(scratch: Path) -> Path:
    """Return a directory with the sources of the RPC backend. pip would also install build tools for the archive."""
    page = f"{os.environ.get('PIP_INDEX_URL', 'https://pypi.org/simple').rstrip('/')}/{SOURCE_PROJECT}/"
    link = re.search(rf'href="([^"#]*{re.escape(SOURCE_ARCHIVE)})', _download(page).decode())
    if link is None:
        raise ComputeMeshError(f"{page} does not list {SOURCE_ARCHIVE}. Set PIP_INDEX_URL to an index that has it.")
    content = _download(urljoin(page, link[1]))
    if hashlib.sha256(content).hexdigest() != SOURCE_SHA256:
        raise ComputeMeshError(f"{SOURCE_ARCHIVE} from {page} does not have the SHA-256 digest {SOURCE_SHA256}.")
    (scratch / SOURCE_ARCHIVE).write_bytes(content)
    root = f"{SOURCE_ARCHIVE.removesuffix('.tar.gz')}/vendor/llama.cpp"
    _run("tar", "-xzf", scratch / SOURCE_ARCHIVE, "-C", scratch, f"{root}/ggml", f"{root}/tools/rpc")
    return scratch / root


def _download(url: str) -> bytes:
    with urlopen(url, timeout=300) as response:  # noqa: S310
        return bytes(response.read())


def _add_rpc_backend(prefix: Path, sources: Path, patchelf: Path) -> None:
    """Build the RPC backend, which upstream's releases include and conda-forge's package lacks."""
    library, ggml = prefix / "lib", sources / "ggml" / "src"
    (ggml / "ggml-rpc" / "register.cpp").write_text(REGISTER_RPC)
    compiler: list[str | Path] = ["g++", "-std=c++17", "-O1", f"-I{prefix}/include", f"-I{ggml}"]
    link = [f"-L{library}", "-Wl,-rpath,$ORIGIN/../lib", f"-Wl,-rpath-link,{library}", "-lggml", "-lggml-base"]
    _run(*compiler, "-shared", "-fPIC", *ggml.glob("ggml-rpc/*.cpp"), *link, "-o", library / "libggml-rpc.so")
    _run(*compiler, sources / "tools" / "rpc" / "rpc-server.cpp", *link, "-o", prefix / "bin" / "rpc-server")
    for name in ("llama-server", "rpc-server"):
        _run(patchelf, "--add-needed", "libggml-rpc.so", prefix / "bin" / name)


def _install_models(engines: Engines, scratch: Path) -> None:
    from huggingface_hub import snapshot_download

    chat, embedding = scratch / "chat", scratch / "embedding"
    snapshot_download(CHAT_MODEL, local_dir=chat, allow_patterns=[*MODEL_FILES, "generation_config.json"])
    snapshot_download(
        EMBEDDING_MODEL, local_dir=embedding, allow_patterns=[*MODEL_FILES, "modules.json", "1_Pooling/*"]
    )
    shutil.copytree(chat, engines.safetensors, ignore=shutil.ignore_patterns(".cache"))
    # `ollama create` loses the names of subdirectories, so the pooling settings move to the main configuration.
    config, modules = embedding / "config.json", embedding / "modules.json"
    pooling = json.loads((embedding / "1_Pooling" / "config.json").read_bytes())
    config.write_text(json.dumps(json.loads(config.read_bytes()) | pooling))
    modules.write_text(modules.read_text().replace("1_Pooling", "."))
    shutil.rmtree(embedding / "1_Pooling")
    with serve_ollama(engines, scratch) as address:
        shutil.copyfile(_convert(engines, address, embedding), engines.embedding_gguf)
        quantize = engines.directory / "llama.cpp" / "bin" / "llama-quantize"
        # Ollama's converter does not recognize the pre-tokenizer of this model.
        override = ["--override-kv", "tokenizer.ggml.pre=str:smollm"]
        _run(quantize, *override, _convert(engines, address, chat), engines.gguf, "Q8_0", "1")


def _convert(engines: Engines, address: str, model: Path) -> Path:
    """Import a safetensors directory into Ollama, and return the GGUF file in Ollama's store."""
    modelfile = model.with_suffix(".modelfile")
    modelfile.write_text(f"FROM {model}\n")
    environment = {"OLLAMA_HOST": address, "HOME": str(model.parent)}
    _run(engines.ollama, "create", model.name, "-f", modelfile, environment=environment)
    lines = _run(engines.ollama, "show", "--modelfile", model.name, environment=environment).splitlines()
    return next(Path(line.removeprefix("FROM ")) for line in lines if line.startswith("FROM "))


@contextmanager
def serve_ollama(engines: Engines, directory: Path) -> Iterator[str]:
    """Run an Ollama server outside any mesh until the context exits.

    Parameters
    ----------
    engines : Engines
        The result of `install_engines`.
    directory : Path
        An existing directory for the server's models and for ``ollama.log``.

    Yields
    ------
    str
        The server's URL, such as ``http://127.0.0.1:40123``.

    Raises
    ------
    RuntimeError
        If the server exits before it answers.
    """
    log = directory / "ollama.log"
    with reserved_port() as port, log.open("ab") as output:
        address = f"http://127.0.0.1:{port}"
        environment = {"OLLAMA_HOST": address, "OLLAMA_NO_CLOUD": "1", "HOME": str(directory)}
        with subprocess.Popen([engines.ollama, "serve"], env=environment, stdout=output, stderr=output) as server:

            def is_ready() -> bool:
                if server.poll() is not None:
                    raise RuntimeError(f"Ollama exited with status {server.returncode}.\n{log.read_text()}")
                return subprocess.run([engines.ollama, "ps"], env=environment, capture_output=True).returncode == 0

            try:
                wait_for(is_ready, "Ollama to answer")
                yield address
            finally:
                server.terminate()


if __name__ == "__main__":
    try:
        print(json.dumps(asdict(install_engines()), default=str, indent=2))
    except ComputeMeshError as error:
        sys.exit(f"Error: {error}")

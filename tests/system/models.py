"""Starts a mesh whose nodes have real inference engines, and sends requests as an ordinary user."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from computemesh.models.batch import ExecutorKind, JobFile
from computemesh.models.catalog import ImportRequest, ModelPlacement, ModelSource, ModelState
from computemesh.models.inference import Answer, ModelRequest
from computemesh.net.api_client import DriverClient
from computemesh.net.model_client import ModelClient
from computemesh.security.credentials import Identity, load_identity
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.engines import Engines
from tests.system.jobs import User
from tests.system.kernels import start_mesh

CHAT, EMBEDDING = "smol", "minilm"
FRANCE = ModelRequest(prompt="What is the capital of France?", temperature=0, max_tokens=12)
STORY = ModelRequest(prompt="Write a long story about a dragon.", temperature=0, max_tokens=200)
PRICE, PAYOUT = 3, 2


class ModelUser(User):
    def __init__(self, identity: Identity) -> None:
        super().__init__(identity)
        self.name = identity.name
        self.models = ModelClient(DriverClient(identity, timeout=30, rediscover=False))

    def ask(self, request: ModelRequest = FRANCE, model: str = CHAT) -> Answer:
        return self.models.generate(model, request)

    def prompts(self, payloads: Iterable[object], model: str = CHAT, **options: Any) -> str:
        return self.start(ExecutorKind.MODEL, model, payloads, **options)

    def add_model(self, name: str, path: Path, **options: Any) -> None:
        """Import a GGUF file or a Safetensors directory."""
        paths = {hash_file(file): file for file in (path.glob("[!.]*") if path.is_dir() else [path])}
        files = tuple(JobFile(file.name, digest, file.stat().st_size) for digest, file in sorted(paths.items()))
        self.models.import_model(ImportRequest(name=name, source=ModelSource(files), **options), paths)

    def locate(self, model: str) -> dict[str, ModelPlacement]:
        return {item.node: item for entry in self.models.list_models() if entry.name == model for item in entry.nodes}

    def wait_for_model(self, model: str, *nodes: str) -> None:
        """Wait until the nodes take requests for a model."""

        def is_ready() -> bool:
            found = self.locate(model)
            assert all(item.state is not ModelState.FAILED for item in found.values()), found
            return all(
                node in found and found[node].state is ModelState.READY and not found[node].message for node in nodes
            )

        wait_for(is_ready, f"{model} on {nodes}", 120)

    def settle(self) -> int:
        """Wait until no credits are reserved, and return those that were spent."""

        def get_account() -> Any:
            account = next(item for item in self.get_credits().accounts if item.name == self.name)
            return not account.reserved and account

        return int(wait_for(get_account, "the refunds").spent)


def hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def get_admin(mesh: MeshHarness) -> ModelUser:
    return ModelUser(load_identity(mesh.home / "admin"))


def add_user(mesh: MeshHarness, name: str) -> ModelUser:
    """Log in a user who has credits."""
    user = ModelUser(mesh.login(name))
    get_admin(mesh).grant_credits(name, 10_000)
    return user


@contextmanager
def start_model_mesh(directory: Path, engines: Engines, *nodes: str) -> Iterator[MeshHarness]:
    """Start a mesh with credits, whose nodes have only the base package, the engines and the model `CHAT`."""
    with start_mesh(directory, bare=True) as mesh:
        mesh.environment["DASK_COMPUTEMESH__AGENT__MODELS__PROGRAMS"] = str(engines.bin_directory)
        admin = get_admin(mesh)
        admin.configure_credits(True, PRICE, PAYOUT)
        mesh.start_nodes(*nodes)
        admin.add_model(CHAT, engines.gguf)
        admin.wait_for_model(CHAT, *nodes)
        yield mesh


def find_engines(mesh: MeshHarness, node: str, program: str = "ollama") -> list[psutil.Process]:
    """Return a node's engine processes, parents first."""
    found = []
    for process in mesh.tree(node):
        try:
            if process.name() == program and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
        except psutil.Error:
            continue
    return found

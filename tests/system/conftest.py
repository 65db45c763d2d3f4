"""Fixtures for tests on a real mesh."""

from __future__ import annotations

import time
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from computemesh.testing import MeshHarness

REPOSITORY = Path(__file__).parents[2]


def waiting_for(file: str, bound: float = 300) -> str:
    """Run as a task until `file` exists, for `bound` seconds at most."""
    deadline = time.monotonic() + bound
    while not Path(file).exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    return file


def warns(go: str) -> None:
    """Print and warn as ordinary code does, and wait for the file `go`."""
    print("half way")
    warnings.warn("mind the gap", stacklevel=1)
    waiting_for(go)


def new_cluster(folder: Path, kind: type[MeshHarness] = MeshHarness, **options: Any) -> MeshHarness:
    """Return a harness in one of pytest's directories. Its workers can import the task functions of these tests."""
    # pytest's directories are private, and the tasks of an agent that runs as root have another user ID.
    for each in (folder, *folder.parents[:3]):
        if not each.stat().st_mode & 0o001 and (each == folder or each.name.startswith(("pytest-", "popen-"))):
            each.chmod(0o755)
    return kind(folder, environment={"PYTHONPATH": str(REPOSITORY)}, **options)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MeshHarness]:
    """A running driver without nodes, for one test."""
    with new_cluster(tmp_path) as cluster:
        cluster.start_driver()
        yield cluster


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    """A mesh with two nodes, shared by the tests of one file."""
    with new_cluster(tmp_path_factory.mktemp("mesh")) as cluster:
        cluster.start_driver()
        cluster.start_nodes("desk", "rack")
        yield cluster

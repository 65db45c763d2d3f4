"""A mesh of one machine that has an owner: a real driver, a real agent, its worker in its sandbox."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil

from computemesh.testing import MeshHarness

PRODUCTION_PRIORITY = {"DASK_COMPUTEMESH__AGENT__LOWER_PRIORITY": "True"}
"""Benchmarks measure workers at the priority that they have on a real node."""


@contextlib.contextmanager
def desktop_node(policy: str, **environment: str) -> Iterator[tuple[Path, int]]:
    """Give the driver's home and the agent's process, once the worker runs; `environment` is the agent's."""
    with MeshHarness(environment=PRODUCTION_PRIORITY) as cluster:
        cluster.node_options = ("--not-dedicated",)
        cluster.get_home("laptop").mkdir()
        (cluster.get_home("laptop") / "policy.toml").write_text(policy, "utf-8")
        cluster.start_driver()
        agent = cluster.start_node("laptop", **environment)
        cluster.wait_for_nodes("laptop", timeout=180)
        yield cluster.home, agent.pid


@contextlib.contextmanager
def screen() -> Iterator[str]:
    """Give an X server without a screen.

    Raises:
        SystemExit: the programs are missing.
    """
    for program in ("Xvfb", "xdotool"):
        if shutil.which(program) is None:
            raise SystemExit(f"{program} is needed for real input and is not here: `make test-all` installs it")
    read, write = os.pipe()
    server = subprocess.Popen(
        ["Xvfb", "-displayfd", str(write), "-nolisten", "tcp", "-screen", "0", "64x64x24"],
        pass_fds=[write], stderr=subprocess.DEVNULL,
    )  # fmt: skip
    os.close(write)
    with os.fdopen(read) as number:
        name = f":{number.readline().strip()}"
    try:
        yield name
    finally:
        server.terminate()
        server.wait()


def press_a_key(display: str) -> None:
    """Be the owner; returns before the key is down."""
    subprocess.Popen(["xdotool", "key", "a"], env={**os.environ, "DISPLAY": display})


def below(agent: int) -> list[int]:
    """Return what runs below the agent: its worker and all of that."""
    return [process.pid for process in psutil.Process(agent).children(recursive=True)]

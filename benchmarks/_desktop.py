"""A mesh with one non-dedicated node, and simulated keyboard input from its owner."""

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
    """Yield the driver's home directory and the agent's PID. `environment` applies to the agent."""
    with MeshHarness(environment=PRODUCTION_PRIORITY) as cluster:
        cluster.node_options = ("--not-dedicated",)
        cluster.get_home("laptop").mkdir()
        (cluster.get_home("laptop") / "policy.toml").write_text(policy, "utf-8")
        cluster.start_driver()
        agent = cluster.start_node("laptop", **environment)
        cluster.wait_for_nodes("laptop", timeout=180)
        yield cluster.home, agent.pid


@contextlib.contextmanager
def virtual_display() -> Iterator[str]:
    """Start Xvfb and yield its display name."""
    for program in ("Xvfb", "xdotool"):
        if shutil.which(program) is None:
            raise SystemExit(f"{program} is required to simulate input. Run `make test-all` to install it.")
    read_fd, write_fd = os.pipe()
    server = subprocess.Popen(
        ["Xvfb", "-displayfd", str(write_fd), "-nolisten", "tcp", "-screen", "0", "64x64x24"],
        pass_fds=[write_fd], stderr=subprocess.DEVNULL,
    )  # fmt: skip
    os.close(write_fd)
    with os.fdopen(read_fd) as pipe:
        display = f":{pipe.readline().strip()}"
    try:
        yield display
    finally:
        server.terminate()
        server.wait()


def press_key(display: str) -> None:
    """Send a key press without waiting for its delivery."""
    subprocess.Popen(["xdotool", "key", "a"], env={**os.environ, "DISPLAY": display})


def descendant_pids(agent: int) -> list[int]:
    return [process.pid for process in psutil.Process(agent).children(recursive=True)]

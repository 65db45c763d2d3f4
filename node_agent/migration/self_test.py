"""Finds out whether this machine can move running tasks: by saving a process here, and making it anew.

CRIU's own check says that all is well where it then cannot save a process with a socket.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from computemesh import config
from computemesh.node_agent.executors.process.channel import OUTBOX_FILE
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import DEFAULT_TASK_UID, ContainerConfig, configure_container
from computemesh.node_agent.migration.criu.install import get_install_directory
from computemesh.node_agent.migration.helper.client import HelperClient
from computemesh.node_agent.migration.helper.protocol import HelperReady
from computemesh.node_agent.migration.helper.settings import INSTALL_DIRECTORY, private_directory, socket_path
from computemesh.node_agent.platforms.processes import LINUX, get_process_state
from computemesh.sandbox.layers import Layer, Sandbox
from computemesh.security.credentials import write_private

PROCESS_NAME = "m-00000000"
HEARTBEAT_SCRIPT = """
import socket, time
with socket.socket() as server:
    server.bind(("127.0.0.1", 0))
    server.listen()
    while True:
        with open("../out", "w") as file:
            file.write(str(time.monotonic()))
        time.sleep(0.005)
"""
HEARTBEAT_TIMEOUT = 10.0


@dataclass(frozen=True, slots=True)
class MigrationSupport:
    """By what this machine moves tasks, and how long it took with a small process, in seconds."""

    criu_version: str
    task_uid: int
    """Who capsules are."""
    dump_seconds: float
    restore_seconds: float
    gpu_support: str = ""
    """Whether tasks that use its GPUs can move, in words."""


def run(sandbox: Sandbox, refresh: bool = False) -> MigrationSupport:
    """Return by what this machine moves tasks that are confined like `sandbox`.

    How the trial went is remembered until the machine boots or what moves them changes, but for who asks `anew`.

    Raises:
        MigrationError: it cannot, and why.
    """
    if reason := _find_missing_prerequisite():
        raise MigrationError(reason)
    if sandbox.layer is Layer.OFF:
        raise MigrationError("tasks are not confined here (computemesh.agent.sandbox)")
    cache_key = [_get_boot_id(), socket_path().stat().st_mtime_ns, str(sandbox.layer)]
    cache_path = (private_directory() or get_install_directory().parent) / "migration-self-test.json"
    try:
        cached = json.loads(cache_path.read_text("utf-8"))
        if cached["about"] == cache_key and not refresh:
            if cached["why"]:
                raise MigrationError(f"{cached['why']} (found earlier: `mesh doctor` tries again)")
            return MigrationSupport(**cached["ability"])
    except (OSError, ValueError, KeyError, TypeError):
        pass  # never tried, or by another version
    support, reason = None, ""
    try:
        support = _probe(sandbox)
    except MigrationError as error:
        reason = str(error)
        raise
    finally:
        entry = {"about": cache_key, "why": reason, "ability": support and asdict(support)}
        write_private(cache_path, json.dumps(entry).encode())
    return support


def can_install_criu() -> bool:
    """Return whether all that could be missing is a CRIU that works here."""
    return not _find_missing_prerequisite() and os.geteuid() == 0


def _find_missing_prerequisite() -> str:
    if not LINUX:
        return "only Linux can save running processes"
    if not config.get("agent.migration"):
        return "its owner has turned that off (computemesh.agent.migration)"
    if not Path("/proc/self/ns/time").exists():
        return "this machine's kernel has no clock for each process (time namespaces, Linux 5.6)"
    if os.access(socket_path(), os.F_OK):
        return ""
    if INSTALL_DIRECTORY.exists():
        python = f"python{sys.version_info.major}.{sys.version_info.minor}"
        return (
            "the migration service is not running. Start it with `sudo systemctl start computemesh-migration`, or "
            f"without systemd with `sudo {python} -I {INSTALL_DIRECTORY}`"
        )
    mesh = Path(sys.prefix, "bin", "mesh")
    return f"the migration service is not installed. Run `sudo {mesh} doctor --enable-migration`"


def _probe(sandbox: Sandbox) -> MigrationSupport:
    with tempfile.TemporaryDirectory(prefix="computemesh-trial-") as directory:
        work = Path(directory, "work")
        for name in ("tasks", "worker"):
            (work / name).mkdir(parents=True)
        command = (sys.executable, "-I", "-S", "-c", HEARTBEAT_SCRIPT)
        container = configure_container(
            replace(sandbox, work=work), Path(directory, "place"), DEFAULT_TASK_UID, os.environ, True, command
        )
        ready: list[HelperReady] = []
        with closing(HelperClient(container, os.geteuid() == 0, on_ready=ready.append)) as helper:
            dump, restore = _time_dump_and_restore(helper, container)
        return MigrationSupport(ready[0].criu_version, ready[0].task_uid, dump, restore, ready[0].gpu_support)


def _time_dump_and_restore(helper: HelperClient, container: ContainerConfig) -> tuple[float, float]:
    heartbeat = Path(container.tasks_directory, PROCESS_NAME, OUTBOX_FILE)
    pid = helper.launch(PROCESS_NAME)
    if get_process_state(pid) == "X":
        raise MigrationError("other users' processes cannot be seen here (/proc is mounted with hidepid)")
    _wait_for_heartbeat(heartbeat)
    os.close(helper.inspect(PROCESS_NAME)[1])
    dump_start = time.monotonic()
    helper.dump(PROCESS_NAME)
    dump_end = time.monotonic()
    helper.kill(PROCESS_NAME)
    while helper.is_alive(PROCESS_NAME):
        time.sleep(0.002)
    restore_start = time.monotonic()
    helper.restore(PROCESS_NAME)
    restore_end = time.monotonic()
    helper.resume(PROCESS_NAME)
    _wait_for_heartbeat(heartbeat)
    return dump_end - dump_start, restore_end - restore_start


def _wait_for_heartbeat(heartbeat: Path) -> None:
    before, deadline = _get_mtime(heartbeat), time.monotonic() + HEARTBEAT_TIMEOUT
    while _get_mtime(heartbeat) == before:
        if time.monotonic() > deadline:
            raise MigrationError("a process that was saved and made anew does not run")
        time.sleep(0.002)


def _get_mtime(file: Path) -> int:
    return file.stat().st_mtime_ns if file.exists() else 0


def _get_boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()

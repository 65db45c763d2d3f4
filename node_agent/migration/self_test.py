"""Test whether this machine supports migration, by dumping and restoring a small process.

``criu check`` is not enough: it passes on systems where CRIU cannot dump a process that has a socket.

See `computemesh.node_agent.migration` for the terms *helper* and *manifest*.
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
from computemesh.node_agent.migration.container.environment import describe_own_environment
from computemesh.node_agent.migration.container.mounts import ContainerConfig, configure_container
from computemesh.node_agent.migration.criu.install import get_install_directory
from computemesh.node_agent.migration.helper.client import HelperClient
from computemesh.node_agent.migration.helper.protocol import HelperReady
from computemesh.node_agent.migration.helper.settings import INSTALL_DIRECTORY, private_directory, socket_path
from computemesh.node_agent.platforms.processes import LINUX, get_process_state
from computemesh.sandbox.layers import Layer, Sandbox
from computemesh.sandbox.selection import boot_id
from computemesh.security.credentials import write_private
from computemesh.utils.errors import log_and_suppress

PROCESS_NAME = "m-00000000"  # The helper accepts only names of this form.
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
"""Code of the test process. It shows that it is running by rewriting ``../out``, which is its `OUTBOX_FILE`."""
HEARTBEAT_TIMEOUT = 10.0


@dataclass(frozen=True, slots=True)
class MigrationSupport:
    """Result of a successful self-test."""

    criu_version: str
    task_uid: int
    """The user ID of the test process. Each mesh user has another ID in the same range."""
    dump_seconds: float
    restore_seconds: float
    gpu_support: str = ""
    """A sentence for ``mesh doctor`` on whether GPU tasks can migrate."""


def run(sandbox: Sandbox, refresh: bool = False) -> MigrationSupport:
    """Test migration for tasks in `sandbox`, and raise `MigrationError` if it does not work.

    The outcome is cached until the machine or the migration service restarts, or ``agent.task-limits`` changes.
    `refresh` ignores the cache.
    """
    if reason := _find_missing_prerequisite():
        raise MigrationError(reason)
    if sandbox.layer is Layer.OFF:  # The layer is the sandbox mechanism, such as bubblewrap.
        raise MigrationError(
            "migration requires the sandbox, which is disabled by computemesh.agent.sandbox. Set it to auto"
        )
    limits = [config.get(f"agent.task-limits.{name}") for name in ("read", "write", "disk", "open-files", "processes")]
    cache_key = [boot_id(), socket_path().stat().st_mtime_ns, str(sandbox.layer), str(limits)]
    cache_path = (private_directory() or get_install_directory().parent) / "migration-self-test.json"
    with log_and_suppress(OSError, ValueError, KeyError, TypeError):  # The cache is missing or has another format.
        cached = json.loads(cache_path.read_text("utf-8"))
        if cached["key"] == cache_key and not refresh:
            if cached["error"]:
                raise MigrationError(f"{cached['error']} (cached result; run `mesh doctor` to test again)")
            return MigrationSupport(**cached["support"])
    support, reason = None, ""
    try:
        support = _probe(sandbox)
    except MigrationError as error:
        reason = str(error)
        raise
    finally:
        entry = {"key": cache_key, "error": reason, "support": support and asdict(support)}
        write_private(cache_path, json.dumps(entry).encode())
    return support


def can_install_criu() -> bool:
    """Return whether this process is root and all prerequisites other than CRIU are met."""
    return not _find_missing_prerequisite() and os.geteuid() == 0


def _find_missing_prerequisite() -> str:
    if not LINUX:
        return "only Linux supports migration"
    if not config.get("agent.migration"):
        return "migration is disabled by computemesh.agent.migration. Set it to true"
    if not Path("/proc/self/ns/time").exists():
        return "migration requires time namespaces (Linux 5.6 or later)"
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
    with tempfile.TemporaryDirectory(prefix="computemesh-self-test-") as directory:
        work = Path(directory, "work")
        for name in ("tasks", "worker"):
            (work / name).mkdir(parents=True)
        container = configure_container(
            replace(sandbox, work=work),
            describe_own_environment(),
            Path(directory),
            sandbox.environment(os.environ),
            cluster="self-test",
            user="",
            dedicated=True,
            arguments=("-I", "-S", "-c", HEARTBEAT_SCRIPT),
        )
        ready: list[HelperReady] = []
        with closing(HelperClient(container, os.geteuid() == 0, on_ready=ready.append)) as helper:
            dump, restore = _time_dump_and_restore(helper, container)
        return MigrationSupport(ready[0].criu_version, ready[0].task_uid, dump, restore, ready[0].gpu_support)


def _time_dump_and_restore(helper: HelperClient, container: ContainerConfig) -> tuple[float, float]:
    heartbeat = Path(container.tasks_directory, PROCESS_NAME, OUTBOX_FILE)
    pid = helper.launch(PROCESS_NAME)
    if get_process_state(pid) == "X":  # dead, or not visible in /proc
        raise MigrationError("the agent cannot see task processes, because /proc is mounted with hidepid")
    _wait_for_heartbeat(heartbeat)
    os.close(helper.inspect(PROCESS_NAME)[1])  # A dump requires an inspection, but the manifest is not needed.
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
            raise MigrationError(f"the test process made no progress for {HEARTBEAT_TIMEOUT:g} s. Retry `mesh doctor`")
        time.sleep(0.002)


def _get_mtime(file: Path) -> int:
    return file.stat().st_mtime_ns if file.exists() else 0

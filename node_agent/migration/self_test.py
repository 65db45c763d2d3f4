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
from computemesh.node_agent.migration.container.mounts import NOBODYS, House, house_of
from computemesh.node_agent.migration.criu.install import place
from computemesh.node_agent.migration.helper.client import HelperClient
from computemesh.node_agent.migration.helper.protocol import HelperReady
from computemesh.node_agent.migration.helper.settings import INSTALL_DIRECTORY, private_directory, socket_path
from computemesh.node_agent.platforms.processes import LINUX, get_process_state
from computemesh.sandbox.layers import Layer, Sandbox
from computemesh.security.credentials import write_private

NAME = "m-00000000"
BEATS = """
import socket, time
with socket.socket() as server:
    server.bind(("127.0.0.1", 0))
    server.listen()
    while True:
        with open("../out", "w") as file:
            file.write(str(time.monotonic()))
        time.sleep(0.005)
"""
BEAT_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Ability:
    """By what this machine moves tasks, and how long it took with a small process, in seconds."""

    version: str
    user: int
    """Who capsules are."""
    dump: float
    restore: float
    graphics: str = ""
    """Whether tasks that use its GPUs can move, in words."""


def find(sandbox: Sandbox, anew: bool = False) -> Ability:
    """Return by what this machine moves tasks that are confined like `sandbox`.

    How the trial went is remembered until the machine boots or what moves them changes, but for who asks `anew`.

    Raises:
        MigrationError: it cannot, and why.
    """
    if why := _hopeless():
        raise MigrationError(why)
    if sandbox.layer is Layer.OFF:
        raise MigrationError("tasks are not confined here (computemesh.agent.sandbox)")
    about = [_boot(), socket_path().stat().st_mtime_ns, str(sandbox.layer)]
    memory = (private_directory() or place().parent) / "migration-self-test.json"
    try:
        known = json.loads(memory.read_text("utf-8"))
        if known["about"] == about and not anew:
            if known["why"]:
                raise MigrationError(f"{known['why']} (found earlier: `mesh doctor` tries again)")
            return Ability(**known["ability"])
    except (OSError, ValueError, KeyError, TypeError):
        pass  # never tried, or by another version
    found, why = None, ""
    try:
        found = _tried(sandbox)
    except MigrationError as error:
        why = str(error)
        raise
    finally:
        about_trial = {"about": about, "why": why, "ability": found and asdict(found)}
        write_private(memory, json.dumps(about_trial).encode())
    return found


def might() -> bool:
    """Return whether all that could be missing is a CRIU that works here."""
    return not _hopeless() and os.geteuid() == 0


def _hopeless() -> str:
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


def _tried(sandbox: Sandbox) -> Ability:
    with tempfile.TemporaryDirectory(prefix="computemesh-trial-") as folder:
        work = Path(folder, "work")
        for name in ("tasks", "worker"):
            (work / name).mkdir(parents=True)
        program_in = (sys.executable, "-I", "-S", "-c", BEATS)
        house = house_of(replace(sandbox, work=work), Path(folder, "place"), NOBODYS, os.environ, True, program_in)
        ready: list[HelperReady] = []
        with closing(HelperClient(house, os.geteuid() == 0, on_ready=ready.append)) as helper:
            dump, restore = _time_dump_and_restore(helper, house)
        return Ability(ready[0].criu_version, ready[0].task_uid, dump, restore, ready[0].gpu_support)


def _time_dump_and_restore(helper: HelperClient, house: House) -> tuple[float, float]:
    beat = Path(house.tasks, NAME, OUTBOX_FILE)
    process = helper.launch(NAME)
    if get_process_state(process) == "X":
        raise MigrationError("other users' processes cannot be seen here (/proc is mounted with hidepid)")
    _next_beat(beat)
    os.close(helper.inspect(NAME)[1])
    began = time.monotonic()
    helper.dump(NAME)
    dumped = time.monotonic()
    helper.kill(NAME)
    while helper.is_alive(NAME):
        time.sleep(0.002)
    again = time.monotonic()
    helper.restore(NAME)
    ended = time.monotonic()
    helper.resume(NAME)
    _next_beat(beat)
    return dumped - began, ended - again


def _next_beat(beat: Path) -> None:
    before, deadline = _changed(beat), time.monotonic() + BEAT_SECONDS
    while _changed(beat) == before:
        if time.monotonic() > deadline:
            raise MigrationError("a process that was saved and made anew does not run")
        time.sleep(0.002)


def _changed(file: Path) -> int:
    return file.stat().st_mtime_ns if file.exists() else 0


def _boot() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()

"""CRIU as a program: saves a capsule's processes into files, and makes them anew from those."""

from __future__ import annotations

import re
import shutil
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.criu.install import place
from computemesh.node_agent.platforms.processes import kill_child

COMMON = (
    "-v1", "--manage-cgroups=ignore", "--tcp-close", "--file-locks", "--link-remap", "--ghost-limit", "1G",
)  # fmt: skip
PATIENCE_SECONDS = 300.0
LOOK_SECONDS = 1.0
SYS_RESOURCE = 1 << 24
HARMLESS = ("rlimit",)
"""In its errors: complaints about what it can do without."""


def find() -> str:
    """Return the program: what `installing` brought, else the system's.

    Raises:
        MigrationError: there is none.
    """
    brought = place() / "criu"
    found = str(brought) if brought.exists() else shutil.which("criu")
    if found is None:
        raise MigrationError("CRIU is not installed: `mesh doctor --install` brings it")
    return found


def version_of(program: str) -> str:
    """Return its version, such as ``4.2.1``."""
    said = _run([program, "--version"], None)
    return said.partition("Version:")[2].split()[0]


def dumping(program: str, process: int, images: Path, externals: Mapping[str, str]) -> list[str]:
    """Return the command that saves a process and all below it into `images`, and leaves them stopped."""
    given = [word for seen in externals for word in ("--external", f"mnt[{seen}]:{seen}")]
    return [program, "dump", "--tree", str(process), "--leave-stopped", *_of(images, "dump"), *given]


def dump(command: list[str], images: Path) -> None:
    """Do what `dumping` says; after an error the processes go on.

    Raises:
        MigrationError: with CRIU's own reason.
    """
    _run(command, images / "dump.log")


def restore(
    program: str, images: Path, root: str, externals: Mapping[str, str], gives: Callable[[], bool] = lambda: True
) -> int:
    """Make the processes in `images` anew, stopped; return the first one's id. It becomes the caller's child.

    They have little of their memory: `MemoryLater` gives it to them, and must be there. When it `gives` them none any
    more this is given up.

    Raises:
        MigrationError: with CRIU's own reason.
    """
    given = [word for seen, source in externals.items() for word in ("--external", f"mnt[{seen}]:{source}")]
    pid = images / "pid"
    command = [program, "restore", "--restore-detached", "--restore-sibling", "--leave-stopped", "--root", root]
    command += ["--lazy-pages", "--work-dir", str(images)]
    try:
        _run([*command, "--pidfile", str(pid), *_of(images, "restore"), *given], images / "restore.log", gives)
    except MigrationError:
        with suppress(OSError, ValueError):  # none was made
            kill_child(int(pid.read_text("ascii")))
        raise
    return int(pid.read_text("ascii"))


def _of(images: Path, what: str) -> list[str]:
    return ["--images-dir", str(images), "--log-file", f"{what}.log", *COMMON]


def _run(command: list[str], log: Path | None, of_use: Callable[[], bool] = lambda: True) -> str:
    until, said, errors = time.monotonic() + PATIENCE_SECONDS, None, ""
    try:
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as running:
            while said is None:
                try:
                    said, errors = running.communicate(timeout=LOOK_SECONDS)
                except subprocess.TimeoutExpired:
                    # It may wait for ever for processes that it has killed itself, the first of a namespace among them.
                    if not of_use() or time.monotonic() > until:
                        running.kill()
    except OSError as error:
        raise MigrationError(f"CRIU: {error}") from None
    if running.returncode:
        raise MigrationError(f"CRIU cannot {command[1]} it: {reason_in(log, errors)}")
    return said


def reason_in(log: Path | None, said: str = "") -> str:
    """Return why CRIU failed, from its log, else from what it `said`."""
    text = log.read_text("utf-8", "replace") if log is not None and log.exists() else said
    errors = [line for line in text.splitlines() if "Error" in line and not any(word in line for word in HARMLESS)]
    lines = errors or said.strip().splitlines() or ["it gives no reason"]
    # Without its process ids and places in its source.
    return re.sub(r"^.*Error \([^)]*\): *", "", lines[0]).strip()[:300]


def able(program: str, place: str, user: int) -> str:
    """Return a program that does what CRIU's `program` does, and can save `user`'s processes; it may lie in `place`.

    The kernel tells a process's limits only to who has CAP_SYS_RESOURCE, or the same real user. Where the users of a
    process differ, libxtables ends it; CRIU needs that to find out what the kernel can do, and so does it before.
    """
    status = Path("/proc/self/status").read_text("ascii")
    if int(status.partition("CapEff:")[2].split()[0], 16) & SYS_RESOURCE:
        return program
    found, starter = Path(place, "run"), Path(place, "criu")
    found.mkdir(exist_ok=True)
    # It keeps what it finds in /run, and only where that is in memory.
    look = 'mount -t tmpfs tmpfs /run; "$0" check; cp /run/criu.kdat "$1"'
    command = ["unshare", "--mount", "sh", "-c", look, program, str(found)]
    subprocess.run(command, capture_output=True, check=False)
    # A shell gives up what differs between a process's two users, unless told not to.
    shell = "/bin/sh -p " if Path(program).read_bytes()[:2] == b"#!" else ""
    save = f'mount --bind "$0" /run; exec setpriv --ruid {user} --rgid {user} --keep-groups {shell}"$@"'
    starter.write_text(
        f'#!/bin/sh\n[ "$1" = dump ] && exec unshare --mount sh -c \'{save}\' "{found}" "{program}" "$@"\n'
        f'exec "{program}" "$@"\n',
        "utf-8",
    )
    starter.chmod(0o700)
    return str(starter)

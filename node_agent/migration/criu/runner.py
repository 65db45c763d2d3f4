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
from computemesh.node_agent.migration.criu.install import get_install_directory
from computemesh.node_agent.platforms.processes import kill_child

COMMON_OPTIONS = (
    "-v1", "--manage-cgroups=ignore", "--tcp-close", "--file-locks", "--link-remap", "--ghost-limit", "1G",
)  # fmt: skip
CRIU_TIMEOUT = 300.0
POLL_INTERVAL = 1.0
CAP_SYS_RESOURCE_MASK = 1 << 24
IGNORED_ERRORS = ("rlimit",)
"""In its errors: complaints about what it can do without."""


def find_executable() -> str:
    """Return the program: what `installing` brought, else the system's.

    Raises:
        MigrationError: there is none.
    """
    bundled = get_install_directory() / "criu"
    path = str(bundled) if bundled.exists() else shutil.which("criu")
    if path is None:
        raise MigrationError("CRIU is not installed: `mesh doctor --install` brings it")
    return path


def get_version(criu: str) -> str:
    """Return its version, such as ``4.2.1``."""
    output = _run([criu, "--version"], None)
    return output.partition("Version:")[2].split()[0]


def build_dump_command(criu: str, pid: int, images: Path, externals: Mapping[str, str]) -> list[str]:
    """Return the command that saves a process and all below it into `images`, and leaves them stopped."""
    options = [argument for target in externals for argument in ("--external", f"mnt[{target}]:{target}")]
    return [criu, "dump", "--tree", str(pid), "--leave-stopped", *_build_options(images, "dump"), *options]


def dump(command: list[str], images: Path) -> None:
    """Do what `dumping` says; after an error the processes go on.

    Raises:
        MigrationError: with CRIU's own reason.
    """
    _run(command, images / "dump.log")


def restore(
    criu: str, images: Path, root: str, externals: Mapping[str, str], should_continue: Callable[[], bool] = lambda: True
) -> int:
    """Make the processes in `images` anew, stopped; return the first one's id. It becomes the caller's child.

    They have little of their memory: `MemoryLater` gives it to them, and must be there. When it `gives` them none any
    more this is given up.

    Raises:
        MigrationError: with CRIU's own reason.
    """
    options = [
        argument for target, source in externals.items() for argument in ("--external", f"mnt[{target}]:{source}")
    ]
    pid_file = images / "pid"
    command = [criu, "restore", "--restore-detached", "--restore-sibling", "--leave-stopped", "--root", root]
    command += ["--lazy-pages", "--work-dir", str(images)]
    try:
        _run(
            [*command, "--pidfile", str(pid_file), *_build_options(images, "restore"), *options],
            images / "restore.log",
            should_continue,
        )
    except MigrationError:
        with suppress(OSError, ValueError):  # none was made
            kill_child(int(pid_file.read_text("ascii")))
        raise
    return int(pid_file.read_text("ascii"))


def _build_options(images: Path, action: str) -> list[str]:
    return ["--images-dir", str(images), "--log-file", f"{action}.log", *COMMON_OPTIONS]


def _run(command: list[str], log: Path | None, should_continue: Callable[[], bool] = lambda: True) -> str:
    deadline, output, errors = time.monotonic() + CRIU_TIMEOUT, None, ""
    try:
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
            while output is None:
                try:
                    output, errors = process.communicate(timeout=POLL_INTERVAL)
                except subprocess.TimeoutExpired:
                    # It may wait for ever for processes that it has killed itself, the first of a namespace among them.
                    if not should_continue() or time.monotonic() > deadline:
                        process.kill()
    except OSError as error:
        raise MigrationError(f"CRIU: {error}") from None
    if process.returncode:
        raise MigrationError(f"CRIU cannot {command[1]} it: {extract_error(log, errors)}")
    return output


def extract_error(log: Path | None, output: str = "") -> str:
    """Return why CRIU failed, from its log, else from what it `said`."""
    text = log.read_text("utf-8", "replace") if log is not None and log.exists() else output
    errors = [
        line for line in text.splitlines() if "Error" in line and not any(pattern in line for pattern in IGNORED_ERRORS)
    ]
    lines = errors or output.strip().splitlines() or ["it gives no reason"]
    # Without its process ids and places in its source.
    return re.sub(r"^.*Error \([^)]*\): *", "", lines[0]).strip()[:300]


def wrap_for_user(criu: str, directory: str, uid: int) -> str:
    """Return a program that does what CRIU's `program` does, and can save `user`'s processes; it may lie in `place`.

    The kernel tells a process's limits only to who has CAP_SYS_RESOURCE, or the same real user. Where the users of a
    process differ, libxtables ends it; CRIU needs that to find out what the kernel can do, and so does it before.
    """
    status = Path("/proc/self/status").read_text("ascii")
    if int(status.partition("CapEff:")[2].split()[0], 16) & CAP_SYS_RESOURCE_MASK:
        return criu
    cache, wrapper = Path(directory, "run"), Path(directory, "criu")
    cache.mkdir(exist_ok=True)
    # It keeps what it finds in /run, and only where that is in memory.
    probe_script = 'mount -t tmpfs tmpfs /run; "$0" check; cp /run/criu.kdat "$1"'
    command = ["unshare", "--mount", "sh", "-c", probe_script, criu, str(cache)]
    subprocess.run(command, capture_output=True, check=False)
    # A shell gives up what differs between a process's two users, unless told not to.
    shell = "/bin/sh -p " if Path(criu).read_bytes()[:2] == b"#!" else ""
    dump_script = f'mount --bind "$0" /run; exec setpriv --ruid {uid} --rgid {uid} --keep-groups {shell}"$@"'
    wrapper.write_text(
        f'#!/bin/sh\n[ "$1" = dump ] && exec unshare --mount sh -c \'{dump_script}\' "{cache}" "{criu}" "$@"\n'
        f'exec "{criu}" "$@"\n',
        "utf-8",
    )
    wrapper.chmod(0o700)
    return str(wrapper)

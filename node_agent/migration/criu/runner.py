"""Run the ``criu`` command. Failures raise `MigrationError` with the reason from CRIU's log.

`images` is the directory of a dump's files. `externals` maps each bind mount's path in the container to its host path.
"""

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
"""Log only errors, ignore cgroups, drop TCP connections, and include file locks and deleted files that are open."""
CRIU_TIMEOUT = 300.0
POLL_INTERVAL = 1.0
CAP_SYS_RESOURCE_MASK = 1 << 24


def find_executable() -> str:
    """Return the path of CRIU, preferring the one from ``mesh doctor --install``."""
    bundled = get_install_directory() / "criu"
    path = str(bundled) if bundled.exists() else shutil.which("criu")
    if path is None:
        raise MigrationError("CRIU is not installed. Run `sudo mesh doctor --install`")
    return path


def get_version(criu: str) -> str:
    """Return a version such as ``4.2.1``."""
    return _run([criu, "--version"], None).partition("Version:")[2].split()[0]


def build_dump_command(criu: str, pid: int, images: Path, externals: Mapping[str, str]) -> list[str]:
    """Return the command that dumps a process tree, except the mounts in `externals`, and leaves it suspended."""
    options = [argument for target in externals for argument in ("--external", f"mnt[{target}]:{target}")]
    return [criu, "dump", "--tree", str(pid), "--leave-stopped", *_build_options(images, "dump"), *options]


def dump(command: list[str], images: Path) -> None:
    """Run a command from `build_dump_command`. CRIU resumes the processes if it fails."""
    _run(command, images / "dump.log")


def restore(
    criu: str, images: Path, root: str, externals: Mapping[str, str], should_continue: Callable[[], bool] = lambda: True
) -> int:
    """Restore a process tree as a suspended child of the caller, and return its PID.

    Memory is loaded on demand, so a page fault handler must already listen in `images`. The restore is aborted when
    `should_continue` returns False.
    """
    options = [arg for target, source in externals.items() for arg in ("--external", f"mnt[{target}]:{source}")]
    pid_file = images / "pid"
    command = [criu, "restore", "--restore-detached", "--restore-sibling", "--leave-stopped", "--root", root]
    command += ["--lazy-pages", "--work-dir", str(images), "--pidfile", str(pid_file)]
    try:
        _run([*command, *_build_options(images, "restore"), *options], images / "restore.log", should_continue)
    except MigrationError:
        with suppress(OSError, ValueError):  # CRIU created no process.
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
                    # After a failure, CRIU can wait forever for an init process that it has killed.
                    if not should_continue() or time.monotonic() > deadline:
                        process.kill()
    except OSError as error:
        raise MigrationError(f"cannot run CRIU: {error}") from None
    if process.returncode:
        raise MigrationError(f"`criu {command[1]}` failed: {extract_error(log, errors)}")
    return output


def extract_error(log: Path | None, output: str = "") -> str:
    """Return the first error in CRIU's log, or else in `output`. Errors about rlimits are harmless and skipped."""
    text = log.read_text("utf-8", "replace") if log is not None and log.exists() else output
    errors = [line for line in text.splitlines() if "Error" in line and "rlimit" not in line]
    lines = errors or output.strip().splitlines() or ["no error message"]
    # Strip the PID and the source location.
    return re.sub(r"^.*Error \([^)]*\): *", "", lines[0]).strip()[:300]


def wrap_for_user(criu: str, directory: str, uid: int) -> str:
    """Return an executable that can dump the processes of `uid`: `criu` itself or a wrapper in `directory`.

    Reading a process's rlimits requires CAP_SYS_RESOURCE or the same real user ID, so the wrapper changes that ID.
    CRIU's kernel checks use libxtables, which exits if the real and effective IDs differ. They therefore run in
    advance.
    """
    status = Path("/proc/self/status").read_text("ascii")
    if int(status.partition("CapEff:")[2].split()[0], 16) & CAP_SYS_RESOURCE_MASK:
        return criu
    cache, wrapper = Path(directory, "run"), Path(directory, "criu")
    cache.mkdir(exist_ok=True)
    # CRIU caches the checks only if /run is a tmpfs.
    probe_script = 'mount -t tmpfs tmpfs /run; "$0" check; cp /run/criu.kdat "$1"'
    command = ["unshare", "--mount", "sh", "-c", probe_script, criu, str(cache)]
    subprocess.run(command, capture_output=True, check=False)
    # Without -p, the shell resets the effective user ID to the real one.
    shell = "/bin/sh -p " if Path(criu).read_bytes()[:2] == b"#!" else ""
    dump_script = f'mount --bind "$0" /run; exec setpriv --ruid {uid} --rgid {uid} --keep-groups {shell}"$@"'
    wrapper.write_text(
        f'#!/bin/sh\n[ "$1" = dump ] && exec unshare --mount sh -c \'{dump_script}\' "{cache}" "{criu}" "$@"\n'
        f'exec "{criu}" "$@"\n',
        "utf-8",
    )
    wrapper.chmod(0o700)
    return str(wrapper)

"""Finds the strongest sandbox that works on this machine, by a real trial at the agent's start."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from computemesh import config
from computemesh.exceptions import ConfigurationError
from computemesh.node_agent.migration.helper.settings import find_user_directory
from computemesh.sandbox.confinement import Confinement
from computemesh.sandbox.landlock import SOCKET_FILES_SINCE
from computemesh.sandbox.layers import (
    SYSTEM,
    Layer,
    Sandbox,
    SandboxLimits,
    python_directories,
    sandbox_uid,
    work_directory,
)
from computemesh.sandbox.paths import exclude, private_paths
from computemesh.sandbox.selection import (
    AUTO,
    PROBE_TIMEOUT,
    SandboxSupport,
    boot_id,
    candidates,
    configured_directories,
    configured_layer,
    detect_support,
)
from computemesh.security.credentials import home_directory, write_private

logger = logging.getLogger("computemesh.node_agent")

Try = Callable[[Sandbox], str]
"""Tries a sandbox; returns why it does not work, empty when it does."""


def choose(home: Path, memory: int, attempt: Try | None = None, have: SandboxSupport | None = None) -> Sandbox:
    """Return the sandbox for this machine's guests, as ``computemesh.agent.sandbox`` asks.

    Raises:
        ConfigurationError: a certain one is asked for, and it does not work here; or tasks could write `home`.
    """
    asked = configured_layer("agent.sandbox")
    have = have or detect_support()
    limits = SandboxLimits(
        disk=config.get_bytes("agent.task-limits.disk"),
        memory=memory,
        open_files=config.get("agent.task-limits.open-files"),
        processes=config.get("agent.task-limits.processes"),
    )
    off = Sandbox(Layer.OFF, home / "work", limits)
    if asked == Layer.OFF:
        logger.warning("computemesh.agent.sandbox is off: tasks can read and write what this user can")
        return off
    layers, why = candidates(asked, have)
    cache = _Cache(home / "node" / "sandbox.json", asked, have)
    for layer, other in layers:
        user = sandbox_uid(home) if other else None
        made = replace(_expose_paths(off, home, have), layer=layer, work=work_directory(home, user, layer), user=user)
        failed = cache.known(made)
        if failed is None:
            failed = (attempt or trial(home))(made)
            cache.keep(made, failed)
        if not failed:
            chosen = replace(made, reason="; ".join(why))
            _say(chosen, other or not have.root, have.landlock)
            return chosen
        why.append(f"{layer}{' as another user' if other else ''} does not work here: {failed}")
    if asked != AUTO:
        raise ConfigurationError(
            f"computemesh.agent.sandbox asks for {asked}, and this machine cannot: {'; '.join(why)}. Set it to auto, "
            "or install what is missing"
        )
    logger.warning("tasks are not confined and can read and write what this user can: %s", "; ".join(why))
    return replace(off, reason="; ".join(why))


def _expose_paths(sandbox: Sandbox, home: Path, have: SandboxSupport) -> Sandbox:
    """Add the system's, Python's and the configured paths to `sandbox`, without this account's mesh homes."""
    private = [*private_paths(home), *private_paths(home_directory())]
    for folder in configured_directories("write"):
        if exclude([folder], private)[0] != [Path(folder)]:
            raise ConfigurationError(
                f"computemesh.agent.task-limits.write lists {folder}, so tasks could change the mesh's keys or state. "
                f"List only directories that do not overlap with a mesh home, such as {home}"
            )
    system, split_system = exclude(SYSTEM, private)
    python = [place for place in python_directories() if not any(map(Path(place).is_relative_to, system))]
    readable, split = exclude((*python, *configured_directories("read")), private)
    return replace(
        sandbox,
        root=have.root,
        bwrap=have.bwrap,
        seccomp=have.seccomp,
        migratable_tasks=find_user_directory(),
        system=tuple(map(str, system)),
        readable=tuple(map(str, readable)),
        listable=tuple(map(str, split_system + split)),
        writable=configured_directories("write"),
    )


def _say(chosen: Sandbox, unprivileged: bool, landlock_version: int) -> None:
    logger.info("tasks are confined by %s", chosen)
    if chosen.layer is Layer.SECCOMP:
        logger.warning("they can still read every file that this user can: install bubblewrap")
    if chosen.layer is Layer.LANDLOCK and chosen.user is None and landlock_version < SOCKET_FILES_SINCE:
        logger.warning("tasks can leave the sandbox through this user's Unix sockets: install bubblewrap")
    if not unprivileged:
        logger.warning("they run as root, without its capabilities: join as an ordinary user, or install bubblewrap")


# ---------------------------------------------------------------- the trial


@dataclass(frozen=True, slots=True)
class Asked:
    """What a trial is to find out inside."""

    confinement: Confinement
    secret: str
    """A file that must not be readable; empty where the layer does not hide files."""
    scratch: tuple[str, ...]
    """Folders that must be writable."""


def trial(home: Path) -> Try:
    """Return the real trial: a Python inside that confines itself, and looks around."""

    def attempt(made: Sandbox) -> str:
        secret = home / "node" / "identity.json"
        asked = Asked(
            made.confinement,
            "" if made.layer is Layer.SECCOMP else str(secret),
            (made.tasks, made.local_directory, str(made.work / "home")),
        )
        try:
            made.prepare()
            ran = subprocess.run(
                made.command([sys.executable, "-m", "computemesh.node_agent.resources.sandbox"]),
                input=msgspec.json.encode(asked),
                capture_output=True,
                env=made.environment(os.environ),
                timeout=PROBE_TIMEOUT,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            return str(error)
        finally:
            made.clean_up()
        lines = (ran.stderr or ran.stdout).decode(errors="replace").strip().splitlines()
        return "" if ran.returncode == 0 else (lines[-1] if lines else f"exit code {ran.returncode}")

    return attempt


def _inside() -> None:
    from importlib import import_module
    from importlib.util import find_spec

    from computemesh.sandbox.confinement import confine

    asked = msgspec.json.decode(sys.stdin.buffer.read(), type=Asked)
    confine(asked.confinement)
    for module in ("ssl", "sqlite3", "xml.dom.minidom"):  # Python's own, none of them loaded yet
        import_module(module)
    for module in (
        "distributed",
        "computemesh.node_agent.worker.__main__",
        "computemesh.kernel",
        "computemesh.security.dask_authorization",
    ):
        found = find_spec(module)
        # Landlock lets a file be found that cannot be read.
        if found is None or not found.origin or not _opens(found.origin):
            sys.exit(f"{module} cannot be imported inside")
    for folder in asked.scratch:
        Path(folder, "trial").write_bytes(b"x")
    if asked.secret:
        try:
            Path(asked.secret).read_bytes()
        except OSError:
            return
        sys.exit("the agent's own files can be read inside")


def _opens(file: str) -> bool:
    try:
        with open(file, "rb"):  # noqa: PTH123 - as the import does
            return True
    except OSError:
        return False


class _Cache:
    """Remembers how trials went, until the machine starts anew or something it depends on changes."""

    def __init__(self, file: Path, asked: str, have: SandboxSupport) -> None:
        self._file = file
        self._about = f"{boot_id()} {sys.version} {sys.executable} {asked} {have} {_stamp(have.bwrap)}"

    def known(self, made: Sandbox) -> str | None:
        try:
            return str(json.loads(self._file.read_text("utf-8"))[self._key(made)])
        except (OSError, ValueError, KeyError, TypeError):
            return None

    def keep(self, made: Sandbox, failed: str) -> None:
        # Only a success: what failed may have been mended, and a trial takes a fraction of a second.
        if not failed:
            write_private(self._file, json.dumps({self._key(made): ""}).encode())

    def _key(self, made: Sandbox) -> str:
        return f"{self._about} {made!r}"


def _stamp(program: str) -> int:
    try:
        return Path(program).stat().st_mtime_ns if program else 0
    except OSError:
        return 0


if __name__ == "__main__":
    _inside()

"""Selects the strongest sandbox that works on this machine, by running this module in it as a probe.

A *layer* is a sandbox mechanism, such as bubblewrap or Landlock.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import msgspec

from computemesh import config
from computemesh.exceptions import ConfigurationError
from computemesh.sandbox import selection
from computemesh.sandbox.confinement import Confinement, confine
from computemesh.sandbox.landlock import SOCKET_FILES_SINCE
from computemesh.sandbox.layers import (
    PROXY_VARIABLES,
    SYSTEM,
    Layer,
    Sandbox,
    SandboxLimits,
    python_directories,
    sandbox_uid,
    work_directory,
)
from computemesh.sandbox.paths import exclude, private_paths
from computemesh.sandbox.selection import SandboxSupport, configured_directories
from computemesh.security.credentials import home_directory, write_private
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

REQUIRED_MODULES = ("distributed", "computemesh.node_agent", "computemesh.kernel", "computemesh.security")


def select_sandbox(
    home: Path,
    memory: int,
    probe: Callable[[Sandbox], str] | None = None,
    support: SandboxSupport | None = None,
) -> Sandbox:
    """Return the sandbox for tasks, according to ``computemesh.agent.sandbox``.

    Parameters
    ----------
    home
        The agent's home directory, which is hidden from tasks.
    memory
        Memory limit in bytes.
    probe, support
        Replace the probe and the feature detection. A probe returns an error message, or ``""`` on success.

    Raises
    ------
    ConfigurationError
        If the configured layer does not work, or if tasks could write to a mesh home.
    """
    setting = selection.configured_layer("agent.sandbox")
    support = support or selection.detect_support()
    probe = probe or partial(_probe, home)
    limits = SandboxLimits(
        disk=config.get_bytes("agent.task-limits.disk"),
        memory=memory,
        open_files=config.get("agent.task-limits.open-files"),
        processes=config.get("agent.task-limits.processes"),
    )
    disabled = Sandbox(Layer.OFF, home / "work", limits)
    if setting == Layer.OFF:
        logger.warning("computemesh.agent.sandbox is off. Tasks can read and write all of this user's files.")
        return disabled
    layers, reasons = selection.candidates(setting, support)
    base = _expose_paths(disabled, home, support) if layers else disabled
    for layer, switch_user in layers:
        user = sandbox_uid(home) if switch_user else None
        sandbox = replace(base, layer=layer, work=work_directory(home, user, layer), user=user)
        if not (error := _probe_cached(probe, sandbox, support, home / "node" / "sandbox-probe")):
            sandbox = replace(sandbox, reason="; ".join(reasons))
            _log_selection(sandbox, support)
            return sandbox
        reasons.append(f"{layer}{' as another user' if switch_user else ''} failed: {error}")
    reason = "; ".join(reasons)
    if setting != selection.AUTO:
        raise ConfigurationError(
            f"computemesh.agent.sandbox is {setting}, which is unavailable: {reason}. Install it, or use auto."
        )
    logger.warning("No sandbox is available: %s. Tasks can read and write all of this user's files.", reason)
    return replace(disabled, reason=reason)


def is_sandbox_acceptable(sandbox: Sandbox, allow_unsandboxed: bool = False) -> bool:
    """Return whether `sandbox` hides the owner's files, or the owner has chosen to share the machine without that."""
    chosen = selection.configured_layer("agent.sandbox") != selection.AUTO
    return sandbox.layer.hides_files or chosen or allow_unsandboxed or bool(config.get("agent.allow-unsandboxed"))


def _expose_paths(sandbox: Sandbox, home: Path, support: SandboxSupport) -> Sandbox:
    """Add the system's, Python's and the configured paths to `sandbox`, without this account's mesh homes."""
    private = [*private_paths(home), *private_paths(home_directory())]
    for directory in configured_directories("write"):
        if exclude([directory], private)[0] != [Path(directory)]:
            raise ConfigurationError(
                f"computemesh.agent.task-limits.write lists {directory}, so tasks could change the mesh's keys or "
                f"state. List only directories that do not overlap with {home} or another mesh home."
            )
    system, split_system = exclude(SYSTEM, private)
    python = [path for path in python_directories() if not any(map(Path(path).is_relative_to, system))]
    readable, split = exclude((*python, *configured_directories("read")), private)
    return replace(
        sandbox,
        root=support.root,
        bwrap=support.bwrap,
        seccomp=support.seccomp,
        system=tuple(map(str, system)),
        readable=tuple(map(str, readable)),
        listable=tuple(map(str, split_system + split)),
        writable=configured_directories("write"),
        variables=(*PROXY_VARIABLES, *config.get_list("agent.task-variables")),
    )


def _log_selection(sandbox: Sandbox, support: SandboxSupport) -> None:
    logger.info("Sandboxing tasks with %s", sandbox)
    if sandbox.layer is Layer.SECCOMP:
        logger.warning("Tasks can read all of this user's files: %s.", sandbox.reason or "the sandbox is seccomp")
    if sandbox.layer is Layer.LANDLOCK and sandbox.user is None and support.landlock < SOCKET_FILES_SINCE:
        logger.warning("Tasks can escape the sandbox through this user's Unix sockets. Install bubblewrap.")
    if support.root and sandbox.user is None:
        logger.warning("Tasks run as root, without capabilities. Join as an ordinary user, or install bubblewrap.")


def _probe_cached(probe: Callable[[Sandbox], str], sandbox: Sandbox, support: SandboxSupport, cache: Path) -> str:
    """Skip the probe if the same setup has passed it since boot. Failures are not cached: they may get fixed."""
    bwrap_mtime = 0
    with log_and_suppress(OSError):
        bwrap_mtime = Path(support.bwrap).stat().st_mtime_ns if support.bwrap else 0
    key = repr((selection.boot_id(), sys.version, sys.executable, support, bwrap_mtime, sandbox)).encode()
    with log_and_suppress(OSError):
        if cache.read_bytes() == key:
            return ""
    if not (error := probe(sandbox)):
        write_private(cache, key)
    return error


@dataclass(frozen=True, slots=True)
class _ProbeRequest:
    confinement: Confinement
    hidden_file: str
    """Empty if the layer does not hide files."""
    writable: tuple[str, ...]


def _probe(home: Path, sandbox: Sandbox) -> str:
    hidden_file = "" if sandbox.layer is Layer.SECCOMP else str(home / "node" / "identity.json")
    writable = (sandbox.tasks, sandbox.local_directory, str(sandbox.work / "home"))
    try:
        sandbox.prepare()
        result = subprocess.run(
            sandbox.command([sys.executable, "-m", __name__]),
            input=msgspec.json.encode(_ProbeRequest(sandbox.confinement, hidden_file, writable)),
            capture_output=True,
            env=sandbox.environment(os.environ),
            timeout=selection.PROBE_TIMEOUT,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    finally:
        sandbox.clean_up()
    lines = (result.stderr or result.stdout).decode(errors="replace").strip().splitlines()
    return "" if result.returncode == 0 else (lines[-1] if lines else f"exit code {result.returncode}")


def _probe_main() -> None:
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=_ProbeRequest)
    confine(request.confinement)
    for module in ("ssl", "sqlite3", "xml.dom.minidom"):  # checks the standard library and its shared libraries
        import_module(module)
    for module in REQUIRED_MODULES:
        spec = find_spec(module)
        if spec is None or not spec.origin:
            sys.exit(f"{module} cannot be imported in the sandbox")
        Path(spec.origin).read_bytes()  # under Landlock, a file that is found may still be unreadable
    for directory in request.writable:
        Path(directory, "probe").write_bytes(b"x")
    if request.hidden_file:
        with suppress(OSError):
            Path(request.hidden_file).read_bytes()
            sys.exit("the agent's files are readable in the sandbox")


if __name__ == "__main__":
    _probe_main()

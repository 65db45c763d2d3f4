"""Mounts a workspace in a sandbox, and starts the processes that serve the mounts.

The mount exists only in the sandbox's mount namespace. The machine's owner never sees it, and it ends with the sandbox.
Running this module in a sandbox tests whether it can mount.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from computemesh.node_agent.platforms.linux import namespaces
from computemesh.sandbox.layers import FUSE_DEVICE, Layer, Sandbox
from computemesh.sandbox.selection import PROBE_TIMEOUT

FUSE_LIBRARIES = ("libfuse3.so.3", "libfuse3.so.4")
PROBE_MOUNT_POINT = "/workspace-probe"
MOUNT_FAILED = 7
"""The exit code of a launcher that could not mount."""


def find_fuse_library() -> str:
    """Return the name of the installed libfuse 3, or an empty string."""
    for name in FUSE_LIBRARIES:
        try:
            ctypes.CDLL(name)
        except OSError:
            continue
        return name
    return ""


def find_missing_requirement(layer: Layer) -> str:
    """Return why a sandbox of this layer cannot mount a workspace. A mount can still fail if the result is empty."""
    if layer is not Layer.BUBBLEWRAP:
        return "mounting needs Linux and a sandbox with bubblewrap"
    if not find_fuse_library():
        return "libfuse 3 is not installed (apt install fuse3)"
    if not os.access(FUSE_DEVICE, os.R_OK | os.W_OK):
        return f"the agent's account cannot open {FUSE_DEVICE}"
    return ""


def probe_mount(sandbox: Sandbox) -> str:
    """Return why a sandbox cannot mount a workspace, or an empty string. This replaces the sandbox's scratch files."""
    if reason := find_missing_requirement(sandbox.layer):
        return reason
    sandbox = replace(sandbox, mounts=(PROBE_MOUNT_POINT,))
    try:
        sandbox.prepare()
        command, variables = sandbox.command([sys.executable, "-m", __name__]), sandbox.environment(os.environ)
        result = subprocess.run(command, env=variables, capture_output=True, timeout=PROBE_TIMEOUT, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"a test mount failed: {error}"
    finally:
        sandbox.clean_up()
    detail = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return f"a test mount failed: {detail}" if result.returncode else ""


def mount_fuse(mount_point: str, uid: int, gid: int, allow_other: bool = False) -> int:
    """Mount a FUSE file system for one user, and return the descriptor from which its server reads requests."""
    device = os.open(FUSE_DEVICE, os.O_RDWR)
    options = f"fd={device},rootmode=40000,user_id={uid},group_id={gid}" + (",allow_other" if allow_other else "")
    namespaces.mount("computemesh", mount_point, "fuse", namespaces.MS_NOSUID | namespaces.MS_NODEV, options)
    return device


def mount_in_sandbox(paths: tuple[str, ...], user: int | None) -> dict[str, int]:
    """Mount a file system at each path before this process drops its capabilities. Return the descriptors by path."""
    # Without root, bubblewrap's mount namespace belongs to an outer user namespace, in which this process cannot mount.
    namespaces.unshare(namespaces.CLONE_NEWNS)
    namespaces.mount("", "/", flags=namespaces.MS_REC | namespaces.MS_PRIVATE)
    uid, gid = (os.getuid(), os.getgid()) if user is None else (user, user)
    return {path: mount_fuse(path, uid, gid) for path in paths}


def start_servers(devices: Mapping[str, int], cwd: str, credentials: Path) -> None:
    """Fork one server for each mount, and close the descriptors. This process must already be confined."""
    for path, device in devices.items():
        if os.fork() == 0:
            for other in set(devices.values()) - {device}:
                os.close(other)
            _run_server(path, device, cwd, credentials)
    for device in devices.values():
        os.close(device)


def _run_server(path: str, device: int, cwd: str, credentials: Path) -> NoReturn:
    try:
        null = os.open(os.devnull, os.O_RDWR)
        os.dup2(null, 0)  # The standard streams connect the worker to its agent.
        os.dup2(null, 1)
        from computemesh.node_agent.workspace.filesystem import load_library, serve

        load_library(find_fuse_library())
        serve(path, device, cwd, credentials)
    except BaseException:  # The child must not run the parent's code.
        sys.excepthook(*sys.exc_info())
    os._exit(1)


if __name__ == "__main__":
    mount_in_sandbox((PROBE_MOUNT_POINT,), None)

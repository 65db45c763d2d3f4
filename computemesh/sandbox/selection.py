"""Lists the sandbox layers that the configuration and this machine allow."""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from computemesh import config
from computemesh.exceptions import ConfigurationError
from computemesh.sandbox import landlock, seccomp
from computemesh.sandbox.landlock import LINUX
from computemesh.sandbox.layers import Layer

AUTO = "auto"
PROBE_TIMEOUT = 60.0
"""Seconds allowed for testing whether a layer works. This can be slow on a busy machine."""


@dataclass(frozen=True, slots=True)
class SandboxSupport:
    """The sandbox features of a machine. `bwrap` is the program's path, and `landlock` is the ABI version."""

    linux: bool
    root: bool
    bwrap: str
    landlock: int
    seccomp: bool


def detect_support() -> SandboxSupport:
    """Detect the sandbox features of this machine."""
    root = LINUX and os.geteuid() == 0
    bwrap = shutil.which("bwrap") or "" if LINUX else ""
    return SandboxSupport(LINUX, root, bwrap, landlock.version(), LINUX and seccomp.library() is not None)


def candidates(setting: str, support: SandboxSupport) -> tuple[list[tuple[Layer, bool]], list[str]]:
    """Return the ``(layer, switch_user)`` pairs to try in order, and the reasons why other layers are unavailable."""
    reasons: list[str] = []
    if not support.linux:
        return [], ["only Linux supports the task sandbox"]
    layers = []
    if not support.bwrap:
        reasons.append("bubblewrap is not installed")
    else:
        layers.append(Layer.BUBBLEWRAP)
    if not support.landlock:
        reasons.append("this kernel has no Landlock")
    else:
        layers.append(Layer.LANDLOCK)
    if not support.seccomp:
        reasons.append("libseccomp is not installed")
    else:
        layers.append(Layer.SECCOMP)
    if setting != AUTO:
        layers = [layer for layer in layers if layer == setting]
    if not support.root:
        return [(layer, False) for layer in layers], reasons
    # With bubblewrap, switching users is always possible, so it needs no fallback that stays root.
    return [(layer, True) for layer in layers] + [
        (layer, False) for layer in layers if layer is not Layer.BUBBLEWRAP
    ], reasons


def configured_layer(key: str) -> str:
    """Read a sandbox setting.

    Parameters
    ----------
    key
        Name of the setting, such as ``agent.sandbox``.

    Returns
    -------
    str
        ``auto`` or the name of a `Layer`.

    Raises
    ------
    ConfigurationError
        The setting has any other value.
    """
    setting = config.get(key)
    name = "off" if setting is False else str(setting)  # YAML reads a bare off as False
    if name not in (AUTO, *Layer):
        raise ConfigurationError(f"computemesh.{key} is {name!r}: set it to auto, bubblewrap, landlock, seccomp or off")
    return name


def boot_id() -> str:
    """Return the kernel's boot ID, or an empty string if there is none."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
    except OSError:
        return ""


def configured_directories(access: str) -> tuple[str, ...]:
    """Return the additional directories that are configured for ``read`` or ``write`` access by tasks."""
    paths: object = config.get(f"agent.task-limits.{access}")
    if isinstance(paths, str):
        paths = [paths]
    if not isinstance(paths, list | tuple) or not all(isinstance(path, str) and path[:1] == "/" for path in paths):
        raise ConfigurationError(
            f"computemesh.agent.task-limits.{access} is {paths!r}: set it to a list of absolute paths"
        )
    return tuple(paths)

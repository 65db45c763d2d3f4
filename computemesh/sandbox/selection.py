"""Lists the sandbox layers that the configuration and this machine allow.

A *layer* is a sandbox mechanism, such as bubblewrap or Landlock.
"""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from computemesh import config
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
    bwrap = (shutil.which("bwrap") or "") if LINUX else ""
    return SandboxSupport(LINUX, root, bwrap, landlock.version(), LINUX and seccomp.library() is not None)


def candidates(setting: str, support: SandboxSupport) -> tuple[list[tuple[Layer, bool]], list[str]]:
    """Return the ``(layer, switch_user)`` pairs to try in order, and the reasons why other layers are unavailable."""
    if not support.linux:
        return [], ["only Linux supports the task sandbox"]
    checks = (
        (Layer.BUBBLEWRAP, support.bwrap, "bubblewrap is not installed"),
        (Layer.LANDLOCK, support.landlock, "this kernel has no Landlock"),
        (Layer.SECCOMP, support.seccomp, "libseccomp is not installed"),
    )
    layers = [layer for layer, supported, _ in checks if supported and setting in (AUTO, layer)]
    reasons = [reason for _, supported, reason in checks if not supported]
    if not support.root:
        return [(layer, False) for layer in layers], reasons
    # With bubblewrap, switching users is always possible, so it needs no fallback that stays root.
    fallbacks = [(layer, False) for layer in layers if layer is not Layer.BUBBLEWRAP]
    return [(layer, True) for layer in layers] + fallbacks, reasons


def configured_layer(key: str) -> str:
    """Return a setting such as ``agent.sandbox``: ``auto`` or the name of a `Layer`."""
    return config.get(key) or "off"  # YAML parses an unquoted off as False.


def boot_id() -> str:
    """Return the kernel's boot ID, or an empty string if there is none."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
    except OSError:
        return ""


def configured_directories(access: str) -> tuple[str, ...]:
    """Return the additional directories that tasks may ``read`` or ``write``."""
    return config.get_list(f"agent.task-limits.{access}")

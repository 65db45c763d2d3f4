"""Lists the sandbox layers that the configuration and this machine allow."""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from computemesh.config import value
from computemesh.exceptions import ConfigurationError
from computemesh.sandbox import landlock
from computemesh.sandbox import seccomp as system_calls
from computemesh.sandbox.landlock import LINUX
from computemesh.sandbox.layers import Layer

AUTO = "auto"
TRIAL_SECONDS = 60.0
"""Of a trial; a busy machine needs seconds."""


@dataclass(frozen=True, slots=True)
class Means:
    """What this machine has for it."""

    linux: bool
    root: bool
    bwrap: str
    landlock: int
    seccomp: bool


def means() -> Means:
    """Look at this machine."""
    root = LINUX and os.geteuid() == 0
    bwrap = shutil.which("bwrap") or "" if LINUX else ""
    return Means(LINUX, root, bwrap, landlock.version(), LINUX and system_calls.library() is not None)


def candidates(asked: str, have: Means) -> tuple[list[tuple[Layer, bool]], list[str]]:
    """Return what to try, the strongest first, each with whether to become another user; and why not more."""
    why: list[str] = []
    if not have.linux:
        return [], ["only Linux has a sandbox for tasks yet"]
    layers = []
    if not have.bwrap:
        why.append("bubblewrap is not installed")
    else:
        layers.append(Layer.BUBBLEWRAP)
    if not have.landlock:
        why.append("this kernel has no Landlock")
    else:
        layers.append(Layer.LANDLOCK)
    if not have.seccomp:
        why.append("libseccomp is not installed")
    else:
        layers.append(Layer.SECCOMP)
    if asked != AUTO:
        layers = [layer for layer in layers if layer == asked]
    if not have.root:
        return [(layer, False) for layer in layers], why
    # Inside bubblewrap nothing of root's is needed; another user is always possible there.
    return [(layer, True) for layer in layers] + [
        (layer, False) for layer in layers if layer is not Layer.BUBBLEWRAP
    ], why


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
    setting = value(key)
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


def folders(which: str) -> tuple[str, ...]:
    """Return the folders that the configuration lets tasks ``read`` or ``write`` as well.

    Raises:
        ConfigurationError: a value is no list of absolute paths.
    """
    found: object = value(f"agent.guests.{which}")
    if isinstance(found, str):
        found = [found]
    if not isinstance(found, list | tuple) or not all(isinstance(each, str) and each[:1] == "/" for each in found):
        raise ConfigurationError(f"computemesh.agent.guests.{which} is {found!r}: set it to a list of absolute paths")
    return tuple(found)

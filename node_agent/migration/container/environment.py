"""Make a cluster's Python environment and credentials appear at the same paths in the containers of all nodes.

CRIU reopens mapped files by path, and a migrated process keeps its `sys.path`. Host paths differ between nodes, so the
directories of an environment are *relocated*: they are mounted at fixed paths.

The cluster's user controls the contents of a built environment. This module therefore runs and opens nothing in it.
A *container* isolates one migratable task (see `mounts`).
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path, PurePosixPath

from computemesh.environments.files import LIBRARY_DIRECTORY
from computemesh.models.workspace import is_inside
from computemesh.sandbox.layers import editable_directories

VENV_MOUNT = "/environment"
"""The directory of the virtual environment."""
OVERLAY_MOUNT = "/packages"
"""The directory of the packages that were added to the running cluster."""
LIBRARY_MOUNT = "/libraries"
"""The directory of the packages that administrators have installed on the node."""
PYTHON_MOUNT = "/python"
"""The Python installation, if the agent has downloaded it."""
RUNTIME_MOUNT = "/runtime"
"""Files that the agent writes: the cluster's credentials, and the output of `link_environment`."""
RELOCATIONS_VARIABLE = "COMPUTEMESH_RELOCATIONS"
"""Holds `TaskEnvironment.relocations` as JSON, with which a task process translates the worker's `sys.path`."""
CREDENTIALS_DIRECTORY = "credentials"
VENV_DIRECTORIES = ("lib", "lib64", "include", "share", "etc")


@dataclass(frozen=True, slots=True)
class TaskEnvironment:
    """The Python environment of migratable tasks."""

    python: str
    """Path of the interpreter in the container."""
    relocations: Mapping[str, str] = field(default_factory=dict)
    """The container path of each relocated host directory."""


def relocate(path: str, relocations: Mapping[str, str]) -> str:
    """Translate a host path to the container.

    Examples
    --------
    >>> relocate("/srv/venv/lib", {"/srv/venv": "/environment"})
    '/environment/lib'
    """
    source = max((source for source in relocations if is_inside(path, (source,))), key=len, default=None)
    return path if source is None else relocations[source] + path.removeprefix(source)


@cache
def can_relocate_venv() -> bool:
    """Return whether the agent runs in a virtual environment that can be mounted at `VENV_MOUNT`.

    An environment inside a mounted source tree cannot, because CRIU restores one of two overlapping mounts as writable.
    """
    return sys.prefix != sys.base_prefix and not is_inside(sys.prefix, editable_directories())


def describe_own_environment() -> TaskEnvironment:
    """Describe the agent's own environment."""
    relocations = {sys.prefix: VENV_MOUNT} if can_relocate_venv() else {}
    return TaskEnvironment(relocate(sys.executable, relocations), relocations)


def describe_environment(
    python: str, readable: Iterable[str], pythonpath: Collection[str], built: bool, cache: Path
) -> TaskEnvironment:
    """Describe a cluster's environment, given the fields of its `PreparedEnvironment`.

    Of the `readable` directories, those in the agent's `cache` of environments are relocated. Their subdirectories
    are never mounted themselves, because the user could replace one with a symlink.
    """
    relocations = {} if built else dict(describe_own_environment().relocations)
    for directory in readable:
        if is_inside(directory, (str(cache),)):
            is_overlay = any(is_inside(path, (directory,)) for path in pythonpath)
            target = VENV_MOUNT if is_inside(python, (directory,)) else OVERLAY_MOUNT if is_overlay else PYTHON_MOUNT
            relocations[directory] = LIBRARY_MOUNT if Path(directory).name == LIBRARY_DIRECTORY else target
    return TaskEnvironment(relocate(python, relocations), relocations)


def link_environment(environment: TaskEnvironment, python: str, runtime_files: Path) -> TaskEnvironment:
    """Make a virtual environment independent of the host path of its Python installation, if that is relocated.

    A virtual environment names the installation in ``pyvenv.cfg`` and in the symlink `python`. This function creates
    a second environment in `runtime_files`, which names the relocated installation and links to the same packages.
    """
    venv = runtime_files / "venv"
    shutil.rmtree(venv, ignore_errors=True)
    resolved = {os.path.realpath(source): target for source, target in environment.relocations.items()}
    interpreter = PurePosixPath(relocate(os.path.realpath(python), resolved))
    if not interpreter.is_relative_to(PYTHON_MOUNT):
        return environment
    for directory in (venv, venv / "bin"):
        directory.mkdir()
        directory.chmod(0o755)
    (venv / "pyvenv.cfg").write_bytes(
        os.fsencode(f"home = {interpreter.parent}\ninclude-system-site-packages = false\n")
    )
    (venv / "pyvenv.cfg").chmod(0o644)
    (venv / "bin" / "python").symlink_to(interpreter)
    for name in VENV_DIRECTORIES:
        (venv / name).symlink_to(PurePosixPath(environment.python).parents[1] / name)
    return replace(environment, python=f"{RUNTIME_MOUNT}/venv/bin/python")

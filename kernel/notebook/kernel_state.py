"""Save and restore the state of a notebook kernel. This module runs inside the kernel on a node.

The state includes variables, functions and classes, the random generators of Python, NumPy and PyTorch, and the files
in the working directory. It excludes threads, open files, connections, GPU memory and extension state. If any variable
is not serializable, nothing is saved.
"""

from __future__ import annotations

import importlib
import pickle
import random
import re
import sys
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from IPython.core.interactiveshell import InteractiveShell

from computemesh.kernel.notebook.job import read_input_manifest
from computemesh.kernel.serialization.pickler import module_names, pack, unpack

_HISTORY = re.compile(r"_+|_i+|_[iod]h|_i?\d+|In|Out|__warningregistry__")
"""IPython's input and output history variables."""
VARIABLES_ENTRY, RANDOM_ENTRY, FILES_PREFIX = "names", "random", "files/"


def preload() -> None:
    """Do nothing. Calling this imports the module early, so that the import does not count as checkpoint time."""


def save(file: str, directory: str, limit: int) -> dict[str, Any]:
    """Atomically write the kernel state, including the files in `directory`, unless it exceeds `limit` bytes.

    Returns
    -------
    dict
        ``bytes`` is the size of `file`, or 0 if nothing was saved. ``unsaved`` maps variable names to error messages.
    """
    shell = InteractiveShell.instance()
    names = _user_variables(shell)
    modules = module_names(names)
    values = {name: value for name, value in names.items() if name not in modules}
    unsaved: dict[str, str] = {}
    try:
        data = pack((values, modules, shell.execution_count), shell.user_ns).data
    except Exception:  # custom pickling code can raise anything
        data, unsaved = b"", _find_unserializable(values, shell.user_ns)
    # The manifest lists the uploaded files with their initial modification times.
    files = _changed_files(Path(directory), read_input_manifest(Path(file).parent))
    size = len(data) + sum(path.stat().st_size for path in files)
    if not unsaved and size > limit:
        reason = f"{size:,} bytes exceed computemesh.notebook.max-checkpoint-size ({limit:,} bytes)"
        unsaved = {"(kernel state)": reason}
    if unsaved:
        return {"bytes": 0, "unsaved": unsaved}
    temporary = Path(f"{file}.part")
    with zipfile.ZipFile(temporary, "w", zipfile.ZIP_STORED) as archive:
        archive.writestr(VARIABLES_ENTRY, data)
        archive.writestr(RANDOM_ENTRY, pickle.dumps(_get_random_states()))
        for path in files:
            archive.write(path, FILES_PREFIX + path.relative_to(directory).as_posix())
    temporary.replace(file)
    return {"bytes": Path(file).stat().st_size, "unsaved": {}}


def restore(file: str, directory: str) -> None:
    """Load the kernel state from `file`, and extract its files to `directory`."""
    shell = InteractiveShell.instance()
    with zipfile.ZipFile(file) as archive:
        for entry in archive.namelist():
            if entry.startswith(FILES_PREFIX):
                target = Path(directory, entry.removeprefix(FILES_PREFIX))
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(archive.read(entry))
        values, modules, shell.execution_count = unpack(archive.read(VARIABLES_ENTRY), shell.user_ns)
        for name, module in modules.items():
            shell.user_ns[name] = importlib.import_module(module)
        shell.user_ns.update(values)
        _set_random_states(pickle.loads(archive.read(RANDOM_ENTRY)))  # noqa: S301 - written by save()


def _user_variables(shell: InteractiveShell) -> dict[str, Any]:
    hidden = shell.user_ns_hidden
    return {
        name: value
        for name, value in shell.user_ns.items()
        if not (name in hidden and hidden[name] is value) and not _HISTORY.fullmatch(name)
    }


def _find_unserializable(values: dict[str, Any], namespace: dict[str, Any]) -> dict[str, str]:
    errors = {}
    for name, value in values.items():
        try:
            pack(value, namespace)
        except Exception as error:  # custom pickling code can raise anything
            errors[name] = f"{type(value).__name__}: {error}".splitlines()[0]
    return errors or {"(kernel state)": "the variables cannot be serialized together"}


def _changed_files(directory: Path, input_mtimes: Mapping[str, int]) -> list[Path]:
    """List the files to save. Unmodified inputs are skipped, because they are uploaded again on resume."""
    paths = sorted(path for path in directory.rglob("*") if path.is_file() and not path.is_symlink())
    return [
        path for path in paths if input_mtimes.get(path.relative_to(directory).as_posix()) != path.stat().st_mtime_ns
    ]


def _get_random_states() -> dict[str, Any]:
    states: dict[str, Any] = {"random": random.getstate()}
    if (numpy := sys.modules.get("numpy")) is not None:
        states["numpy"] = numpy.random.get_state()
    if (torch := sys.modules.get("torch")) is not None:
        states["torch"] = torch.get_rng_state()
    return states


def _set_random_states(states: dict[str, Any]) -> None:
    random.setstate(states["random"])
    if "numpy" in states:
        importlib.import_module("numpy").random.set_state(states["numpy"])
    if "torch" in states:
        importlib.import_module("torch").set_rng_state(states["torch"])

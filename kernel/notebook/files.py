"""What a whole notebook needs from the folder that it is run in, for ``papermill --engine mesh`` and ``mesh batch``.

The user's own modules go along by themselves, since a notebook that imports one beside it works everywhere else. Data
files go along when they are named; where one is missing on the node, the notebook's error says how.
"""

from __future__ import annotations

import pickle
import re
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from computemesh import config
from computemesh.kernel.client.uploads import collect_uploads
from computemesh.kernel.remote.context import InputFile, RunFiles
from computemesh.kernel.serialization.blobs import MIN_SHARED_SIZE, hash_content, submit_shared
from computemesh.kernel.serialization.modules import bundle_modules

_IMPORT = re.compile(r"^\s*(?:from\s+([A-Za-z_]\w*)[\w.]*\s+import\b|import\s+([^#;\n]+))", re.MULTILINE)
_MISSING = re.compile(r"No such file or directory: '(.+)'$")


def pack_files(mesh: Any, notebook: Any, paths: Iterable[str], cwd: Path) -> bytes:
    """Return what goes along with `notebook`, packed; empty when it needs nothing.

    Args:
        mesh: the mesh, whose uploads go along too.
        notebook: as nbformat reads it.
        paths: files and folders that were named, relative to the current folder.
        here: the folder that the notebook is run in.

    Raises:
        SerializationError: a file cannot go along, or all are too big; names it.
    """
    uploads = collect_uploads(mesh, tuple(paths))
    sources = bundle_modules(find_imports(notebook), _module_search_path(notebook, cwd))
    # What was named counts over what was found.
    files = {path: InputFile(path, content) for path, content in (sources.files if sources else ())}
    files.update({file.path: file for file in uploads.files})
    return pickle.dumps(RunFiles(tuple(files.values()), uploads.directories)) if files or uploads.directories else b""


def configured_files() -> tuple[str, ...]:
    """Return the setting ``notebook.files``, which exists because the papermill CLI has no such option."""
    return config.get_list("notebook.files")


def to_task_argument(client: Any, files: bytes) -> Any:
    """Return `files` as an argument for a task; large ones as a future, which notebooks with the same files share."""
    return (
        files if len(files) < MIN_SHARED_SIZE else submit_shared(client, files, f"notebook_files-{hash_content(files)}")
    )


def find_imports(notebook: Any) -> frozenset[str]:
    """Return the top-level modules that a notebook's cells import.

    Line by line: cells with magics are no Python, and a module too many does no harm.
    """
    modules: set[str] = set()
    for cell in notebook.cells:
        if cell.cell_type != "code":
            continue
        for match in _IMPORT.finditer(cell.source):
            names = [match[1]] if match[1] else match[2].split(",")
            modules |= {name.split()[0].partition(".")[0] for name in names if name.strip()}
    return frozenset(name for name in modules if name.isidentifier())


def missing_file_hint(error_name: str, message: str, cwd: Path) -> str:
    """Return what to do about a file that a notebook missed on its node and that is here; empty for all else."""
    match = _MISSING.search(message) if error_name == "FileNotFoundError" else None
    if match is None:
        return ""
    name = match[1]
    try:
        if not (cwd / name).exists():
            return ""
    except OSError:
        return ""
    return (
        f"{name} is on this machine and not on the node: send it along with `mesh batch --file {shlex.quote(name)}`, "
        f"for papermill with DASK_COMPUTEMESH__NOTEBOOK__FILES={shlex.quote(name)}"
    )


def _module_search_path(notebook: Any, cwd: Path) -> list[Path]:
    """Return where the notebook's own modules may be: where it is run, as for papermill, and beside it, as in Lab."""
    source = str(notebook.metadata.get("papermill", {}).get("input_path") or "")
    return [cwd] if not source or "://" in source else [cwd, (cwd / source).resolve().parent]

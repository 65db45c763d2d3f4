"""Input files of notebooks that run through ``papermill --engine mesh`` or ``mesh batch``.

Imported local modules are uploaded automatically. Other files come from the workspace, unless they are listed.
"""

from __future__ import annotations

import pickle
import re
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from computemesh import config
from computemesh.kernel.client.uploads import collect_uploads
from computemesh.kernel.remote.context import InputFile, RunFiles
from computemesh.kernel.serialization.blobs import MIN_SHARED_SIZE, submit_shared
from computemesh.kernel.serialization.modules import bundle_modules
from computemesh.storage.content import hash_content

if TYPE_CHECKING:
    from distributed import Client
    from nbformat import NotebookNode

    from computemesh.kernel.client.connection import Mesh


_IMPORT = re.compile(r"^\s*(?:from\s+([A-Za-z_]\w*)[\w.]*\s+import\b|import\s+([^#;\n]+))", re.MULTILINE)
_MISSING = re.compile(r"No such file or directory: '(.+)'$")


def pack_files(mesh: Mesh, notebook: NotebookNode, paths: Iterable[str], cwd: Path) -> bytes:
    """Serialize `paths`, the files from `mesh.upload`, and the local modules that `notebook` imports.

    Return empty bytes if there are no files. Raise `SerializationError` if a file is unreadable or too large.
    """
    uploads = collect_uploads(mesh, tuple(paths))
    sources = bundle_modules(find_imports(notebook), _module_search_path(notebook, cwd))
    # Explicit files take precedence over discovered modules.
    files = {path: InputFile(path, content) for path, content in (sources.files if sources else ())}
    files.update({file.path: file for file in uploads.files})
    inputs = RunFiles(tuple(files.values()), uploads.directories, cwd=uploads.cwd)
    return b"" if inputs == RunFiles() else pickle.dumps(inputs)


def configured_files() -> tuple[str, ...]:
    """Return the setting ``notebook.files``, which exists because the papermill CLI has no such option."""
    return config.get_list("notebook.files")


def to_task_argument(client: Client, files: bytes) -> Any:
    """Return small payloads unchanged, and large ones as a future that is shared by content hash."""
    return (
        files if len(files) < MIN_SHARED_SIZE else submit_shared(client, files, f"notebook_files-{hash_content(files)}")
    )


def find_imports(notebook: NotebookNode) -> frozenset[str]:
    """Return the top-level module names that the notebook imports.

    This uses a regular expression, because cells with magics are not valid Python. False positives are harmless.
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
    """Return an upload hint if a remote error is about a file that exists locally, otherwise an empty string."""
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
        f"{name} exists locally but not on the node. Upload it with `mesh batch --file {shlex.quote(name)}`, "
        f"or set DASK_COMPUTEMESH__NOTEBOOK__FILES={shlex.quote(name)} for papermill."
    )


def _module_search_path(notebook: NotebookNode, cwd: Path) -> list[Path]:
    """Return the working directory (as in papermill) and the notebook's directory (as in JupyterLab)."""
    source = str(notebook.metadata.get("papermill", {}).get("input_path") or "")
    return [cwd] if not source or "://" in source else [cwd, (cwd / source).resolve().parent]

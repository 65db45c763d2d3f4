"""The Dask task that runs a notebook.

The scheduler and the worker import this module to deserialize the task. The Jupyter libraries are imported only in the
process that runs it.
`state` is a saved kernel state to resume from (see `kernel_state`). `files` is the result of `files.pack_files`.
"""

from __future__ import annotations

from importlib.util import find_spec

from computemesh.kernel.notebook.job import NotebookJob, NotebookOutcome
from computemesh.kernel.remote.context import node_name


def run_notebook(job: NotebookJob, state: bytes | None = None, files: bytes = b"") -> NotebookOutcome:
    """Check that this node can run notebooks, then call `runner.execute`."""
    if missing := [name for name in ("nbclient", "ipykernel") if find_spec(name) is None]:
        raise ModuleNotFoundError(
            f"Node {node_name()} cannot run notebooks without {' and '.join(missing)}. "
            f"Run `pip install {' '.join(missing)}` in the environment that submits the notebook."
        )
    from computemesh.kernel.notebook.runner import execute

    return execute(job, state, files)

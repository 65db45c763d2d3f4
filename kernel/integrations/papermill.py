"""The engine for ``papermill --engine mesh``, which executes a notebook on a node.

papermill still handles parameters, progress, saving and the exit code. It imports this module at every start, so the
rest of ComputeMesh is imported only when the engine is used.
"""

from __future__ import annotations

import logging
import threading
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

if TYPE_CHECKING:
    from papermill.engines import NotebookExecutionManager

logger = logging.getLogger("papermill")

STATE_SUFFIX = ".mesh-state"
"""Appended to the output path to name the checkpoint file."""
_NBCLIENT_OPTIONS = ("allow_errors", "interrupt_on_timeout", "iopub_timeout", "record_timing", "store_widget_state")


def __getattr__(name: str) -> object:
    """Create ``MeshEngine`` on first use.

    Importing papermill loads this module's entry point, so importing the base class at module level would be circular.
    """
    if name != "MeshEngine":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from papermill.engines import Engine

    return globals().setdefault(name, type(name, (MeshEngineMixin, Engine), {}))


class MeshEngineMixin:
    """The implementation of ``MeshEngine``."""

    @classmethod
    def execute_managed_notebook(
        cls,
        nb_man: NotebookExecutionManager,
        kernel_name: str,
        log_output: bool = False,
        stdout_file: TextIO | None = None,
        stderr_file: TextIO | None = None,
        start_timeout: int = 60,
        execution_timeout: int | None = None,
        checkpoint: bool | None = None,
        watch: Callable[[Mapping[str, Any]], None] | None = None,
        stop: threading.Event | None = None,
        files: Sequence[str] | None = None,
        **kwargs: Any,
    ) -> None:
        """Execute a notebook on the mesh. ``papermill.execute_notebook`` forwards its keyword arguments here.

        Parameters
        ----------
        nb_man : NotebookExecutionManager
            The notebook and its execution state.
        kernel_name : str
            The Jupyter kernel to use.
        log_output : bool, default False
            Write cell output to papermill's log.
        stdout_file, stderr_file : file, optional
            Additional destinations for cell output.
        start_timeout : int, default 60
            Seconds to wait for the kernel to start.
        execution_timeout : int, optional
            Time limit per cell, in seconds.
        checkpoint : bool, optional
            Save the kernel's state between cells, to resume after the node, the kernel or this process fails. The
            default is ``notebook.checkpoint``.
        watch : callable, optional
            Called with each message from the node.
        stop : threading.Event, optional
            Interrupts the notebook when set.
        files : sequence of str, optional
            Files and directories to upload, in addition to local modules. The default is ``notebook.files``.
        **kwargs
            Options for nbclient.
        """
        import nbformat

        from computemesh import config
        from computemesh.kernel.client.connection import get_mesh
        from computemesh.kernel.client.job_labels import make_job_label, use_job_label
        from computemesh.kernel.display.stream import get_output_topic
        from computemesh.kernel.notebook.files import configured_files, pack_files
        from computemesh.kernel.notebook.job import NotebookJob
        from computemesh.kernel.notebook.monitor import NotebookMonitor, PapermillRelay, read_checkpoint

        mesh = get_mesh()
        use_checkpoints = config.get("notebook.checkpoint") if checkpoint is None else checkpoint
        state_file = _get_state_file(nb_man.output_path) if use_checkpoints else None
        relay = PapermillRelay(nb_man, log_output, {"stdout": stdout_file, "stderr": stderr_file})
        if watch is not None:
            relay.on_message = watch
        inputs = pack_files(mesh, nb_man.nb, configured_files() if files is None else files, Path.cwd())
        saved = read_checkpoint(state_file, nb_man.nb) if state_file is not None else None
        if saved is not None:
            logger.warning("Resuming after cell %d from the checkpoint %s", saved.cell, state_file)
        monitor = NotebookMonitor(mesh, relay, state_file, saved, stop, inputs)
        job = NotebookJob(
            notebook=nbformat.writes(nb_man.nb),
            submission_id=uuid.uuid4().hex[:12],
            topic=get_output_topic(mesh.client),
            kernel_name=kernel_name,
            live_text=bool(log_output or stdout_file or stderr_file),
            options={
                "timeout": execution_timeout or kwargs.get("timeout"),
                "startup_timeout": start_timeout,
                **{name: kwargs[name] for name in _NBCLIENT_OPTIONS if name in kwargs},
            },
        )
        title = nb_man.nb.metadata.get("papermill", {}).get("input_path") or "Untitled notebook"
        with use_job_label(make_job_label(job.submission_id, str(title))):
            monitor.run(job)
        if state_file is not None:
            state_file.unlink(missing_ok=True)


def _get_state_file(output: str | Path | None) -> Path | None:
    if not output or "://" in str(output) or str(output) == "-":
        logger.warning("Checkpoints are disabled, because the output notebook is not a local file.")
        return None
    return Path(f"{output}{STATE_SUFFIX}")

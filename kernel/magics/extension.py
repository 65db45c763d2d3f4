"""``%load_ext computemesh``: the cell magic, and Dask collections that compute on the mesh."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from IPython.core.error import UsageError
from IPython.core.magic import Magics, cell_magic, line_magic, magics_class, no_var_expand, output_can_be_silenced

from computemesh.exceptions import ComputeMeshError, InvalidRequirementError
from computemesh.utils.import_hooks import when_imported


class LazyMeshClient:
    """Stands in Dask's configuration as the scheduler, and connects when something is first computed.

    Dask asks a configured scheduler for its `get`; by giving the mesh client's own bound method, `persist` too finds
    the cluster. Dask recognises clients by their class's name.
    """

    asynchronous = False

    @property
    def get(self) -> Callable[..., Any]:
        """The mesh's `get`, or local threads' where there is no mesh."""
        from computemesh.kernel.client.connection import find_mesh

        mesh = find_mesh()
        if mesh is None or mesh.local:
            import dask.threaded

            local_get: Callable[..., Any] = dask.threaded.get
            return local_get
        mesh_get: Callable[..., Any] = mesh.client.get
        return mesh_get

    def __repr__(self) -> str:
        return "<the mesh, connected on first use>"


@magics_class
class MeshMagics(Magics):
    """The notebook's magics."""

    @line_magic("mesh")  # type: ignore[arg-type]
    def status(self, line: str) -> Any:
        """Show the mesh: %mesh [status | nodes | connect ADDRESS | jobs | why KEY | cancel JOB | help]."""
        from computemesh.kernel.magics.line import run_command
        from computemesh.kernel.remote.source import InvalidCellError

        try:
            return run_command(line, self.shell.user_ns)  # type: ignore[union-attr]
        except InvalidCellError as error:
            raise UsageError(str(error)) from None
        except ComputeMeshError as error:
            raise _hide_traceback(error) from None

    @no_var_expand
    @output_can_be_silenced
    @cell_magic("mesh")  # type: ignore[arg-type]
    def mesh(self, line: str, cell: str) -> Any:
        """Run the cell on the mesh as though it ran here. `%%mesh --help` lists the options."""
        # Imported here: a kernel that loads the extension at its start should not wait for Dask's client.
        from computemesh.kernel.display.renderers import create_renderer
        from computemesh.kernel.magics.cell import CallerContext, execute_cell
        from computemesh.kernel.remote.source import CellSource, CellSyntaxError, InvalidCellError
        from computemesh.kernel.remote.tracebacks import RenderedTraceback

        shell = self.shell

        def format_filename(file: str) -> str:
            label = shell.compile.format_code_name(file)  # type: ignore[union-attr]
            return " ".join(label) if label else file

        full_text = f"%%mesh {line}".rstrip() + "\n" + cell
        text = shell.transform_cell(cell)  # type: ignore[union-attr]
        filename = shell.compile.cache(full_text, _cell_number(shell))  # type: ignore[union-attr]
        source = CellSource(text, filename, full_text)
        try:
            return execute_cell(line, cell, source, CallerContext(shell.user_ns, create_renderer(), format_filename))  # type: ignore[union-attr]
        except CellSyntaxError as error:
            raise error from None
        except (InvalidCellError, InvalidRequirementError) as error:
            raise UsageError(str(error)) from None
        except ComputeMeshError as error:
            raise _hide_traceback(error) from None
        except KeyboardInterrupt:
            # The frames are our waiting; what was lost has been printed.
            interrupt = KeyboardInterrupt("the mesh cell was interrupted")
            interrupt._render_traceback_ = RenderedTraceback([f"KeyboardInterrupt: {interrupt}"])  # type: ignore[attr-defined]
            raise interrupt from None


def _hide_traceback(error: ComputeMeshError) -> ComputeMeshError:
    """Let IPython show the message alone: the frames are ours."""
    from computemesh.kernel.remote.tracebacks import RenderedTraceback

    if not hasattr(error, "_render_traceback_"):
        error._render_traceback_ = RenderedTraceback([f"{type(error).__name__}: {error}"])  # type: ignore[attr-defined]
    return error


def _cell_number(shell: Any) -> int:
    """Return the number of the cell that is running: IPython counts on before a cell or after it, by version."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        label = shell.compile.format_code_name(frame.f_code.co_filename)
        number = re.fullmatch(r"In\[(\d+)\]", label[1]) if label else None
        if number is not None:
            return int(number[1])
        frame = frame.f_back
    return int(shell.execution_count)


class DefaultSchedulerOverride:
    """Has Dask compute on the mesh from its import on: most notebooks' first cell should not wait for Dask."""

    def __init__(self) -> None:
        self._setting: Any = None
        self._cancel_hook = when_imported("dask", self._set)

    def _set(self) -> None:
        import dask.config

        self._setting = dask.config.set(scheduler=LazyMeshClient())

    def undo(self) -> None:
        """Put Dask's configuration back; where somebody has opened a client since, theirs stays."""
        self._cancel_hook()
        if self._setting is None:
            return
        import dask.config

        if isinstance(dask.config.get("scheduler", None), LazyMeshClient):
            self._setting.__exit__(None, None, None)


_loaded: dict[int, Any] = {}
"""For each shell by id, what puts Dask's configuration back."""


def load_ipython_extension(shell: Any) -> None:
    """Register ``%%mesh`` and let Dask compute on the mesh; loading twice changes nothing."""
    if id(shell) in _loaded:
        return
    from computemesh.kernel.magics.completion import MeshNamesCache, create_matcher, fetch_mesh_names

    shell.register_magics(MeshMagics)
    shell.input_transformers_cleanup.append(add_empty_body)
    matcher = create_matcher(shell, MeshNamesCache(fetch_mesh_names))
    shell.Completer.custom_matchers.append(matcher)
    _loaded[id(shell)] = DefaultSchedulerOverride(), matcher


def unload_ipython_extension(shell: Any) -> None:
    """Take ``%%mesh`` away, close the connection that it opened, and put Dask's configuration back."""
    from computemesh.kernel.client.connection import disconnect

    if id(shell) not in _loaded:
        return
    override, matcher = _loaded.pop(id(shell))
    if add_empty_body in shell.input_transformers_cleanup:
        shell.input_transformers_cleanup.remove(add_empty_body)
    if matcher in shell.Completer.custom_matchers:
        shell.Completer.custom_matchers.remove(matcher)
    for kind in ("cell", "line"):
        shell.magics_manager.magics[kind].pop("mesh", None)
    disconnect()
    override.undo()


# ``%%mesh --help`` alone in a cell, and ``%%mesh?``: IPython itself refuses a cell magic that has no body.


_HELP_REQUEST = re.compile(r"^%%mesh\s*\?\??\s*$")
_MAGIC = re.compile(r"^%%mesh(\s|$)")


def add_empty_body(lines: list[str]) -> list[str]:
    """Return a cell's lines so that an empty ``%%mesh`` cell reaches the magic, which knows what to say."""
    first = next((number for number, line in enumerate(lines) if line.strip()), None)
    if first is None or any(line.strip() for line in lines[first + 1 :]):
        return lines
    line = lines[first].rstrip("\n")
    if _HELP_REQUEST.match(line):
        return ["%%mesh --help\n", "\n"]
    if _MAGIC.match(line):
        return [f"{line}\n", "\n"]
    return lines


# IPython leaves such a transformer out when a console asks whether a cell is complete: else the cell would be run after
# its first line, as though nothing more could follow.
add_empty_body.has_side_effects = True  # type: ignore[attr-defined]

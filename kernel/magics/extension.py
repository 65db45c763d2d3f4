"""IPython extension that registers the magics and makes the mesh Dask's default scheduler.

Dask and the client are imported lazily, because kernels load this module at startup.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from types import FrameType
from typing import TYPE_CHECKING, Any

from IPython.core.error import UsageError
from IPython.core.magic import Magics, cell_magic, line_magic, magics_class, no_var_expand, output_can_be_silenced

from computemesh.exceptions import ComputeMeshError, InvalidRequirementError
from computemesh.utils.import_hooks import when_imported

if TYPE_CHECKING:
    import dask.config
    from IPython.core.completer import Matcher
    from IPython.core.interactiveshell import InteractiveShell


_HELP_REQUEST = re.compile(r"^%%mesh\s*\?\??\s*$")
_MAGIC = re.compile(r"^%%mesh(\s|$)")

_loaded: dict[int, tuple[DefaultSchedulerOverride, Matcher]] = {}
"""State needed to unload the extension, by ``id(shell)``."""


class LazyMeshClient:
    """Value for Dask's ``scheduler`` setting that connects on first use.

    Dask recognizes a client by "Client" in its class name. `get` returns the real client's bound method, from which
    ``persist`` finds the cluster.
    """

    asynchronous = False

    @property
    def get(self) -> Callable[..., Any]:
        """``Client.get`` of the mesh, or Dask's threaded scheduler if no mesh is configured."""
        from computemesh.kernel.client.connection import find_mesh

        mesh = find_mesh()
        if mesh is None or mesh.local:
            import dask.threaded

            local_get: Callable[..., Any] = dask.threaded.get
            return local_get
        mesh_get: Callable[..., Any] = mesh.client.get
        return mesh_get

    def __repr__(self) -> str:
        return "<LazyMeshClient: connects on first use>"


@magics_class
class MeshMagics(Magics):
    """The ``%mesh`` and ``%%mesh`` magics."""

    shell: InteractiveShell

    @line_magic("mesh")  # type: ignore[arg-type]
    def status(self, line: str) -> Any:
        """Inspect the mesh and manage jobs: %mesh [status | nodes | connect | jobs | why | task | cancel | help]."""
        from computemesh.kernel.magics.line import run_command
        from computemesh.kernel.remote.source import InvalidCellError

        try:
            return run_command(line, self.shell.user_ns)
        except InvalidCellError as error:
            raise UsageError(str(error)) from None
        except ComputeMeshError as error:
            raise _hide_traceback(error) from None

    @no_var_expand
    @output_can_be_silenced
    @cell_magic("mesh")  # type: ignore[arg-type]
    def mesh(self, line: str, cell: str) -> Any:
        """Run this cell on a node of the mesh. See `%%mesh --help` for usage."""
        from computemesh.kernel.display.renderers import create_renderer
        from computemesh.kernel.magics.cell import CallerContext, execute_cell
        from computemesh.kernel.remote.source import CellSource, CellSyntaxError, InvalidCellError
        from computemesh.kernel.remote.tracebacks import RenderedTraceback

        shell = self.shell

        def format_filename(file: str) -> str:
            label = shell.compile.format_code_name(file)
            return " ".join(label) if label else file

        full_text = f"%%mesh {line}".rstrip() + "\n" + cell
        text = shell.transform_cell(cell)
        filename = shell.compile.cache(full_text, _cell_number(shell))
        source = CellSource(text, filename, full_text)
        try:
            return execute_cell(line, cell, source, CallerContext(shell.user_ns, create_renderer(), format_filename))
        except CellSyntaxError as error:
            raise error from None
        except (InvalidCellError, InvalidRequirementError) as error:
            raise UsageError(str(error)) from None
        except ComputeMeshError as error:
            raise _hide_traceback(error) from None
        except KeyboardInterrupt:
            # Hide the traceback, which would only show the wait loop.
            interrupt = KeyboardInterrupt("the mesh cell was interrupted")
            interrupt._render_traceback_ = RenderedTraceback([f"KeyboardInterrupt: {interrupt}"])  # type: ignore[attr-defined]
            raise interrupt from None


def _hide_traceback(error: ComputeMeshError) -> ComputeMeshError:
    """Make IPython show only the message of `error`, without internal frames."""
    from computemesh.kernel.remote.tracebacks import RenderedTraceback

    if not hasattr(error, "_render_traceback_"):
        error._render_traceback_ = RenderedTraceback([f"{type(error).__name__}: {error}"])  # type: ignore[attr-defined]
    return error


def _cell_number(shell: InteractiveShell) -> int:
    """Return the current cell's number. IPython versions differ in when they increment ``execution_count``."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        label = shell.compile.format_code_name(frame.f_code.co_filename)
        number = re.fullmatch(r"In\[(\d+)\]", label[1]) if label else None
        if number is not None:
            return int(number[1])
        frame = frame.f_back
    return int(shell.execution_count)


class DefaultSchedulerOverride:
    """Hooks that make the mesh Dask's default scheduler, and the target of ``Client()``, once Dask is imported."""

    def __init__(self, namespace: dict[str, Any]) -> None:
        self._namespace = namespace
        self._setting: dask.config.set | None = None
        self._cancel_hook = when_imported("dask", self._set)
        self._cancel_redirect = when_imported("distributed", self._redirect)

    def _redirect(self) -> None:
        from computemesh.kernel.client import redirect

        redirect.enable(self._namespace)

    def _set(self) -> None:
        import dask.config

        self._setting = dask.config.set(scheduler=LazyMeshClient())

    def undo(self) -> None:
        """Restore the previous scheduler, unless the setting has been changed since."""
        self._cancel_hook()
        self._cancel_redirect()
        if "distributed" in sys.modules:
            from computemesh.kernel.client import redirect

            redirect.disable()
        if self._setting is None:
            return
        import dask.config

        if isinstance(dask.config.get("scheduler", None), LazyMeshClient):
            self._setting.__exit__(None, None, None)


def load_ipython_extension(shell: InteractiveShell) -> None:
    """Register the magics and make the mesh Dask's default scheduler. Called by ``%load_ext computemesh``."""
    if id(shell) in _loaded:
        return
    from computemesh.kernel.magics.completion import MeshNamesCache, create_matcher, fetch_mesh_names

    shell.register_magics(MeshMagics)
    shell.input_transformers_cleanup.append(add_empty_body)
    matcher = create_matcher(shell, MeshNamesCache(fetch_mesh_names))
    shell.Completer.custom_matchers.append(matcher)
    _loaded[id(shell)] = DefaultSchedulerOverride(shell.user_ns), matcher


def unload_ipython_extension(shell: InteractiveShell) -> None:
    """Remove the magics, disconnect, and restore Dask's scheduler. Called by ``%unload_ext computemesh``."""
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


def add_empty_body(lines: list[str]) -> list[str]:
    """Add a blank body to a lone ``%%mesh`` line. IPython would otherwise reject cells such as ``%%mesh --help``."""
    first = next((number for number, line in enumerate(lines) if line.strip()), None)
    if first is None or any(line.strip() for line in lines[first + 1 :]):
        return lines
    line = lines[first].rstrip("\n")
    if _HELP_REQUEST.match(line):
        return ["%%mesh --help\n", "\n"]
    if _MAGIC.match(line):
        return [f"{line}\n", "\n"]
    return lines


# This flag excludes the transformer from IPython's completeness check. Without it, a console would execute the cell
# after its first line.
add_empty_body.has_side_effects = True  # type: ignore[attr-defined]

"""Real Jupyter kernels in a project directory, and a mesh whose nodes have only the base package."""

from __future__ import annotations

import ast
import os
import re
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jupyter_client.manager import KernelManager

from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing import MeshHarness
from computemesh.testing.environments import base_python
from tests.system.conftest import new_cluster

CELL_TIMEOUT = 240


@dataclass
class CellResult:
    text: str = ""  # Both output streams.
    error: str = ""
    traceback: str = ""
    value: str = "None"


class Kernel:
    def __init__(self, manager: KernelManager) -> None:
        self.manager, self._client = manager, manager.blocking_client()
        self._client.start_channels()
        self._client.wait_for_ready(CELL_TIMEOUT)

    def execute(self, code: str) -> CellResult:
        result = CellResult()

        def record(message: dict[str, Any]) -> None:
            kind, content = message["msg_type"], message["content"]
            if kind == "stream":
                result.text += content["text"]
            elif kind == "error":
                result.error = f"{content['ename']}: {content['evalue']}"
                result.traceback = re.sub(r"\x1b\[[\d;]*m", "", "\n".join(content["traceback"]))
            elif kind == "execute_result":
                result.value = content["data"]["text/plain"]

        source = textwrap.dedent(code).strip()
        self._client.execute_interactive(source, timeout=CELL_TIMEOUT, output_hook=record, stop_on_error=False)
        return result

    def run(self, code: str) -> CellResult:
        result = self.execute(code)
        assert not result.error, result.text + result.traceback
        return result

    def value(self, code: str) -> Any:
        return ast.literal_eval(self.run(code).value)

    def close(self) -> None:
        self._client.stop_channels()
        self.manager.shutdown_kernel()


@contextmanager
def start_kernel(directory: Path, home: Path | None, python: Path | None = None, **variables: str) -> Iterator[Kernel]:
    """Start the ComputeMesh kernel with the login in `home`. Without one, start a plain Python kernel."""
    manager = KernelManager(transport="ipc", ip=str(Path(os.environ["TMPDIR"], os.urandom(4).hex())))
    command = [str(python or sys.executable), "-m", "ipykernel_launcher", "-f", "{connection_file}"]
    manager.kernel_spec.argv = [*command, "--HistoryManager.enabled=False", *(["--ext=computemesh"] if home else [])]
    environment = {**os.environ, **get_variables(home), **variables}
    manager.start_kernel(cwd=str(directory), env=environment)
    kernel = Kernel(manager)
    try:
        yield kernel
    finally:
        kernel.close()


def get_variables(home: Path | None) -> dict[str, str]:
    return {HOME_VARIABLE: str(home or ""), "PYTHONPATH": "", "DASK_COMPUTEMESH__WORKSPACE__ENABLED": "True"}


@contextmanager
def start_mesh(directory: Path, *nodes: str, bare: bool = False) -> Iterator[MeshHarness]:
    """Start a mesh with the user alice. With `bare`, the driver and the nodes have only the base package."""
    with new_cluster(directory) as harness:
        harness.environment |= {"PYTHONPATH": "", "PYTHONSAFEPATH": "1"}
        harness.node_options = ("--dedicated", "--threads", "1", "--memory", "3GB")
        if bare:
            harness.interpreter = str(base_python())
        harness.start_driver()
        harness.start_nodes(*nodes)
        harness.login("alice")
        yield harness

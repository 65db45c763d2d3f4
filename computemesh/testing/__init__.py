"""Test harness: real clusters on one machine, fault injection, and waiting with a timeout.

The tests, the benchmarks, ``mesh chaos`` and `computemesh.LocalMesh` all start their processes through this package.
These modules have further requirements, so they are imported by name:

- `dask_cluster`: a Dask cluster without a driver or agents.
- `network`, `relay`: hosts in network namespaces, and faulty links between them (Linux, root).
- `migration_service`: a private migration service for root agents (Linux, root).
- `clock`: an adjustable wall clock for subprocesses.
- `browser`: JupyterLab and Chromium.
- `engines`: Ollama, llama.cpp and small models (Linux).
"""

from computemesh.testing.harness import DRIVER, MeshHarness, run_cli
from computemesh.testing.ports import reserved_port
from computemesh.testing.processes import ProcessExitedError, ProcessGroup, command_line, is_alive
from computemesh.testing.waiting import WaitTimeoutError, async_wait_for, wait_for

__all__ = [
    "DRIVER",
    "MeshHarness",
    "ProcessExitedError",
    "ProcessGroup",
    "WaitTimeoutError",
    "async_wait_for",
    "command_line",
    "is_alive",
    "reserved_port",
    "run_cli",
    "wait_for",
]

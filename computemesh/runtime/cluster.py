"""Gives a task process, and the processes that it starts, access to the task's cluster."""

from __future__ import annotations

import os
import sys
import sysconfig
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from computemesh.security.dask_tls import ClusterSecurity

CREDENTIALS_VARIABLE = "COMPUTEMESH_CLUSTER_CREDENTIALS"
"""Names the directory with the cluster's credentials. The worker sets it for itself and its descendants."""
SECEDE_VARIABLE = "COMPUTEMESH_SECEDE_FILE"
SECEDE_POLL_INTERVAL = 0.1  # seconds

_secede: Callable[[], None] | None = None


def install(secede: Callable[[], None] | None) -> None:
    """Set the function by which this process frees the slot of its task."""
    global _secede
    _secede = secede


def get_task_security() -> ClusterSecurity | None:
    """Return the credentials of the cluster that runs this process, or None outside a mesh task.

    A client that uses them must have a name that starts with ``worker-``, so that it does not keep the cluster running.

    Examples
    --------
    >>> security = get_task_security()  # doctest: +SKIP
    >>> client = Client(security.scheduler_address, security=security, name="worker-task")  # doctest: +SKIP
    """
    if not (directory := os.environ.get(CREDENTIALS_VARIABLE)):
        return None
    from computemesh.security.dask_tls import ClusterSecurity

    return ClusterSecurity(Path(directory))


def add_package_directory(prefix: Path) -> None:
    """Let pip, and thus Dask's `PipInstall`, install into `prefix`, because the environment is read-only."""
    directory = sysconfig.get_path("purelib", vars={"base": str(prefix)})
    Path(directory).mkdir(parents=True, exist_ok=True)
    os.environ["PIP_PREFIX"] = str(prefix)
    sys.path.append(directory)


def secede_task() -> None:
    """Free the slot of the task in this process, because it will wait for other tasks.

    This is `distributed.secede` for task processes. Repeated calls do nothing. A call in a descendant of the task
    process has an effect only during `allow_descendants_to_secede`.
    """
    if _secede is not None:
        _secede()
    if marker := os.environ.get(SECEDE_VARIABLE):
        with suppress(OSError):
            Path(marker).touch()


@contextmanager
def allow_descendants_to_secede(marker: Path) -> Iterator[None]:
    """Free this task's slot when a process that it starts calls `secede_task`. `marker` is a file to be created."""
    finished = threading.Event()

    def watch() -> None:
        while not finished.wait(SECEDE_POLL_INTERVAL):
            if marker.exists():
                secede_task()
                return

    os.environ[SECEDE_VARIABLE] = str(marker)
    threading.Thread(target=watch, name="computemesh-secede", daemon=True).start()
    try:
        yield
    finally:
        finished.set()
        os.environ.pop(SECEDE_VARIABLE, None)

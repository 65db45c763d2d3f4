"""A private migration service, which lets root agents migrate tasks without installing anything on the host.

``python -m computemesh.testing.migration_service ARGUMENTS`` runs ``mesh ARGUMENTS`` with such a service.
The migration service is the root daemon that runs CRIU (see `computemesh.node_agent.migration.helper`).
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from computemesh.testing.processes import MIGRATION_SERVICE_VARIABLE, ProcessExitedError
from computemesh.testing.waiting import wait_for


@contextmanager
def private_migration_service() -> Iterator[None]:
    """Run a service with its own socket and key, for this process and the processes that it starts.

    Does nothing unless this process is root on Linux. Agents must share its mount namespace.
    """
    if sys.platform != "linux" or os.geteuid() != 0:
        yield
        return
    command = [sys.executable, "-m", "computemesh.node_agent.migration.helper.daemon"]
    with (
        tempfile.TemporaryDirectory(prefix="mesh-") as directory,
        patch.dict(os.environ, {MIGRATION_SERVICE_VARIABLE: directory}),
        subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True) as service,
    ):
        try:
            wait_for(lambda: service.poll() is not None or Path(directory, "socket").exists(), "the migration service")
            if service.returncode is not None:
                raise ProcessExitedError(f"The migration service exited with status {service.returncode}.")
            yield
        finally:
            service.terminate()


if __name__ == "__main__":
    with private_migration_service():
        sys.exit(subprocess.call([sys.executable, "-m", "computemesh", *sys.argv[1:]]))

"""The entry point of a migratable task process, which runs one task and exits.

The only argument is the channel directory, which has the same path on every node. The caller is responsible for
`create_channel_files` and for the sandbox.
The *channel* is the set of files through which the process communicates with its worker.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import tempfile
from pathlib import Path

from computemesh.node_agent.executors.process.channel import HOME_DIR, TMP_DIR, TaskFileChannel
from computemesh.node_agent.executors.process.child import serve
from computemesh.node_agent.executors.process.preload import get_preload_modules, preload
from computemesh.node_agent.migration.container.environment import RELOCATIONS_VARIABLE, relocate


def main() -> None:
    """Run one task from the channel in ``sys.argv[1]``."""
    directory = Path(sys.argv[1])
    with contextlib.suppress(PermissionError):
        # Interrupts go to the process group. This fails for a session leader, which already has its own group.
        os.setpgid(0, 0)
    os.chdir(directory / HOME_DIR)
    os.environ["TMPDIR"] = str(directory / TMP_DIR)
    tempfile.tempdir = None  # makes tempfile read TMPDIR again
    preload(get_preload_modules())
    relocations = json.loads(os.environ.get(RELOCATIONS_VARIABLE, "{}"))
    serve(TaskFileChannel(directory), lambda path: relocate(path, relocations))
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    # Do not wait for threads that the task left running.
    os._exit(0)


if __name__ == "__main__":
    main()

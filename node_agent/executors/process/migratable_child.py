"""The process of a capsule that may travel.

``python -m computemesh.node_agent.executors.process.migratable_child FOLDER``.

Whoever starts it has made the folder ready (`capsule_files.prepare`) and has confined this process: it finds its folder
under the same path on every machine. It runs one task and ends.
"""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from pathlib import Path

from computemesh.node_agent.executors.process import forkserver as preloading
from computemesh.node_agent.executors.process.channel import HOME_DIR, TMP_DIR, TaskFileChannel
from computemesh.node_agent.executors.process.child import serve


def main() -> None:
    """Serve the worker that speaks through the folder named on the command line."""
    folder = Path(sys.argv[1])
    with contextlib.suppress(PermissionError):
        # An interrupt is for the task and its children; who leads a session leads its group already.
        os.setpgid(0, 0)
    os.chdir(folder / HOME_DIR)
    os.environ["TMPDIR"] = str(folder / TMP_DIR)
    tempfile.tempdir = None
    preloading.preload(preloading.get_preload_modules())
    serve(TaskFileChannel(folder))
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    # A thread that the task left running would hold the process.
    os._exit(0)


if __name__ == "__main__":
    main()

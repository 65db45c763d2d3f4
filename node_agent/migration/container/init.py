"""What runs in a movable capsule: a first process that waits, and below it the one that runs the task.

The first process of a namespace is deaf to most signals and parent of all that is left behind, which no task expects
to be; so it is another.
"""

from __future__ import annotations

import os
import signal
import sys


def main() -> None:
    """Fork at once, while there is nothing yet that the first process would keep in memory."""
    task_pid = os.fork()
    if task_pid == 0:
        try:
            from computemesh.node_agent.executors.process.migratable_child import main as serve

            serve()
        except BaseException:  # nothing may unwind into the frames above
            sys.excepthook(*sys.exc_info())
        os._exit(1)
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    exited_pid = 0
    while exited_pid != task_pid:
        exited_pid, status = os.wait()
    code = os.waitstatus_to_exitcode(status)
    # It cannot end by a signal of its own, and says 128 and the signal instead.
    os._exit(code if code >= 0 else 128 - code)


if __name__ == "__main__":
    main()

"""PID 1 of a container: fork the task process and wait for it.

The task cannot be PID 1 itself, because PID 1 ignores most signals and inherits all orphans.
A *container* is the set of namespaces in which one migratable task runs (see `mounts`).
"""

from __future__ import annotations

import os
import signal
import sys


def main() -> None:
    """Fork before importing anything else, so that the init process stays small."""
    task_pid = os.fork()
    if task_pid == 0:
        try:
            from computemesh.node_agent.executors.process.migratable_child import main as serve

            serve()
        except BaseException:  # The child must not run the parent's code.
            sys.excepthook(*sys.exc_info())
        os._exit(1)
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    exited_pid = 0
    while exited_pid != task_pid:
        exited_pid, status = os.wait()
    code = os.waitstatus_to_exitcode(status)
    # PID 1 cannot kill itself, so it reports signal N as 128 + N.
    os._exit(code if code >= 0 else 128 - code)


if __name__ == "__main__":
    main()

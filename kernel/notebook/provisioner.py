"""Start Jupyter kernels by forking a task process that has already imported ipykernel.

A fork takes milliseconds, whereas a new interpreter takes almost a second. The child drops the task's file
descriptors, signal handlers and module state.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from jupyter_client.provisioning.local_provisioner import LocalProvisioner

from computemesh.runtime import multiprocessing_pickle

PYTHON_COMMAND = re.compile(r"python(3(\.\d+)?)?")
"""Kernelspec commands that refer to the current interpreter."""
TASK_STATE_PACKAGES = frozenset({"computemesh", "dask", "distributed"})
"""Packages that hold state of the parent task. The kernel imports them afresh."""


def parse_kernel_command(command: Sequence[str]) -> list[str] | None:
    """Return the kernel arguments if `command` starts ipykernel in this interpreter, otherwise None."""
    if not command:
        return None
    same_interpreter = command[0] == sys.executable or PYTHON_COMMAND.fullmatch(command[0])
    options = [argument for argument in command[1:3] if argument.startswith("-X")]  # Such as -Xfrozen_modules=off.
    rest = list(command[1 + len(options) :])
    if not same_interpreter or rest[:2] != ["-m", "ipykernel_launcher"]:
        return None
    return rest[2:]


class ForkProvisioner(LocalProvisioner):
    """Provisioner that forks IPython kernels and starts other kernels as subprocesses."""

    async def launch_kernel(self, cmd: list[str], **kwargs: Any) -> Any:
        """Start the kernel and return its connection info."""
        arguments = parse_kernel_command(cmd) if hasattr(os, "fork") else None
        if arguments is None:
            return await super().launch_kernel(cmd, **kwargs)
        self.process = ForkedKernelProcess.start(arguments, kwargs["env"], str(kwargs.get("cwd") or "."))
        self.pid = self.pgid = self.process.pid
        self.cwd = kwargs.get("cwd")
        return self.connection_info


class ForkedKernelProcess:
    """Forked kernel with the subset of the `subprocess.Popen` interface that jupyter_client uses."""

    stdin = stdout = stderr = None

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    @classmethod
    def start(cls, arguments: Sequence[str], environment: Mapping[str, str], directory: str) -> ForkedKernelProcess:
        """Fork a kernel with `directory` as its working directory."""
        # The kernel would otherwise write the task's buffered output a second time.
        sys.stdout.flush()
        sys.stderr.flush()
        pid = os.fork()
        if pid == 0:
            _kernel_main(arguments, environment, directory)
        return cls(pid)

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is running."""
        if self.returncode is None:
            with contextlib.suppress(ChildProcessError):
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                if pid:
                    self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the exit code. Raise `subprocess.TimeoutExpired` after `timeout` seconds."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while (code := self.poll()) is None:
            if deadline is not None and time.monotonic() > deadline:
                raise subprocess.TimeoutExpired("the kernel", timeout or 0.0)
            time.sleep(0.01)
        return code

    def send_signal(self, signum: int) -> None:
        """Send a signal unless the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, signum)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)


def _kernel_main(arguments: Sequence[str], environment: Mapping[str, str], directory: str) -> NoReturn:
    parent = os.getppid()
    code = 1
    try:
        os.setsid()
        _detach_descriptors()
        _reset_process_state()
        os.environ.clear()
        os.environ.update(environment)
        os.chdir(directory)
        sys.argv = ["ipykernel_launcher", *arguments]
        from ipykernel.kernelapp import IPKernelApp

        # parent_handle makes the kernel exit when its parent dies.
        app = IPKernelApp.instance(parent_handle=parent)
        app.initialize(list(arguments))
        app.start()
        code = 0
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
    except BaseException:  # the child must never return into the parent task's code
        sys.excepthook(*sys.exc_info())
    finally:
        with contextlib.suppress(BaseException):
            atexit._run_exitfuncs()
        os._exit(code)


def _detach_descriptors() -> None:
    """Redirect all file descriptors except stdout and stderr to /dev/null.

    Closing them would be unsafe: their numbers would be reused, and inherited objects could close them again.
    """
    devnull = os.open(os.devnull, os.O_RDWR)
    os.dup2(devnull, 0)
    for descriptor in [int(entry.name) for entry in Path("/dev/fd").iterdir()]:
        if descriptor > 2:
            with contextlib.suppress(OSError):  # the descriptor used to list /dev/fd is already closed
                os.fstat(descriptor)
                os.dup2(devnull, descriptor, inheritable=False)


def _reset_process_state() -> None:
    atexit._clear()
    multiprocessing_pickle.uninstall()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    asyncio._set_running_loop(None)
    asyncio.set_event_loop(asyncio.new_event_loop())
    for name in list(sys.modules):
        if name.partition(".")[0] in TASK_STATE_PACKAGES:
            del sys.modules[name]
    if "numpy.random" in sys.modules:
        # Reseed, or all kernels forked from one task would generate the same numbers.
        sys.modules["numpy.random"].seed()

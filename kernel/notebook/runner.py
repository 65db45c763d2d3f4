"""Runs a whole notebook on a node, for ``papermill --engine mesh``. This module must never import papermill:
papermill loads its engines while it is itself being imported, and a node that came first would break it.
"""

from __future__ import annotations

import ast
import asyncio
import atexit
import contextlib
import json
import logging
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from jupyter_client.provisioning.local_provisioner import LocalProvisioner
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError

from computemesh.exceptions import RequestRejectedError
from computemesh.kernel.client.renewal import CertificateRenewer
from computemesh.kernel.notebook.job import DENIED, NotebookJob, NotebookOutcome, fetched_marker, write_inputs
from computemesh.kernel.remote.context import InterruptScope, in_own_process, node_name
from computemesh.runtime import multiprocessing_pickle
from computemesh.runtime.output import current_emitter
from computemesh.security.credentials import HOME_VARIABLE
from computemesh.security.delegation import delegated_identity, in_task, request_delegated_identity

logger = logging.getLogger("computemesh.kernel")

# Starts a notebook's kernel on a node by a fork, where the process that would start it has its modules already.  A
# fresh interpreter needs most of a second of CPU to import IPython's kernel; a fork needs a few milliseconds. What
# the forking process is beside that (a task in a capsule) must not reach the kernel: the child gives up its
# descriptors, and the modules that hold such state are forgotten there and imported anew when they are wanted.


PYTHON_COMMAND = re.compile(r"python(3(\.\d+)?)?")
"""What a kernelspec may call the interpreter that runs it."""
TASK_STATE_PACKAGES = frozenset({"computemesh", "dask", "distributed"})
"""Packages whose modules know of the task that forks."""


def parse_kernel_command(command: Sequence[str]) -> list[str] | None:
    """Return the arguments of an IPython kernel that `command` starts with this interpreter; None for any other."""
    if not command:
        return None
    same_interpreter = command[0] == sys.executable or PYTHON_COMMAND.fullmatch(command[0])
    options = [argument for argument in command[1:3] if argument.startswith("-X")]
    rest = list(command[1 + len(options) :])
    if not same_interpreter or rest[:2] != ["-m", "ipykernel_launcher"]:
        return None
    return rest[2:]


class ForkProvisioner(LocalProvisioner):
    """Starts kernels like jupyter_client's own provisioner, by a fork where it can."""

    async def launch_kernel(self, cmd: list[str], **kwargs: Any) -> Any:
        """Start the kernel; called by jupyter_client."""
        arguments = parse_kernel_command(cmd) if hasattr(os, "fork") else None
        if arguments is None:
            return await super().launch_kernel(cmd, **kwargs)
        self.process = ForkedKernelProcess.start(arguments, kwargs["env"], str(kwargs.get("cwd") or "."))
        self.pid = self.pgid = self.process.pid
        self.cwd = kwargs.get("cwd")
        return self.connection_info


class ForkedKernelProcess:
    """A forked child, with what jupyter_client asks of a `subprocess.Popen`."""

    stdin = stdout = stderr = None

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    @classmethod
    def start(cls, arguments: Sequence[str], environment: Mapping[str, str], directory: str) -> ForkedKernelProcess:
        """Fork a kernel that works in `folder`."""
        # The kernel would otherwise write the task's buffered output a second time.
        sys.stdout.flush()
        sys.stderr.flush()
        pid = os.fork()
        if pid == 0:
            _kernel_main(arguments, environment, directory)
        return cls(pid)

    def poll(self) -> int | None:
        """Return the exit code once it has ended."""
        if self.returncode is None:
            with contextlib.suppress(ChildProcessError):
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                if pid:
                    self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for its end and return the exit code.

        Raises:
            subprocess.TimeoutExpired: it has not ended after `timeout` seconds.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        while (code := self.poll()) is None:
            if deadline is not None and time.monotonic() > deadline:
                raise subprocess.TimeoutExpired("the kernel", timeout or 0.0)
            time.sleep(0.01)
        return code

    def send_signal(self, signum: int) -> None:
        """Send it a signal, if it is still there."""
        if self.poll() is None:
            os.kill(self.pid, signum)

    def terminate(self) -> None:
        """Ask it to end."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """End it."""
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

        # By this the kernel notices the end of its parent.
        app = IPKernelApp.instance(parent_handle=parent)
        app.initialize(list(arguments))
        app.start()
        code = 0
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
    except BaseException:  # nothing may unwind into the frames of the task
        sys.excepthook(*sys.exc_info())
    finally:
        with contextlib.suppress(BaseException):
            atexit._run_exitfuncs()
        os._exit(code)


def _detach_descriptors() -> None:
    """Let all but the standard streams lead nowhere.

    They are not closed: their numbers would be given out anew, and closed by objects of the task that believe them
    theirs.
    """
    devnull = os.open(os.devnull, os.O_RDWR)
    os.dup2(devnull, 0)
    for descriptor in [int(entry.name) for entry in Path("/dev/fd").iterdir()]:
        if descriptor > 2:
            with contextlib.suppress(OSError):  # the listing's own is closed by now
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
        # A fork inherits the generator's state; two kernels of one task would draw the same numbers.
        sys.modules["numpy.random"].seed()


MAX_MESSAGE_BYTES = 256_000
"""A finished cell with larger outputs is reported without them; they come with the notebook."""
SAVE_BUDGET_SECONDS, SAVE_BUDGET_FRACTION = 5.0, 1 / 3
"""What keeping a notebook's state may take of its time: some seconds at once, and a share of what has passed."""
FETCH_TIMEOUT = 10.0
"""How long a cell waits at most for its owner to have the state before it. A large one takes longer; what was waited
counts as time that saving took."""
START_PERMIT_TIMEOUT = 30.0
SETUP_MAGICS = ("load_ext", "matplotlib", "config", "autoreload", "aimport", "env", "set_env", "precision")
"""Line magics that set something up in the kernel which its state does not hold: run again on resuming."""


class _ReportingClient(NotebookClient):
    """Executes like nbclient and reports each cell."""

    def __init__(self, job: NotebookJob, directory: Path, environment: dict[str, str], **options: Any) -> None:
        import nbformat

        super().__init__(nbformat.reads(job.notebook, as_version=4), raise_on_iopub_timeout=True, **options)
        self._job = job
        self._emit = current_emitter()
        self._environment = environment
        self._states = _StateFiles(directory, job.max_state_size)
        self.sent = 0

    def report(self, **message: Any) -> None:
        """Send one message to the notebook's owner."""
        self._emit(self._job.topic, {"run": self._job.run, "number": self.sent, **message})
        self.sent += 1

    def run_cells(self, state: bytes | None) -> None:
        """Execute the cells in order, until one fails, as papermill does."""
        self.reset_execution_trackers()
        self._prepare_kernel()
        with self.setup_kernel(env=self._environment):
            if self._job.max_state_size:
                self._call_in_kernel("preload()")
            if state is not None:
                self._restore(state)
            for index, cell in enumerate(self.nb.cells):
                if index < self._job.first_cell:
                    continue
                self.report(kind="cell-start", cell=index)
                error = ""
                try:
                    self.execute_cell(cell, index, execution_count=None)
                except CellExecutionError as failure:
                    error = str(failure)
                self._report_cell_end(index, error)
                if error:
                    break
                if cell.cell_type == "code":
                    self._save_state(index)
            info = self.wait_for_reply(self.kc.kernel_info())
            self.nb.metadata["language_info"] = info["content"]["language_info"]
            self.set_widgets_metadata()

    def _prepare_kernel(self) -> None:
        """Start the kernel fast, and reach it through sockets in a folder of its own, where there are such.

        Kernels that start at the same moment on one machine would take each other's ports, and a port is open to
        everybody there.
        """
        self.create_kernel_manager()
        if in_own_process():
            self.km.provisioner = ForkProvisioner(
                kernel_id=self.km.kernel_id, kernel_spec=self.km.kernel_spec, parent=self.km
            )
        if os.name == "posix":
            self.km.transport = "ipc"
            self.km.ip = str(self._states.socket_prefix)

    def _report_cell_end(self, index: int, error: str) -> None:
        text = json.dumps(self.nb.cells[index])
        content_file = ""
        if len(text) > MAX_MESSAGE_BYTES and self._job.max_state_size:
            # A notebook that goes on elsewhere needs it there.
            content_file = str(self._states.cell_file(index))
            Path(content_file).write_text(text, "utf-8")
        content = text if len(text) <= MAX_MESSAGE_BYTES else ""
        self.report(kind="cell-end", cell=index, error=error, content=content, content_file=content_file)

    # ------------------------------------------------------------ the kernel's state

    def _save_state(self, index: int) -> None:
        if not self._states.is_due(time.monotonic()):
            return
        start = time.monotonic()
        file = self._states.next_file()
        reply = self._call_in_kernel(f"save({str(file)!r}, {self._directory!r}, {self._job.max_state_size})")
        self.report(kind="state", cell=index + 1, file=str(file), **reply)
        if reply["bytes"]:
            self._states.wait_until_read(file)
        self._states.record_duration(time.monotonic() - start)

    def _restore(self, state: bytes) -> None:
        for cell in self.nb.cells[: self._job.first_cell]:
            for line in _find_setup_magics(cell):
                self.wait_for_reply(self.kc.execute(line, silent=True, store_history=False))
        file = self._states.next_file()
        file.write_bytes(state)
        self._call_in_kernel(f"restore({str(file)!r}, {self._directory!r})")

    @property
    def _directory(self) -> str:
        return str(self.resources["metadata"]["path"])

    def _call_in_kernel(self, call: str) -> dict[str, Any]:
        """Call a function of `notebook_state` in the kernel and return what it returns.

        Raises:
            RuntimeError: it raised, or the kernel has no ComputeMesh.
        """
        expression = f"__import__('computemesh.kernel.notebook.kernel_state', fromlist=['save']).{call}"
        message_id = self.kc.execute("", silent=True, store_history=False, user_expressions={"result": expression})
        reply = self.wait_for_reply(message_id)["content"].get("user_expressions", {}).get("result", {})
        if reply.get("status") != "ok":
            raise RuntimeError(
                f"The kernel's state cannot be kept: {reply.get('ename', 'no answer')}: {reply.get('evalue', '')}"
            )
        return dict(ast.literal_eval(reply["data"]["text/plain"]) or {})

    def process_message(self, msg: Any, cell: Any, cell_index: int) -> Any:
        """Take one message of the kernel; pass printed text on when it is wanted live."""
        output = super().process_message(msg, cell, cell_index)
        if output and self._job.live_text:
            if output.output_type == "stream":
                # A later message extends the same output, so the text is the message's own.
                self.report(kind="text", stream=output.name, text=msg["content"]["text"])
            elif "data" in output and "text/plain" in output.data:
                self.report(kind="text", stream="display", text=str(output.data["text/plain"]))
        return output


class _StateFiles:
    """The files of saved states, of which the newest two are kept, and when it is time for another."""

    def __init__(self, directory: Path, limit: int) -> None:
        self._directory, self._limit = directory, limit
        self._count = 0
        self._start_time = time.monotonic()
        self._spent = 0.0

    def is_due(self, now: float) -> bool:
        return self._limit > 0 and self._spent <= SAVE_BUDGET_SECONDS + SAVE_BUDGET_FRACTION * (now - self._start_time)

    def record_duration(self, seconds: float) -> None:
        self._spent += seconds

    def wait_until_read(self, file: Path) -> None:
        """Wait for the owner to have the state, so that not even the next cell's crash loses it."""
        deadline = time.monotonic() + FETCH_TIMEOUT
        while not fetched_marker(file).exists() and time.monotonic() < deadline:
            time.sleep(0.005)

    @property
    def socket_prefix(self) -> Path:
        return self._directory / "k"

    def cell_file(self, index: int) -> Path:
        return self._directory / f"cell-{index}"

    def next_file(self) -> Path:
        self._count += 1
        # The newest may just be read from elsewhere.
        (self._directory / f"state-{self._count - 2}").unlink(missing_ok=True)
        return self._directory / f"state-{self._count}"


def _find_setup_magics(cell: Any) -> list[str]:
    if cell.cell_type != "code":
        return []
    lines = (line.strip() for line in cell.source.splitlines())
    return [line for line in lines if line.startswith("%") and line[1:].split(" ", 1)[0] in SETUP_MAGICS]


def execute(job: NotebookJob, state: bytes | None, files: bytes) -> NotebookOutcome:
    """Do what `notebook_job.run_notebook` says."""
    node = node_name()
    scope = InterruptScope(job.run)
    with (
        tempfile.TemporaryDirectory(prefix="computemesh-notebook-") as directory,
        tempfile.TemporaryDirectory(prefix="computemesh-states-") as state_directory,
    ):
        write_inputs(files, Path(directory), Path(state_directory))
        client = _ReportingClient(
            job,
            Path(state_directory),
            _kernel_environment(Path(state_directory)),
            kernel_name=_resolve_kernel_name(job.kernel_name),
            resources={"metadata": {"path": directory}},
            # Not asked to save anything: a stopped notebook must leave no kernel behind.
            shutdown_kernel="immediate",
            **job.options,
        )
        permit = Path(state_directory, "permit")
        client.report(kind="start", node=node, index=0, permit=str(permit) if job.max_state_size else "")
        interrupted = False
        try:
            with scope.activate(None):
                if job.max_state_size:
                    _wait_for_permit(permit)
                client.run_cells(state)
        except KeyboardInterrupt:
            interrupted = True
        finally:
            scope.finish()
            _kill_kernel(client)
    import nbformat

    return NotebookOutcome(nbformat.writes(client.nb), node, client.sent, interrupted)


def _kernel_environment(directory: Path) -> dict[str, str]:
    """Return the kernel's environment, in which it uses the mesh as the user that it runs for.

    Where that is refused it finds no mesh at all, never the identity of this machine's owner.
    """
    if not in_task():
        return dict(os.environ)
    home = directory
    try:
        identity = delegated_identity()
    except RequestRejectedError as error:
        logger.warning("The notebook cannot use the mesh itself: %s", error)
    else:
        home = identity.directory.parent
        CertificateRenewer(identity, request_delegated_identity).start()
    return {**os.environ, HOME_VARIABLE: str(home)}


def _wait_for_permit(permit: Path) -> None:
    """Wait until the notebook's owner lets it begin.

    When a node dies Dask runs the task again from its top, where the owner may have a state to go on from: then it
    cancels this run and starts another. Nothing must have run by then.
    """
    deadline = time.monotonic() + START_PERMIT_TIMEOUT
    while not permit.exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"Whoever started this notebook did not answer within {START_PERMIT_TIMEOUT:g} s")
        time.sleep(0.01)
    if permit.read_text() == DENIED:
        raise RuntimeError("The notebook goes on in another run")


def _resolve_kernel_name(name: str) -> str:
    """Return the kernel of that name, or Python's own where the node has none of that name."""
    from jupyter_client.kernelspec import KernelSpecManager

    return name if name in KernelSpecManager().find_kernel_specs() else "python3"


def _kill_kernel(client: Any) -> None:
    if client.km is None:
        return
    provisioner = getattr(client.km, "provisioner", None)
    process = getattr(provisioner, "process", None)
    if process is not None and process.poll() is None:
        process.kill()
        process.wait(timeout=5)

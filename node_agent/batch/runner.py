"""The process inside a batch sandbox. It runs tasks of one job, one at a time, each in a new process and directory.

Starting a sandbox takes several times as long as a short script, so consecutive tasks share one. Tasks can interfere
with this process, so the agent does not trust it and enforces all limits itself.

The runner of a container job is not sandboxed. It has the agent's privileges, and only its containers run user code.
"""

from __future__ import annotations

import codecs
import errno
import os
import shutil
import stat
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from glob import iglob
from itertools import chain
from pathlib import Path
from typing import IO

import msgspec

from computemesh.models.batch import MAX_FILES, MAX_LOG_HEAD, MAX_LOG_TAIL, MAX_RESULT_SIZE
from computemesh.node_agent.batch import podman
from computemesh.node_agent.batch.messages import WORK_DIRECTORY, Container, Exited, Output, Ready, RunTask
from computemesh.node_agent.platforms import processes
from computemesh.protocol.base import Message
from computemesh.sandbox.confinement import set_non_dumpable
from computemesh.utils.directories import remove_tree, walk

MAX_COPIED_SIZE = 10**6
"""Bytes. A larger input is linked instead of copied, and is therefore read-only."""
KILL_TIMEOUT = 5.0

_Stamp = tuple[int, int, int]


class OutputCapture:
    """Passes the start of a command's output to `send` at once, and its end on `close`. Thread-safe."""

    def __init__(self, send: Callable[[Message], None]) -> None:
        self._send, self._lock = send, threading.Lock()
        self._sent = self._withheld = 0
        self._tail, self._stdout = bytearray(), bytearray()

    def read(self, stream: IO[bytes], is_stdout: bool) -> None:
        """Read a stream until it closes."""
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        with stream:
            while data := stream.read(65536):
                if is_stdout:
                    self._stdout += data
                    del self._stdout[: -2 * MAX_RESULT_SIZE]
                with self._lock:
                    self._add(data, decoder)

    def _add(self, data: bytes, decoder: codecs.IncrementalDecoder) -> None:
        if self._sent < MAX_LOG_HEAD:
            text = decoder.decode(data)
            self._sent += len(text.encode())
            self._send(Output(text=text))
            if self._sent >= MAX_LOG_HEAD:
                self._send(Output(text="\n[The output is too long. Its end follows when the task exits.]\n"))
        else:
            self._withheld += len(data)
            self._tail += data
            del self._tail[:-MAX_LOG_TAIL]

    def close(self) -> str:
        """Send the end of the output, and return the last line of stdout that is not blank."""
        if omitted := self._withheld - len(self._tail):
            self._send(Output(text=f"[{omitted:,} bytes omitted]\n"))
        if self._tail:
            self._send(Output(text=self._tail.decode(errors="ignore")))
        text = self._stdout.rstrip()
        line = text[max(text.rfind(b"\n"), text.rfind(b"\r")) + 1 :]
        return line[: MAX_RESULT_SIZE + 1].decode(errors="replace")


def run_task(task: RunTask, send: Callable[[Message], None]) -> Exited:
    """Run a task until its command exits, and then kill the processes that it left behind."""
    directory, capture = Path(task.directory), OutputCapture(send)
    work, temporary = directory / WORK_DIRECTORY, directory / "tmp"
    try:
        work.mkdir(parents=True)
        temporary.mkdir()
        copies = _place_inputs(task.inputs, work, task.container)
        command = list(task.command)
        if task.container is not None:
            command = podman.build_run_command(task.container, command, task.variables, directory)
            if not task.container.rootless:
                for parent, name, _ in chain(walk(work), walk(temporary)):
                    os.chown(name, task.container.user, task.container.user, dir_fd=parent, follow_symlinks=False)
        # Unlike a pipe, a file cannot block if the command does not read it.
        (payload := directory / "stdin").write_text(task.stdin + "\n", "utf-8")
        with payload.open("rb") as stdin:
            process = subprocess.Popen(
                command,
                bufsize=0,
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                # Podman's monitor creates the file "oom" in its working directory, and would follow a container's link.
                cwd=directory if task.container else work,
                env=os.environ if task.container else {**os.environ, "TMPDIR": str(temporary), **task.variables},
                start_new_session=True,
            )
    except OSError as error:
        return Exited(code=1, error=str(error), disk_full=error.errno in (errno.ENOSPC, errno.EDQUOT))
    streams = ((process.stdout, True), (process.stderr, False))
    readers = [threading.Thread(target=capture.read, args=stream, daemon=True) for stream in streams]
    for reader in readers:
        reader.start()
    code = process.wait()
    if sys.platform != "win32":
        processes.signal_group(process.pid, processes.KILL)
        processes.kill_children(KILL_TIMEOUT)
    for reader in readers:
        reader.join()
    if task.container is not None:
        _remove_links(work)
    outputs, unmatched = find_outputs(work, task.outputs, copies)
    return Exited(code=code, last_line=capture.close(), outputs=outputs, unmatched=unmatched)


def _remove_links(directory: Path) -> None:
    """Remove a container's symbolic links. Outside of it, they would lead to the host's files."""
    for parent, name, status in walk(directory):
        if stat.S_ISLNK(status.st_mode):
            os.unlink(name, dir_fd=parent)


def _place_inputs(inputs: Mapping[str, str], work: Path, container: Container | None) -> dict[str, _Stamp]:
    """Create the input files, and return the stamps of the copies."""
    copies = {}
    for name, source in inputs.items():
        path = work / name
        path.parent.mkdir(parents=True, exist_ok=True)
        # Python looks for a script's modules next to the target of a link. Links need a privilege on Windows.
        if Path(source).stat().st_size <= MAX_COPIED_SIZE or name.endswith(".py") or sys.platform == "win32":
            shutil.copyfile(source, path)
            path.chmod(0o755)
            # File times are too coarse to show a change right after the copy.
            os.utime(path, (path.stat().st_mtime - 1,) * 2)
            copies[name] = _get_stamp(path.stat())
        else:
            path.symlink_to(Path(podman.INPUT_MOUNT, Path(source).name) if container else source)
    return copies


def find_outputs(
    work: Path, patterns: Sequence[str], inputs: Mapping[str, _Stamp]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the regular files that match `patterns`, and the patterns without a match.

    A directory stands for all files below it. Unchanged inputs do not match. The search stops above `MAX_FILES` files.
    """
    found: dict[str, None] = {}
    unmatched = []
    for pattern in patterns:
        matched = False
        for match in iglob(pattern, root_dir=work, recursive=True):  # noqa: PTH207 - `Path.glob` treats ** differently
            top = work / match
            paths = (
                (Path(parent, name) for parent, _, names in os.walk(top) for name in names) if top.is_dir() else [top]
            )
            for path in paths:
                name, status = path.relative_to(work).as_posix(), path.lstat()
                if stat.S_ISREG(status.st_mode) and inputs.get(name) != _get_stamp(status):
                    found[name], matched = None, True
                if len(found) > MAX_FILES:
                    return tuple(map(_make_encodable, found)), ()
        if not matched:
            unmatched.append(pattern)
    return tuple(map(_make_encodable, sorted(found))), tuple(unmatched)


def _make_encodable(name: str) -> str:
    return name.encode(errors="backslashreplace").decode()  # The agent then refuses the name.


def _get_stamp(status: os.stat_result) -> _Stamp:
    return status.st_ino, status.st_size, status.st_mtime_ns


def _main() -> None:
    def send(message: Message) -> None:
        sys.stdout.buffer.write(msgspec.json.encode(message) + b"\n")
        sys.stdout.buffer.flush()

    processes.become_subreaper()
    if processes.LINUX:
        set_non_dumpable()  # hides this process's pipes from tasks
    send(Ready())
    previous = None
    for line in sys.stdin.buffer:
        task = msgspec.json.decode(line, type=RunTask)
        if previous is not None:
            remove_tree(previous)  # The agent has uploaded its outputs.
        elif task.container is not None:
            podman.set_up(task.container)
        previous = Path(task.directory)
        send(run_task(task, send))


if __name__ == "__main__":
    _main()

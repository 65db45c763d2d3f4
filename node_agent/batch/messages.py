"""Messages between the agent and a runner. Each is one line of JSON."""

from __future__ import annotations

import msgspec

from computemesh.protocol.base import Message


class Container(msgspec.Struct, frozen=True):
    """The settings of a task's container."""

    image: str
    images: str
    """The directory of the node's image store."""
    inputs: str
    """The directory of the job's input files."""
    user: int
    """The container's user ID on the host."""
    rootless: bool
    network: bool
    limits: dict[str, int]
    """The fields of `computemesh.sandbox.layers.SandboxLimits`, whose import would delay the start of each runner."""
    gpus: tuple[int, ...] = ()


class RunTask(Message, frozen=True, kw_only=True, tag="run-task"):
    """Run a command in a new working directory. Paths are as seen in the sandbox."""

    directory: str
    """Will contain the working directory `WORK_DIRECTORY` and the temporary files. The next task deletes it."""
    command: tuple[str, ...]
    variables: dict[str, str]
    stdin: str
    inputs: dict[str, str]
    """The read-only source of each input file, by its path in the working directory."""
    outputs: tuple[str, ...]
    """Glob patterns."""
    container: Container | None = None
    """If set, `command` and `variables` apply inside this container."""


class Ready(Message, frozen=True, kw_only=True, tag="ready"):
    """The runner has started."""


class Output(Message, frozen=True, kw_only=True, tag="output"):
    """A part of the command's stdout or stderr."""

    text: str


class Exited(Message, frozen=True, kw_only=True, tag="exited"):
    """The command and all of its descendants have exited."""

    code: int
    """The exit code, or the negated number of a signal."""
    last_line: str = ""
    """The last line of stdout that is not blank. It is truncated, but only above the limit for results."""
    outputs: tuple[str, ...] = ()
    """The files that match the output patterns."""
    unmatched: tuple[str, ...] = ()
    """The patterns that match no file."""
    error: str = ""
    """Why the command could not be started."""
    disk_full: bool = False
    """Whether `error` is a lack of disk space, which is not the task's fault."""


RunnerToAgent = Ready | Output | Exited
WORK_DIRECTORY = "work"

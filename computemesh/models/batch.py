"""Batch jobs: lists of independent tasks that the driver stores and that agents claim.

All tasks of a job run the same command. Each task has a *payload*, a JSON object that the command reads from stdin.
"""

from __future__ import annotations

import bisect
import itertools
import json
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal

import msgspec

from computemesh.exceptions import InvalidJobError
from computemesh.models.environment import EnvironmentSpec
from computemesh.models.images import is_reference
from computemesh.models.inference import ModelSettings, normalize_name, parse_request
from computemesh.models.requirements import NO_REQUIREMENT, Requirement, parse_requirement
from computemesh.utils.formatting import format_size

MAX_TASKS = 200_000
MAX_REQUEST_SIZE = 64 * 10**6
MAX_PAYLOAD_SIZE = MAX_RESULT_SIZE = 10**6
"""Bytes of JSON text."""
MAX_LOG_HEAD, MAX_LOG_TAIL = 10**6, 64_000
"""Bytes that are kept from the start and from the end of an attempt's output."""
MAX_ERROR_LENGTH = 4000
MAX_FILES = 2000
"""Number of input files of a job, and of input or output files of a task."""
MAX_RETRIES = 100
MAX_TIMEOUT = 366 * 86400.0
MAX_COST = 1e12
MAX_TEXT_SIZE = 100_000
"""Bytes of a command, an argument or a variable. Linux passes no string above 128 KiB to a program."""
MAX_CONTAINER_VARIABLE_SIZE = 60_000
"""Bytes. Podman reads variables from a file, whose lines must be shorter than 64 KiB."""
MAX_PACKAGES_LENGTH = 2000
"""Characters of a job's package requirements. Each allocation round parses them for each node."""
MAX_PATH_SIZE = 1000
MAX_OUTPUT_PATHS_SIZE = 400_000
"""Bytes of all output paths of a task. Each byte can count as a value, and an agent's message may have 500,000."""
SQL_OUTPUT = "result.parquet"
"""The output file of each task of an SQL job."""
SDK_KIND = "sdk"
"""The `JobInfo.kind` of a named job that a Dask cluster holds."""
JOB_ID = re.compile(r"job-[0-9a-f]{10}")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_INVALID_CHARACTER = re.compile("[\0\ud800-\udfff]")
_DIGEST = re.compile(r"[0-9a-f]{64}")


class ExecutorKind(StrEnum):
    """How a node interprets `JobSpec.command`."""

    SCRIPT = "script"  # The path of a Python script among the job's inputs.
    SHELL = "shell"  # A command line for ``sh -c``.
    SQL = "sql"  # A DuckDB query. `JobSpec.sql` has its settings.
    MODEL = "model"  # The name of a language model. Each payload is a `ModelRequest`.
    MEMBER = "member"  # The name of a served model. The payload is a `MemberTask`. Only the driver submits these.


class TaskState(StrEnum):
    """The state of a task, or of a whole job."""

    PENDING = "pending"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def finished(self) -> bool:
        """Whether only a retry can change the state."""
        return self not in (TaskState.PENDING, TaskState.RUNNING)


@dataclass(frozen=True, slots=True)
class JobFile:
    """An input or output file. The driver stores its content under `sha256`."""

    path: str
    """Relative to the task's working directory, with forward slashes."""
    sha256: str
    size: int


@dataclass(frozen=True, slots=True)
class SqlColumn:
    """A column, with the name of its DuckDB type."""

    name: str
    type: str


@dataclass(frozen=True, slots=True)
class SqlSettings:
    """The settings of an SQL job. The submitter determines all types, so that they are the same for every task.

    A task's payload has its input files as the list ``files``.
    """

    format: Literal["parquet", "csv", "json"]
    input_columns: tuple[SqlColumn, ...]
    result_columns: tuple[SqlColumn, ...]
    stored_types: tuple[str, ...]
    """For each result column, a type that holds its values exactly in a Parquet file."""
    partition_keys: tuple[str, ...] = ()
    """The input columns whose values are in the names of directories."""
    time_zone: str = "UTC"
    combine: str = ""
    """The query that a client runs on the results of all tasks."""


class JobSpec(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings that all tasks of a job share. Only the job's user and the nodes that run it can read them."""

    executor: ExecutorKind
    command: str
    arguments: tuple[str, ...] = ()
    environment: EnvironmentSpec | None = None
    """None uses the programs and the Python of the node."""
    variables: dict[str, str] = {}
    requirement: Requirement = NO_REQUIREMENT
    timeout: float = 0.0
    """Seconds for which an attempt may run, excluding suspensions. 0 means no limit."""
    cpu_timeout: float = 0.0
    """CPU seconds that all processes of an attempt may use together. 0 means no limit."""
    retries: int = 2
    """Attempts after the first failed one."""
    inputs: tuple[JobFile, ...] = ()
    outputs: tuple[str, ...] = ()
    """Glob patterns of the files to keep. Each must match a file if the command succeeds."""
    image: str = ""
    """The container image in which the command runs. With an image, an empty shell command selects the image's own."""
    network: bool = False
    """Whether the container has network access. Tasks without an image always have it."""
    sql: SqlSettings | None = None
    model: ModelSettings | None = None
    """Set by the driver for a model job."""

    @property
    def interactive(self) -> bool:
        """See `ModelSettings.interactive`."""
        return self.model is not None and self.model.interactive

    @property
    def slots(self) -> int:
        """The slots that each task occupies."""
        return max(1, math.ceil(self.requirement.cpu))


class TaskSpec(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, gc=False):
    """One task of a `JobRequest`."""

    payload: msgspec.Raw
    """A JSON object. Its optional field ``cost`` is the task's run time relative to the job's other tasks."""
    inputs: tuple[JobFile, ...] = ()
    """Files in addition to `JobSpec.inputs`."""


class JobRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``POST /v1/jobs``."""

    spec: JobSpec
    tasks: list[TaskSpec]
    name: str = ""
    description: str = ""
    """Shown in listings, also to administrators."""
    idempotency_key: str = ""
    """A repeated request with the same key returns the existing job."""

    def iterate_inputs(self) -> Iterator[JobFile]:
        """Yield the input files of the job and of all tasks."""
        yield from self.spec.inputs
        for task in self.tasks:
            yield from task.inputs


@dataclass(frozen=True, slots=True)
class TaskCounts:
    """The number of a job's tasks in each state."""

    pending: int = 0
    running: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0

    @property
    def finished(self) -> int:
        """The number of tasks that are neither pending nor running."""
        return self.succeeded + self.failed + self.cancelled

    @property
    def total(self) -> int:
        """The number of all tasks."""
        return self.pending + self.running + self.finished

    @property
    def state(self) -> TaskState:
        """The state of the job."""
        if self.pending or self.running:
            return TaskState.PENDING if self.pending == self.total else TaskState.RUNNING
        if self.cancelled:
            return TaskState.CANCELLED
        return TaskState.FAILED if self.failed else TaskState.SUCCEEDED


@dataclass(frozen=True, slots=True)
class JobInfo:
    """The response of ``GET /v1/jobs/ID``. Times are seconds since the epoch."""

    id: str
    user: str
    name: str
    kind: str
    description: str
    state: TaskState
    counts: TaskCounts
    created_at: float
    finished_at: float | None = None
    expires_at: float | None = None
    """When the job, its results and its logs are deleted."""
    error: str = ""
    """Why the driver ended the whole job."""
    waiting_reason: str = ""
    """Why pending tasks do not run."""


@dataclass(frozen=True, slots=True)
class TaskInfo:
    """One entry of ``GET /v1/jobs/ID/tasks``."""

    index: int
    state: TaskState
    payload_json: str
    result_json: str = ""
    """The result of a succeeded task. As in Python's `json` module, it can contain ``NaN`` and ``Infinity``."""
    error: str = ""
    """Why the latest attempt failed. Empty after a success."""
    attempts: int = 0
    """The attempts that have succeeded or failed. Interrupted attempts do not count."""
    node: str = ""
    started_at: float | None = None
    seconds: float | None = None
    """The run time of the latest finished attempt, excluding suspensions."""
    outputs: tuple[JobFile, ...] = ()


@dataclass(frozen=True, slots=True)
class RunningTask:
    """A task in the description of a node, which all users can read."""

    user: str
    job: str
    index: int
    executor: ExecutorKind
    started_at: float
    image: str = ""
    """The container image. Only the task's user, administrators and the node's owner see it."""


@dataclass(frozen=True, slots=True)
class LogEntry:
    """A part of a task's stdout and stderr, or a notice from the driver."""

    sequence: int
    """Increases within a job."""
    task: int
    node: str
    text: str


@dataclass(frozen=True, slots=True)
class CancelSummary:
    """The number of tasks in each state just before a job was cancelled."""

    pending: int
    running: int
    finished: int


@dataclass(frozen=True, slots=True)
class MissingFiles:
    """The digests that a user must upload before the driver accepts a job."""

    files: tuple[str, ...] = ()
    wheels: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Submission:
    """The response of ``POST /v1/jobs``. `job` is None if the request is valid, but needs uploads."""

    job: JobInfo | None
    created: bool = False
    """False if the idempotency key matched an existing job."""
    missing: MissingFiles = field(default_factory=MissingFiles)


class _Cost(msgspec.Struct, gc=False):
    cost: msgspec.Raw = msgspec.Raw(b"1")


_decode_cost = msgspec.json.Decoder(_Cost).decode


def get_costs(tasks: Sequence[TaskSpec]) -> list[float]:
    """Return the cost of each task. Raise `InvalidJobError`, with the payload's index, for an invalid payload.

    Examples
    --------
    >>> get_costs([TaskSpec(msgspec.Raw(b'{"cost": 4}')), TaskSpec(msgspec.Raw(b"{}"))])
    [4.0, 1.0]
    """
    return [get_cost(index, bytes(task.payload)) for index, task in enumerate(tasks)]


def get_cost(index: int, payload: bytes) -> float:
    """Return the cost of one payload. See `get_costs`."""
    if len(payload) > MAX_PAYLOAD_SIZE:
        sizes = f"{format_size(len(payload))}, but the limit is {format_size(MAX_PAYLOAD_SIZE)}"
        raise InvalidJobError(f"Payload {index} has {sizes}. Pass large data as an input file.")
    try:
        text = bytes(_decode_cost(payload.decode()).cost).decode()
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        shown = payload[:80].decode(errors="replace")
        raise InvalidJobError(f'Payload {index} is not a JSON object: {shown}. Use the form {{"x": 1}}.') from None
    cost = float(text) if text[0].isdigit() else 0.0
    if not 0 < cost <= MAX_COST:
        raise InvalidJobError(f"Payload {index} has the cost {text:.80}. Use a positive number up to {MAX_COST:g}.")
    return cost


def is_json(text: str) -> bool:
    """Return whether Python's `json` module can decode `text`."""
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True


def validate_request(request: JobRequest) -> list[float]:
    """Check all of a request except its environment, and return the tasks' costs.

    Raises
    ------
    InvalidJobError, InvalidRequirementError
        If a value is invalid.
    """
    if request.spec.executor is ExecutorKind.MEMBER:
        raise InvalidJobError("Only the driver submits the members of a plan. Use `mesh models serve`.")
    name = request.name
    if name and (not _NAME.fullmatch(name) or name.isdigit() or JOB_ID.fullmatch(name)):
        raise InvalidJobError(
            f"Invalid job name {name!r:.100}. Use up to 64 letters, digits, dots, underscores and hyphens, "
            "but not a number or a job ID."
        )
    for label, text in (("description", request.description), ("idempotency key", request.idempotency_key)):
        if len(text) > 200 or not text.isprintable():
            raise InvalidJobError(f"Invalid {label} {text!r:.100}. Use at most 200 printable characters.")
    if not 0 < len(request.tasks) <= MAX_TASKS:
        raise InvalidJobError(f"The job has {len(request.tasks):,} payloads. Submit from 1 to {MAX_TASKS:,}.")
    _validate_spec(request.spec)
    shared = _sort_paths(request.spec.inputs)
    for index, task in enumerate(request.tasks):
        if task.inputs:
            validate_files(task.inputs, f"Task {index}")
            for path in _sort_paths(task.inputs):
                position = bisect.bisect(shared, path)
                if clash := _find_clash([*shared[position - 1 : position], path, *shared[position : position + 1]]):
                    raise InvalidJobError(f"Task {index} and the job both have the input {clash}. Remove one.")
    costs = get_costs(request.tasks)
    if request.spec.executor is ExecutorKind.MODEL:
        _validate_model_job(request)
    elif request.spec.model is not None:
        raise InvalidJobError(f"A {request.spec.executor} job cannot have model settings. Remove them.")
    return costs


def _validate_model_job(request: JobRequest) -> None:
    spec = request.spec
    if (name := normalize_name(spec.command)) != spec.command:
        raise InvalidJobError(f"The model's name {spec.command!r} is not in its canonical form. Use {name!r}.")
    unsupported = {
        "arguments": spec.arguments,
        "an environment": spec.environment,
        "variables": spec.variables,
        "a CPU timeout": spec.cpu_timeout,
        "input or output files": spec.outputs or any(request.iterate_inputs()),
    }
    for label, value in unsupported.items():
        if value:
            raise InvalidJobError(f"A model job runs no command, so it cannot have {label}. Remove the option.")
    for index, task in enumerate(request.tasks):
        parse_request(bytes(task.payload), "The request" if spec.interactive else f"Payload {index}")


def _validate_spec(spec: JobSpec) -> None:
    if spec.image:
        _validate_container(spec)
    elif spec.network:
        raise InvalidJobError("--allow-network applies only to containers. Pass --image, or remove the option.")
    if not spec.command.strip() and (spec.command or not spec.image):
        raise InvalidJobError("The job's command is empty. Pass a script or a command.")
    for name in spec.variables:
        if not _VARIABLE.fullmatch(name):
            raise InvalidJobError(f"Invalid variable name {name!r:.100}. Use letters, digits and underscores.")
    texts = (spec.command, *spec.arguments, *(f"{name}={value}" for name, value in spec.variables.items()))
    if any(map(_INVALID_CHARACTER.search, texts)) or sum(len(text.encode()) + 8 for text in texts) > MAX_TEXT_SIZE:
        raise InvalidJobError(
            f"The command, arguments and variables must be UTF-8 without NUL, and have at most "
            f"{format_size(MAX_TEXT_SIZE)} together. Pass large data as an input file."
        )
    if sum(len(text) + 1 for text in spec.requirement.packages) > MAX_PACKAGES_LENGTH:
        raise InvalidJobError(f"The required packages exceed {MAX_PACKAGES_LENGTH:,} characters. Require fewer.")
    if sum(len(name) + 1 for name in spec.requirement.nodes) > MAX_TEXT_SIZE:
        raise InvalidJobError(f"The names of the required nodes exceed {MAX_TEXT_SIZE:,} characters. Use a pool.")
    parse_requirement(spec.requirement.to_spec())
    for label, seconds in (("timeout", spec.timeout), ("CPU timeout", spec.cpu_timeout)):
        if not 0 <= seconds <= MAX_TIMEOUT:
            raise InvalidJobError(f"Invalid {label} of {seconds:g} s. Use a positive duration of at most a year.")
    if not 0 <= spec.retries <= MAX_RETRIES:
        raise InvalidJobError(f"Invalid number of retries {spec.retries}. Use 0 to {MAX_RETRIES}.")
    validate_files(spec.inputs, "The job")
    if spec.executor is ExecutorKind.SCRIPT and all(file.path != spec.command for file in spec.inputs):
        raise InvalidJobError(f"The script {spec.command!r:.200} is not among the job's inputs. Add it.")
    if (spec.executor is ExecutorKind.SQL) != (spec.sql is not None):
        raise InvalidJobError("Every SQL job needs SQL settings, and no other job can have them. Use `mesh sql`.")
    if (size := len(msgspec.json.encode(spec.sql))) > MAX_TEXT_SIZE:
        raise InvalidJobError(
            f"The column definitions and the combining query have {format_size(size)}, but the limit is "
            f"{format_size(MAX_TEXT_SIZE)}. Use fewer columns."
        )
    if len(spec.outputs) > 100:
        raise InvalidJobError(f"The job has {len(spec.outputs)} output patterns. Use at most 100, with wildcards.")
    for pattern in spec.outputs:
        _validate_path(pattern, "output pattern")


def _validate_container(spec: JobSpec) -> None:
    if not is_reference(spec.image):
        raise InvalidJobError(
            f"Invalid image {spec.image!r:.200}. Use the full name with the registry, and a tag or a digest, "
            "such as docker.io/library/python:3.12."
        )
    if spec.executor not in (ExecutorKind.SCRIPT, ExecutorKind.SHELL):
        raise InvalidJobError(f"A {spec.executor} job cannot run in a container. Remove the image.")
    if spec.environment is not None:
        raise InvalidJobError("A job cannot have both an image and an environment. Install the packages in the image.")
    for name, value in spec.variables.items():
        if "\n" in value or "\r" in value or len(f"{name}={value}".encode()) > MAX_CONTAINER_VARIABLE_SIZE:
            raise InvalidJobError(
                f"The variable {name:.100} has a line break or exceeds {format_size(MAX_CONTAINER_VARIABLE_SIZE)}, "
                "which containers do not support. Pass it as an input file."
            )


def validate_files(files: Sequence[JobFile], owner: str) -> None:
    """Check that all files can be created below one directory. `owner` is the subject of the `InvalidJobError`."""
    if len(files) > MAX_FILES:
        raise InvalidJobError(f"{owner} has {len(files):,} files, but the limit is {MAX_FILES:,}. Use an archive.")
    for file in files:
        _validate_path(file.path, "path")
        if not _DIGEST.fullmatch(file.sha256) or not 0 <= file.size < 2**50:
            raise InvalidJobError(f"The file {file.path} has an invalid digest or size. Use SHA-256 in hexadecimal.")
    if _find_clash(_sort_paths(files)):
        raise InvalidJobError(f"{owner} uses one path for two files, or for a file and a directory. Rename one.")


def _validate_path(path: str, label: str) -> None:
    # Backslashes and drive letters would leave the directory on Windows.
    unsafe = not path.isprintable() or "\\" in path or path[1:2] == ":" or len(path.encode()) > MAX_PATH_SIZE
    if unsafe or any(part in ("", ".", "..") for part in path.split("/")):
        raise InvalidJobError(f"Invalid {label} {path!r:.200}. Use a relative path with forward slashes and no '..'.")


def _sort_paths(files: Iterable[JobFile]) -> list[str]:
    """Return the paths with a trailing slash, so that the contents of a directory directly follow its name."""
    return sorted(f"{file.path}/" for file in files)


def _find_clash(paths: Iterable[str]) -> str:
    """Return a path that equals or contains the next one. Listing all parents would take seconds for deep paths."""
    return next((first[:-1] for first, second in itertools.pairwise(paths) if second.startswith(first)), "")

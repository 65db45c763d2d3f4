"""Task options: resource requirements and execution settings such as timeouts, replicas and checkpoints.

Users set them with ``@mesh.task(...)`` or ``dask.annotate(mesh={...})``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any

from computemesh.exceptions import InvalidRequirementError, SerializationError
from computemesh.models.requirements import (
    NO_REQUIREMENT,
    REQUIREMENT_FIELDS,
    Requirement,
    invalid_value_error,
    merge_requirements,
    parse_requirement,
)
from computemesh.utils.time import parse_duration

EXECUTORS = ("thread", "process")
ANY_EXECUTOR = "any"
"""Stands for both executors in placement. Users cannot request it."""
OPTIONS_ATTRIBUTE = "__mesh__"
"""The function attribute in which ``@mesh.task`` stores the options for the scheduler plugin."""
AUTO = "auto"
"""Value of ``checkpoint`` that lets the scheduler choose the snapshot interval."""
MIN_SNAPSHOT_INTERVAL = 2.0  # seconds
MAX_REPLICAS = 16
MAX_COMPARATOR_BYTES = 100_000
"""Size limit of a pickled ``agree`` function, which is sent with every task."""

CheckpointOption = bool | float | str
SerializedComparator = tuple[str, bytes]
"""The name and pickle of a `Comparator`."""


class Comparator:
    """The user's ``agree`` function, which compares two results of a quorum task.

    An instance unpickles as a `SerializedComparator`. Only workers load the function itself, because the scheduler may
    lack its imports. The function's globals are captured at pickling time.
    """

    __slots__ = ("function",)

    def __init__(self, function: Callable[[Any, Any], object]) -> None:
        self.function = function

    def __reduce__(self) -> tuple[object, ...]:
        return tuple, (list(self.serialize()),)

    def __repr__(self) -> str:
        return self.name

    @property
    def name(self) -> str:
        """The function name for display."""
        return str(getattr(self.function, "__name__", None) or repr(self.function))[:100]

    def serialize(self) -> SerializedComparator:
        """Pickle the function.

        Raises
        ------
        SerializationError
            If pickling fails or the result exceeds `MAX_COMPARATOR_BYTES`.
        """
        import cloudpickle

        try:
            data = cloudpickle.dumps(self.function)
        except Exception as error:  # Pickling can run user code.
            raise SerializationError(f"Cannot serialize agree={self.name}: {type(error).__name__}: {error}") from None
        if len(data) > MAX_COMPARATOR_BYTES:
            raise SerializationError(
                f"agree={self.name} serializes to {len(data)} bytes. The limit is {MAX_COMPARATOR_BYTES} because it "
                "is sent with every task. Remove its references to large objects."
            )
        return self.name, data


def serialize_comparator(comparator: Comparator | SerializedComparator) -> SerializedComparator:
    """Serialize a comparator unless it is already serialized."""
    return comparator.serialize() if isinstance(comparator, Comparator) else comparator


def parse_comparator(value: object) -> Comparator | SerializedComparator | None:
    """Parse the ``agree`` option, which is a function or its serialized form.

    Raises
    ------
    InvalidRequirementError
        If the value is neither.
    """
    if value is None or isinstance(value, Comparator):
        return value
    if isinstance(value, Sequence) and not isinstance(value, str | bytes) and len(value) == 2:
        name, data = value
        if isinstance(name, str) and isinstance(data, bytes):
            return name, data
    if callable(value) and not isinstance(value, type):
        return Comparator(value)
    raise invalid_value_error(
        "agree", value, "a function that compares two results, such as numpy.allclose, or None to require equality"
    )


@dataclass(frozen=True, slots=True)
class TaskOptions:
    """Validated options of a task. An instance is falsy if all options have their default values."""

    requirement: Requirement = NO_REQUIREMENT
    executor: str = ""
    """``thread``, ``process``, or empty for the default executor."""
    timeout: float = 0.0
    """Seconds after which the task process is terminated, or 0 for no limit."""
    retries: int = 0
    replicas: int = 1
    """Number of nodes that run the task concurrently. The first successful result is used."""
    quorum: int = 1
    """Number of nodes that must produce the same result."""
    agree: Comparator | SerializedComparator | None = None
    """Compares results for `quorum`. If None, their contents must be equal."""
    speculation: bool = True
    """Allow a duplicate attempt if the task is slow or its node is unresponsive."""
    checkpoint: CheckpointOption = False
    """True to resume from the task's own checkpoints, or the interval of process snapshots in seconds or `AUTO`."""
    migrate: bool = False
    """Allow live migration to another node."""

    @property
    def copies(self) -> int:
        """The number of nodes to run the task on."""
        return max(self.replicas, self.quorum)

    @property
    def snapshot_interval(self) -> float | None:
        """Seconds between process snapshots, 0 for automatic, or None if snapshots are disabled."""
        if isinstance(self.checkpoint, bool):
            return None
        return 0.0 if self.checkpoint == AUTO else float(self.checkpoint)

    @property
    def needs_migratable_process(self) -> bool:
        """Whether the task must run in a process that supports snapshots and migration."""
        return self.migrate or self.snapshot_interval is not None

    def __bool__(self) -> bool:
        return self != DEFAULT_TASK_OPTIONS

    def to_spec(self) -> dict[str, Any]:
        """Return the non-default options in the form that `parse_task_options` accepts."""
        items = ((name, getattr(self, name)) for name in OPTION_FIELDS)
        options = {name: value for name, value in items if value != getattr(DEFAULT_TASK_OPTIONS, name)}
        return {**self.requirement.to_spec(), **options}

    def to_display_dict(self) -> dict[str, Any]:
        """Like `to_spec`, but with the ``agree`` function replaced by its name."""
        items = self.to_spec()
        if self.agree is not None:
            items["agree"] = repr(self.agree) if isinstance(self.agree, Comparator) else self.agree[0]
        return items


DEFAULT_TASK_OPTIONS = TaskOptions()
OPTION_FIELDS = tuple(field.name for field in fields(TaskOptions) if field.name != "requirement")


def parse_task_options(spec: Mapping[str, object]) -> TaskOptions:
    """Parse user input such as ``{"cpu": 4, "executor": "process", "timeout": "10 min"}``.

    Raises
    ------
    InvalidRequirementError
        If a key is unknown, a value is invalid or two options conflict.
    """
    if not isinstance(spec, Mapping):
        raise invalid_value_error("mesh", spec, "a dict, such as {'cpu': 4, 'ram': '8GB'}")
    valid = REQUIREMENT_FIELDS + OPTION_FIELDS
    if unknown := sorted(str(name) for name in spec if name not in valid):
        raise InvalidRequirementError(f"Unknown task option {unknown[0]!r}. Valid options are: {', '.join(valid)}.")
    requirement = parse_requirement({name: value for name, value in spec.items() if name in REQUIREMENT_FIELDS})
    checkpoint, migrate = _parse_checkpoint(spec.get("checkpoint")), _parse_bool("migrate", spec.get("migrate"), False)
    if spec.get("executor") == "thread":
        if migrate:
            raise InvalidRequirementError("migrate=True requires executor='process'. Threads cannot be migrated.")
        if not isinstance(checkpoint, bool):
            raise InvalidRequirementError(
                f"checkpoint={checkpoint!r} requires executor='process'. Threads do not support snapshots."
            )
    return TaskOptions(
        requirement,
        # Checkpoints restore process-wide state, such as random generators, and migration moves a whole process.
        _parse_executor(spec.get("executor")) or ("process" if checkpoint or migrate else ""),
        _parse_timeout(spec.get("timeout")),
        _parse_retries(spec.get("retries")),
        parse_replica_count("replicas", spec.get("replicas")),
        parse_replica_count("quorum", spec.get("quorum")),
        parse_comparator(spec.get("agree")),
        _parse_bool("speculation", spec.get("speculation"), True),
        checkpoint,
        migrate,
    )


def merge_task_options(first: TaskOptions, second: TaskOptions) -> TaskOptions:
    """Merge the options of two fused tasks so that the result satisfies both.

    Raises
    ------
    InvalidRequirementError
        If the tasks require different pools.
    """
    timeouts = (first.timeout, second.timeout)
    return TaskOptions(
        merge_requirements(first.requirement, second.requirement),
        "process" if "process" in (first.executor, second.executor) else first.executor or second.executor,
        # Fused tasks run sequentially, so their timeouts add up.
        sum(timeouts) if all(timeouts) else 0.0,
        max(first.retries, second.retries),
        max(first.replicas, second.replicas),
        max(first.quorum, second.quorum),
        second.agree or first.agree,
        first.speculation and second.speculation,
        _merge_checkpoints(first.checkpoint, second.checkpoint),
        first.migrate or second.migrate,
    )


def _parse_executor(value: object) -> str:
    if value is None:
        return ""
    if not isinstance(value, str) or value not in EXECUTORS:
        raise invalid_value_error("executor", value, " or ".join(map(repr, EXECUTORS)))
    return value


def _parse_checkpoint(value: object) -> CheckpointOption:
    if value is None or isinstance(value, bool):
        return bool(value)
    if value == AUTO:
        return AUTO
    expected = (
        f"'auto' or a snapshot interval of at least {MIN_SNAPSHOT_INTERVAL:g} s, such as '5 min'. "
        "For a task that loops over mesh.resume(), use True (%%mesh --checkpoint)"
    )
    seconds = _parse_seconds("checkpoint", value, expected)
    if seconds < MIN_SNAPSHOT_INTERVAL:
        raise invalid_value_error("checkpoint", value, expected)
    return seconds


def _merge_checkpoints(first: CheckpointOption, second: CheckpointOption) -> CheckpointOption:
    if intervals := [value for value in (first, second) if isinstance(value, float)]:
        return min(intervals)
    return AUTO if AUTO in (first, second) else first or second


def _parse_timeout(value: object) -> float:
    if value is None:
        return 0.0
    return _parse_seconds("timeout", value, "a positive duration, such as 30 (seconds) or '10 min'")


def _parse_seconds(name: str, value: object, expected: str) -> float:
    try:
        seconds = parse_duration(value) if isinstance(value, str | int | float) else 0.0
    except ValueError:
        seconds = 0.0
    if not 0 < seconds < float("inf"):
        raise invalid_value_error(name, value, expected)
    return seconds


def _parse_retries(value: object) -> int:
    if value is None:
        return 0
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise invalid_value_error("retries", value, "a non-negative integer")
    return value


def parse_replica_count(name: str, value: object) -> int:
    """Parse the option `name` as a number of nodes. None means 1.

    Raises
    ------
    InvalidRequirementError
        If the value is not an integer from 1 to `MAX_REPLICAS`.
    """
    if value is None:
        return 1
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= MAX_REPLICAS:
        raise invalid_value_error(name, value, f"an integer from 1 to {MAX_REPLICAS}")
    return value


def _parse_bool(name: str, value: object, default: bool) -> bool:
    if value is None:
        return default
    if not isinstance(value, bool):
        raise invalid_value_error(name, value, "True or False")
    return value

"""Everything a task may say about how it wants to run: its requirement, and the few keys that ask nothing of a node.

This is what travels as ``__mesh__`` on a decorated function and as ``dask.annotate(mesh={…})``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

from computemesh.exceptions import InvalidRequirementError, SerializationError
from computemesh.models.requirements import (
    NO_REQUIREMENT,
    REQUIREMENT_FIELDS,
    Requirement,
    merge_requirements,
    parse_requirement,
)
from computemesh.utils.time import parse_duration

# The user's function that says whether two results agree (``agree=``), on its way from the notebook to the nodes.  It
# is called on a node. On its way it is bytes that nobody opens: the scheduler may lack what the function imports.


MAX_COMPARATOR_BYTES = 100_000
"""Bytes of such a function: it goes along with each task."""

SerializedComparator = tuple[str, bytes]
"""Its name and its pickle."""


class Comparator:
    """The function where it was written. Pickled it becomes an `Agreement`, and only then are its globals read."""

    __slots__ = ("function",)

    def __init__(self, function: Callable[[Any, Any], Any]) -> None:
        self.function = function

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (list(self.serialize()),)

    def __repr__(self) -> str:
        return self.name

    @property
    def name(self) -> str:
        """What the function is called."""
        return str(getattr(self.function, "__name__", None) or repr(self.function))[:100]

    def serialize(self) -> SerializedComparator:
        """Return it as it travels.

        Raises:
            SerializationError: it cannot be pickled, or holds too much.
        """
        import cloudpickle

        try:
            data = cloudpickle.dumps(self.function)
        except Exception as error:  # pickling runs the user's own code
            raise SerializationError(
                f"Cannot send agree={self.name} to the mesh: {type(error).__name__}: {error}"
            ) from None
        if len(data) > MAX_COMPARATOR_BYTES:
            raise SerializationError(
                f"agree={self.name} takes {len(data)} bytes and goes along with each task: at most {MAX_COMPARATOR_BYTES} are "
                "allowed, so let it hold no data"
            )
        return self.name, data


def serialize_comparator(comparator: Comparator | SerializedComparator) -> SerializedComparator:
    """Return the function as it travels, whether it has just been written or has come here that way."""
    return comparator.serialize() if isinstance(comparator, Comparator) else comparator


def parse_comparator(value: object) -> Comparator | SerializedComparator | None:
    """Read what stands after ``agree=``, or what became of it on the way.

    Raises:
        InvalidRequirementError: it is no function.
    """
    if value is None or isinstance(value, Comparator):
        return value
    if isinstance(value, Sequence) and not isinstance(value, str | bytes) and len(value) == 2:
        name, data = value
        if isinstance(name, str) and isinstance(data, bytes):
            return name, data
    if callable(value) and not isinstance(value, type):
        return Comparator(value)
    raise InvalidRequirementError(
        f"agree={value!r} is not usable: give a function of two results that says whether they agree, such as "
        "numpy.allclose, or leave it out: then equal contents agree"
    )


EXECUTORS = ("thread", "process")
OPTION_FIELDS = (
    "executor",
    "timeout",
    "retries",
    "replicas",
    "quorum",
    "agree",
    "speculation",
    "checkpoint",
    "migrate",
)
"""The keys that are no requirement."""
AUTO = "auto"
"""Images of a process as often as is worth it."""
MIN_SNAPSHOT_INTERVAL = 2.0
"""Seconds from one image of a process to the next."""
CheckpointOption = bool | float | str

MAX_REPLICAS = 16
"""Of one task at a time."""


@dataclass(frozen=True, slots=True)
class TaskOptions:
    """A task's wishes, checked; a zero or empty field asks nothing."""

    requirement: Requirement = NO_REQUIREMENT
    executor: str = ""
    """``thread`` or ``capsule``; empty leaves it to the mesh."""
    timeout: float = 0.0
    """Seconds after which a capsule is ended."""
    retries: int = 0
    replicas: int = 1
    """Machines that run it at once; the first to end well counts."""
    quorum: int = 1
    """Machines that must come to the same result."""
    agree: Comparator | SerializedComparator | None = None
    """The function by which results of a quorum are the same; None: their contents are equal."""
    speculation: bool = True
    """Whether it may run once more elsewhere when it is late or its machine falls silent."""
    checkpoint: CheckpointOption = False
    """It goes on when its node leaves: from what it keeps itself (True), or from an image of its process that is taken
    every so many seconds, or as often as is worth it (`AUTO`)."""
    migrate: bool = False
    """It may move to another node while it runs."""

    @property
    def copies(self) -> int:
        """On how many machines the task is to run."""
        return max(self.replicas, self.quorum)

    @property
    def snapshot_interval(self) -> float | None:
        """Seconds from one image of its process to the next, 0 for as often as is worth it; None: there are none."""
        if isinstance(self.checkpoint, bool):
            return None
        return 0.0 if self.checkpoint == AUTO else float(self.checkpoint)

    @property
    def needs_migratable_process(self) -> bool:
        """Whether its process must be one that can be saved whole."""
        return self.migrate or self.snapshot_interval is not None

    def __bool__(self) -> bool:
        return self != DEFAULT_TASK_OPTIONS

    def to_spec(self) -> dict[str, Any]:
        """Return what asks something as plain data, which `task_spec_from` reads back."""
        items = ((name, getattr(self, name)) for name in OPTION_FIELDS)
        options = {name: value for name, value in items if value != getattr(DEFAULT_TASK_OPTIONS, name)}
        return {**self.requirement.to_spec(), **options}

    def to_display_dict(self) -> dict[str, Any]:
        """Return it as people and other programs are told: of a function its name."""
        items = self.to_spec()
        if self.agree is not None:
            items["agree"] = repr(self.agree) if isinstance(self.agree, Comparator) else self.agree[0]
        return items


DEFAULT_TASK_OPTIONS = TaskOptions()


def parse_task_options(spec: Mapping[str, Any]) -> TaskOptions:
    """Read what a person wrote, such as ``{"cpu": 4, "executor": "process", "timeout": "10 min"}``.

    Raises:
        InvalidRequirementError: an unknown key or a value that makes no sense, named in the message.
    """
    if not isinstance(spec, Mapping):
        raise InvalidRequirementError(f"mesh={spec!r} is not usable: give a dict, such as {{'cpu': 4, 'ram': '8GB'}}")
    unknown = sorted(str(name) for name in spec if name not in REQUIREMENT_FIELDS and name not in OPTION_FIELDS)
    if unknown:
        raise InvalidRequirementError(
            f"Unknown requirement {unknown[0]!r}: a task can ask for {', '.join((*REQUIREMENT_FIELDS, *OPTION_FIELDS))}"
        )
    requirement = parse_requirement({name: value for name, value in spec.items() if name in REQUIREMENT_FIELDS})
    checkpoint, migrate = _parse_checkpoint(spec.get("checkpoint")), _parse_bool("migrate", spec.get("migrate"), False)
    if spec.get("executor") == "thread":
        if migrate:
            raise InvalidRequirementError(
                "migrate=True needs executor='process': a thread cannot move to another machine"
            )
        if not isinstance(checkpoint, bool):
            raise InvalidRequirementError(
                f"checkpoint={checkpoint!r} needs executor='process': a thread cannot be saved"
            )
    return TaskOptions(
        requirement,
        # What is put back, such as the state of random generators, is a whole process's; so is what moves.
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
    """Merge the specs of two tasks that Dask fused into one: the most demanding wins.

    Raises:
        InvalidRequirementError: the two name different pools.
    """
    timeouts = (first.timeout, second.timeout)
    return TaskOptions(
        merge_requirements(first.requirement, second.requirement),
        "process" if "process" in (first.executor, second.executor) else first.executor or second.executor,
        # Both run one after the other, so both their times may pass.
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
        raise InvalidRequirementError(f"executor={value!r} is not usable: give {' or '.join(map(repr, EXECUTORS))}")
    return value


def _parse_checkpoint(value: object) -> CheckpointOption:
    if value is None or isinstance(value, bool):
        return bool(value)
    if value == AUTO:
        return AUTO
    try:
        seconds = parse_duration(cast(Any, value))
    except ValueError:
        seconds = 0.0
    if not MIN_SNAPSHOT_INTERVAL <= seconds < float("inf"):
        raise InvalidRequirementError(
            f"checkpoint={value!r} is not usable: give how often to save the whole process, 'auto' or a time from "
            f"{MIN_SNAPSHOT_INTERVAL:g} s on such as '5 min'; or True (%%mesh --checkpoint) for a task that goes over mesh.resume(…)"
        )
    return seconds


def _merge_checkpoints(first: CheckpointOption, second: CheckpointOption) -> CheckpointOption:
    if intervals := [value for value in (first, second) if isinstance(value, float)]:
        return min(intervals)
    return AUTO if AUTO in (first, second) else first or second


def _parse_timeout(value: object) -> float:
    if value is None:
        return 0.0
    try:
        seconds = parse_duration(cast(Any, value))
    except ValueError:
        seconds = 0.0
    if not 0 < seconds < float("inf"):
        raise InvalidRequirementError(f"timeout={value!r} is not usable: give seconds above 0, such as 30 or '10 min'")
    return seconds


def _parse_retries(value: object) -> int:
    if value is None:
        return 0
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise InvalidRequirementError(f"retries={value!r} is not usable: give a whole number, 0 or more")
    return value


def parse_replica_count(name: str, value: object) -> int:
    """Read on how many machines something is to be; None: on one.

    Raises:
        InvalidRequirementError: it is no such number; `name` is what the user called it.
    """
    if value is None:
        return 1
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= MAX_REPLICAS:
        raise InvalidRequirementError(
            f"{name}={value!r} is not usable: give a whole number of machines, 1 to {MAX_REPLICAS}"
        )
    return value


def _parse_bool(name: str, value: object, default: bool) -> bool:
    if value is None:
        return default
    if not isinstance(value, bool):
        raise InvalidRequirementError(f"{name}={value!r} is not usable: give True or False")
    return value

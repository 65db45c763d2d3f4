"""Everything a task may say about how it wants to run: its requirement, and the few keys that ask nothing of a node.

This is what travels as ``__mesh__`` on a decorated function and as ``dask.annotate(mesh={…})``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

from computemesh.exceptions import InvalidRequirementError, SerializationError
from computemesh.models.requirements import FIELDS, NOTHING, Requirement, most_demanding, requirement_from
from computemesh.utils.time import parse_duration

# The user's function that says whether two results agree (``agree=``), on its way from the notebook to the nodes.  It
# is called on a node. On its way it is bytes that nobody opens: the scheduler may lack what the function imports.


LARGEST = 100_000
"""Bytes of such a function: it goes along with each task."""

Agreement = tuple[str, bytes]
"""Its name and its pickle."""


class Agree:
    """The function where it was written. Pickled it becomes an `Agreement`, and only then are its globals read."""

    __slots__ = ("function",)

    def __init__(self, function: Callable[[Any, Any], Any]) -> None:
        self.function = function

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (list(self.packed()),)

    def __repr__(self) -> str:
        return self.name

    @property
    def name(self) -> str:
        """What the function is called."""
        return str(getattr(self.function, "__name__", None) or repr(self.function))[:100]

    def packed(self) -> Agreement:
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
        if len(data) > LARGEST:
            raise SerializationError(
                f"agree={self.name} takes {len(data)} bytes and goes along with each task: at most {LARGEST} are "
                "allowed, so let it hold no data"
            )
        return self.name, data


def packed(agree: Agree | Agreement) -> Agreement:
    """Return the function as it travels, whether it has just been written or has come here that way."""
    return agree.packed() if isinstance(agree, Agree) else agree


def agreement_from(value: object) -> Agree | Agreement | None:
    """Read what stands after ``agree=``, or what became of it on the way.

    Raises:
        InvalidRequirementError: it is no function.
    """
    if value is None or isinstance(value, Agree):
        return value
    if isinstance(value, Sequence) and not isinstance(value, str | bytes) and len(value) == 2:
        name, data = value
        if isinstance(name, str) and isinstance(data, bytes):
            return name, data
    if callable(value) and not isinstance(value, type):
        return Agree(value)
    raise InvalidRequirementError(
        f"agree={value!r} is not usable: give a function of two results that says whether they agree, such as "
        "numpy.allclose, or leave it out: then equal contents agree"
    )


EXECUTORS = ("thread", "capsule")
OPTIONS = ("executor", "timeout", "retries", "replicas", "quorum", "agree", "speculation", "checkpoint", "migrate")
"""The keys that are no requirement."""
AUTO = "auto"
"""Images of a process as often as is worth it."""
SHORTEST = 2.0
"""Seconds from one image of a process to the next."""
Checkpoint = bool | float | str

MOST_COPIES = 16
"""Of one task at a time."""


@dataclass(frozen=True, slots=True)
class TaskSpec:
    """A task's wishes, checked; a zero or empty field asks nothing."""

    requirement: Requirement = NOTHING
    executor: str = ""
    """``thread`` or ``capsule``; empty leaves it to the mesh."""
    timeout: float = 0.0
    """Seconds after which a capsule is ended."""
    retries: int = 0
    replicas: int = 1
    """Machines that run it at once; the first to end well counts."""
    quorum: int = 1
    """Machines that must come to the same result."""
    agree: Agree | Agreement | None = None
    """The function by which results of a quorum are the same; None: their contents are equal."""
    speculation: bool = True
    """Whether it may run once more elsewhere when it is late or its machine falls silent."""
    checkpoint: Checkpoint = False
    """It goes on when its node leaves: from what it keeps itself (True), or from an image of its process that is taken
    every so many seconds, or as often as is worth it (`AUTO`)."""
    migrate: bool = False
    """It may move to another node while it runs."""

    @property
    def copies(self) -> int:
        """On how many machines the task is to run."""
        return max(self.replicas, self.quorum)

    @property
    def images(self) -> float | None:
        """Seconds from one image of its process to the next, 0 for as often as is worth it; None: there are none."""
        if isinstance(self.checkpoint, bool):
            return None
        return 0.0 if self.checkpoint == AUTO else float(self.checkpoint)

    @property
    def travels(self) -> bool:
        """Whether its process must be one that can be saved whole."""
        return self.migrate or self.images is not None

    def __bool__(self) -> bool:
        return self != PLAIN

    def to_spec(self) -> dict[str, Any]:
        """Return what asks something as plain data, which `task_spec_from` reads back."""
        found = ((name, getattr(self, name)) for name in OPTIONS)
        options = {name: value for name, value in found if value != getattr(PLAIN, name)}
        return {**self.requirement.to_spec(), **options}

    def shown(self) -> dict[str, Any]:
        """Return it as people and other programs are told: of a function its name."""
        found = self.to_spec()
        if self.agree is not None:
            found["agree"] = repr(self.agree) if isinstance(self.agree, Agree) else self.agree[0]
        return found


PLAIN = TaskSpec()


def task_spec_from(spec: Mapping[str, Any]) -> TaskSpec:
    """Read what a person wrote, such as ``{"cpu": 4, "executor": "capsule", "timeout": "10 min"}``.

    Raises:
        InvalidRequirementError: an unknown key or a value that makes no sense, named in the message.
    """
    if not isinstance(spec, Mapping):
        raise InvalidRequirementError(f"mesh={spec!r} is not usable: give a dict, such as {{'cpu': 4, 'ram': '8GB'}}")
    unknown = sorted(str(name) for name in spec if name not in FIELDS and name not in OPTIONS)
    if unknown:
        raise InvalidRequirementError(
            f"Unknown requirement {unknown[0]!r}: a task can ask for {', '.join((*FIELDS, *OPTIONS))}"
        )
    requirement = requirement_from({name: value for name, value in spec.items() if name in FIELDS})
    checkpoint, migrate = _checkpoint(spec.get("checkpoint")), _flag("migrate", spec.get("migrate"), False)
    if spec.get("executor") == "thread":
        if migrate:
            raise InvalidRequirementError(
                "migrate=True needs executor='capsule': a thread cannot move to another machine"
            )
        if not isinstance(checkpoint, bool):
            raise InvalidRequirementError(
                f"checkpoint={checkpoint!r} needs executor='capsule': a thread cannot be saved"
            )
    return TaskSpec(
        requirement,
        # What is put back, such as the state of random generators, is a whole process's; so is what moves.
        _executor(spec.get("executor")) or ("capsule" if checkpoint or migrate else ""),
        _timeout(spec.get("timeout")),
        _retries(spec.get("retries")),
        number_of_machines("replicas", spec.get("replicas")),
        number_of_machines("quorum", spec.get("quorum")),
        agreement_from(spec.get("agree")),
        _flag("speculation", spec.get("speculation"), True),
        checkpoint,
        migrate,
    )


def fused(first: TaskSpec, second: TaskSpec) -> TaskSpec:
    """Merge the specs of two tasks that Dask fused into one: the most demanding wins.

    Raises:
        InvalidRequirementError: the two name different pools.
    """
    times = (first.timeout, second.timeout)
    return TaskSpec(
        most_demanding(first.requirement, second.requirement),
        "capsule" if "capsule" in (first.executor, second.executor) else first.executor or second.executor,
        # Both run one after the other, so both their times may pass.
        sum(times) if all(times) else 0.0,
        max(first.retries, second.retries),
        max(first.replicas, second.replicas),
        max(first.quorum, second.quorum),
        second.agree or first.agree,
        first.speculation and second.speculation,
        _more_often(first.checkpoint, second.checkpoint),
        first.migrate or second.migrate,
    )


def _executor(value: object) -> str:
    if value is None:
        return ""
    if not isinstance(value, str) or value not in EXECUTORS:
        raise InvalidRequirementError(f"executor={value!r} is not usable: give {' or '.join(map(repr, EXECUTORS))}")
    return value


def _checkpoint(value: object) -> Checkpoint:
    if value is None or isinstance(value, bool):
        return bool(value)
    if value == AUTO:
        return AUTO
    try:
        seconds = parse_duration(cast(Any, value))
    except ValueError:
        seconds = 0.0
    if not SHORTEST <= seconds < float("inf"):
        raise InvalidRequirementError(
            f"checkpoint={value!r} is not usable: give how often to save the whole process, 'auto' or a time from "
            f"{SHORTEST:g} s on such as '5 min'; or True (%%mesh --checkpoint) for a task that goes over mesh.resume(…)"
        )
    return seconds


def _more_often(first: Checkpoint, second: Checkpoint) -> Checkpoint:
    if times := [each for each in (first, second) if isinstance(each, float)]:
        return min(times)
    return AUTO if AUTO in (first, second) else first or second


def _timeout(value: object) -> float:
    if value is None:
        return 0.0
    try:
        seconds = parse_duration(cast(Any, value))
    except ValueError:
        seconds = 0.0
    if not 0 < seconds < float("inf"):
        raise InvalidRequirementError(f"timeout={value!r} is not usable: give seconds above 0, such as 30 or '10 min'")
    return seconds


def _retries(value: object) -> int:
    if value is None:
        return 0
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise InvalidRequirementError(f"retries={value!r} is not usable: give a whole number, 0 or more")
    return value


def number_of_machines(name: str, value: object) -> int:
    """Read on how many machines something is to be; None: on one.

    Raises:
        InvalidRequirementError: it is no such number; `name` is what the user called it.
    """
    if value is None:
        return 1
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= MOST_COPIES:
        raise InvalidRequirementError(
            f"{name}={value!r} is not usable: give a whole number of machines, 1 to {MOST_COPIES}"
        )
    return value


def _flag(name: str, value: object, usual: bool) -> bool:
    if value is None:
        return usual
    if not isinstance(value, bool):
        raise InvalidRequirementError(f"{name}={value!r} is not usable: give True or False")
    return value

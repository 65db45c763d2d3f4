"""Resource requirements of a task.

User input such as ``@mesh.task(ram="64GB", gpu=0.5)`` is validated and converted to base units here.
`computemesh.placement.filters` matches the result against nodes.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields
from typing import Any

from computemesh.exceptions import InvalidRequirementError

MIN_MEMORY_BYTES = 1_000_000
"""Smaller memory requirements are rejected, because a user who writes ``ram=8`` means gigabytes."""
_BYTE_UNITS = {
    unit.lower(): factor
    for power, letter in enumerate("KMGTP", start=1)
    for unit, factor in ((f"{letter}B", 1000**power), (f"{letter}iB", 1024**power), (letter, 1000**power))
} | {"b": 1, "": 1}
_RATE_UNITS = {
    f"{letter}{suffix}": 1000**power
    for power, letter in enumerate(("", "k", "m", "g", "t"))
    for suffix in ("bps", "bit/s", "bit")
}
_QUANTITY = re.compile(r"^\s*([0-9]+(?:\.[0-9]+)?)\s*([a-zA-Z/]*)\s*$")
_VERSION = re.compile(r"^\s*(\d+)(?:\.(\d+))?\s*$")


@dataclass(frozen=True, slots=True)
class Requirement:
    """The resources and properties that a task requires of its node. Zero or empty means no requirement.

    `cpu`, `ram`, `gpu` and `vram` are reserved while the task is assigned to the node. The other fields are only
    checked at placement.
    """

    cpu: float = 0.0
    """Cores."""
    ram: int = 0
    """Bytes of memory."""
    gpu: float = 0.0
    """Number of GPUs. A fraction reserves a share of one GPU."""
    vram: int = 0
    """Bytes of memory per GPU."""
    cuda: tuple[int, int] = (0, 0)
    """Minimum CUDA version that the GPU driver must support."""
    network: int = 0
    """Minimum throughput between the node and the driver, in bits per second."""
    battery: float = 0.0
    """Minimum charge in percent. Ignored for nodes on AC power."""
    pool: str = ""
    """A pool (a named group of nodes) that the node must belong to."""
    packages: tuple[str, ...] = ()
    """PEP 508 requirements, such as ``torch>=2.4``."""
    nodes: tuple[str, ...] = ()
    """Names of the nodes on which the task may run. Unlike Dask's ``workers``, these need not have a worker yet."""

    def __bool__(self) -> bool:
        return self != NO_REQUIREMENT

    def to_spec(self) -> dict[str, Any]:
        """Return the non-default fields in the form that `parse_requirement` accepts."""
        items = ((field.name, getattr(self, field.name)) for field in fields(self))
        spec = {name: value for name, value in items if value != getattr(NO_REQUIREMENT, name)}
        if "cuda" in spec:
            spec["cuda"] = "{}.{}".format(*spec["cuda"])
        for name in spec.keys() & {"packages", "nodes"}:
            spec[name] = list(spec[name])
        return spec


NO_REQUIREMENT = Requirement()
REQUIREMENT_FIELDS = tuple(field.name for field in fields(Requirement))


def parse_requirement(spec: Mapping[str, object]) -> Requirement:
    """Parse user input such as ``{"cpu": 16, "ram": "64GB", "cuda": "12.2"}``.

    Raises
    ------
    InvalidRequirementError
        If a key is unknown or a value is invalid.
    """
    unknown = sorted(set(spec) - set(REQUIREMENT_FIELDS))
    if unknown:
        raise InvalidRequirementError(
            f"Unknown requirement {unknown[0]!r}. Valid requirements are: {', '.join(REQUIREMENT_FIELDS)}."
        )
    parsers: dict[str, Callable[[str, object], Any]] = {
        "cpu": _parse_count,
        "ram": _parse_bytes,
        "gpu": _parse_count,
        "vram": _parse_bytes,
        "cuda": _parse_cuda_version,
        "network": _parse_bit_rate,
        "battery": _parse_percent,
        "pool": _parse_pool,
        "packages": _parse_packages,
        "nodes": _parse_nodes,
    }
    return Requirement(**{name: parsers[name](name, value) for name, value in spec.items() if value is not None})


def merge_requirements(first: Requirement, second: Requirement) -> Requirement:
    """Return the smallest requirement that covers two fused tasks.

    Raises
    ------
    InvalidRequirementError
        If the tasks require different pools, or have no node in common.
    """
    if first.pool and second.pool and first.pool != second.pool:
        raise InvalidRequirementError(
            f"Dask fused tasks that require different pools, {first.pool!r} and {second.pool!r}. "
            "Compute them separately or use the same pool for both."
        )
    nodes = tuple(name for name in first.nodes or second.nodes if not second.nodes or name in second.nodes)
    if first.nodes and not nodes:
        raise InvalidRequirementError(
            f"Dask fused tasks that require different nodes, {list(first.nodes)} and {list(second.nodes)}. "
            "Compute them separately or allow a common node."
        )
    numeric_fields = (name for name in REQUIREMENT_FIELDS if name not in ("pool", "packages", "nodes"))
    maxima = {name: max(getattr(first, name), getattr(second, name)) for name in numeric_fields}
    packages = tuple(sorted({*first.packages, *second.packages}))
    return Requirement(**maxima, pool=first.pool or second.pool, packages=packages, nodes=nodes)


def invalid_value_error(name: str, value: object, expected: str) -> InvalidRequirementError:
    """Build the error for an invalid option value. `expected` describes the valid values."""
    return InvalidRequirementError(f"Invalid value {name}={value!r}. Expected {expected}.")


def _parse_positive(name: str, value: object, expected: str) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value <= sys.float_info.max:
        raise invalid_value_error(name, value, expected)
    return float(value)


def _parse_count(name: str, value: object) -> float:
    expected = "a positive number, such as 4 or 0.5"
    if isinstance(value, str) and _QUANTITY.match(value) and value.strip().replace(".", "", 1).isdigit():
        value = float(value)
    return _parse_positive(name, value, expected)


def _parse_quantity(name: str, value: object, units: Mapping[str, int], expected: str) -> int:
    if isinstance(value, str):
        match = _QUANTITY.match(value)
        if match is None or match[2].lower() not in units:
            raise invalid_value_error(name, value, expected)
        value = float(match[1]) * units[match[2].lower()]
    return max(1, round(_parse_positive(name, value, expected)))


def _parse_bytes(name: str, value: object) -> int:
    expected = "a size such as '64GB' or '24GiB', or a number of bytes"
    nbytes = _parse_quantity(name, value, _BYTE_UNITS, expected)
    if nbytes < MIN_MEMORY_BYTES:
        raise invalid_value_error(name, value, f"a size of at least 1 MB, such as '8GB', but got {nbytes} bytes")
    return nbytes


def _parse_bit_rate(name: str, value: object) -> int:
    return _parse_quantity(name, value, _RATE_UNITS, "a rate such as '10Gbps', or a number of bits per second")


def _parse_percent(name: str, value: object) -> float:
    expected = "a percentage from 1 to 100, such as 60 or '60%'"
    if isinstance(value, str):
        try:
            value = float(value.strip().removesuffix("%"))
        except ValueError:
            raise invalid_value_error(name, value, expected) from None
    number = _parse_positive(name, value, expected)
    if number > 100:
        raise invalid_value_error(name, value, expected)
    return number


def _parse_cuda_version(name: str, value: object) -> tuple[int, int]:
    if isinstance(value, int | float) and not isinstance(value, bool):
        value = str(value)
    match = _VERSION.match(value) if isinstance(value, str) else None
    if match is None or int(match[1]) == 0:
        raise invalid_value_error(name, value, "a CUDA version, such as '12.2'")
    return int(match[1]), int(match[2] or 0)


def _parse_pool(name: str, value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"[a-z0-9][a-z0-9._-]*", value):
        raise invalid_value_error(name, value, "a lowercase pool name, such as 'gpu' or 'night'")
    return value


def _parse_nodes(name: str, value: object) -> tuple[str, ...]:
    names = [value] if isinstance(value, str) else list(value) if isinstance(value, Iterable) else []
    if not names or not all(isinstance(item, str) and item for item in names):
        raise invalid_value_error(name, value, "a list of node names, such as ['desk', 'rack']")
    return tuple(sorted(set(names)))


def _parse_packages(name: str, value: object) -> tuple[str, ...]:
    from packaging.requirements import InvalidRequirement
    from packaging.requirements import Requirement as PackageRequirement

    expected = "a list of package names with optional version bounds, such as ['torch>=2.4', 'xgboost']"
    if isinstance(value, str):
        value = [value]
    if not isinstance(value, Iterable):
        raise invalid_value_error(name, value, expected)
    packages: set[str] = set()
    for item in value:
        try:
            packages.add(str(PackageRequirement(item)))
        except (InvalidRequirement, TypeError):
            raise invalid_value_error(name, item, expected) from None
    if not packages:
        raise invalid_value_error(name, value, expected)
    return tuple(sorted(packages))

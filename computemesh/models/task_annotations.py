"""Extract `TaskOptions` from a Dask task.

Options come from the ``__mesh__`` attribute of the task's functions and from its ``mesh`` annotation, which takes
precedence. The attribute is needed because task fusion can drop annotations.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from dask._task_spec import Alias, DataNode, GraphNode, NestedContainer, Task, TaskRef

from computemesh.models.task_options import (
    DEFAULT_TASK_OPTIONS,
    OPTIONS_ATTRIBUTE,
    TaskOptions,
    merge_task_options,
    parse_task_options,
)

OPTIONS_ANNOTATION = "mesh"
MAX_DEPTH = 12
"""Maximum nesting of tasks and partials to search for functions."""
MAX_CACHE_SIZE = 10_000

_LEAF_TYPES = frozenset(
    {int, float, str, bytes, bool, type(None), complex, TaskRef, Alias, DataNode, slice, range, type, list, set}
)
"""Types that are not searched. Dask converts a list or set that contains tasks to a `NestedContainer`."""
_DASK_INTERNAL_MODULES = ("distributed.", "dask.dataframe.dask_expr._shuffle")
"""Modules whose task functions access the worker and therefore must run in its process."""


class TaskOptionsReader:
    """Read the options of tasks, with a cache of parsed values."""

    def __init__(self) -> None:
        self._cache: dict[tuple[object, ...], TaskOptions] = {}
        self._last_plain_function: object = None
        """The function of the last task without options. A fast path, since most tasks of a graph share one."""

    def read(self, run_spec: object, annotations: Mapping[str, object] | None) -> TaskOptions:
        """Return the options of a task. Only a plain Dask task gets the object `DEFAULT_TASK_OPTIONS` itself.

        Raises
        ------
        InvalidRequirementError
            If the options are invalid.
        """
        if (
            not annotations
            and type(run_spec) is Task
            and run_spec.func is self._last_plain_function
            and not run_spec.kwargs
            and _LEAF_TYPES.issuperset(map(type, run_spec.args))
        ):
            return DEFAULT_TASK_OPTIONS
        attributes: list[object] = []
        _collect_options(run_spec, attributes, 0)
        annotation = annotations.get(OPTIONS_ANNOTATION) if annotations else None
        if not attributes and annotation is None:
            self._last_plain_function = getattr(run_spec, "func", None)
            return DEFAULT_TASK_OPTIONS
        options = DEFAULT_TASK_OPTIONS
        for attribute in attributes:
            options = merge_task_options(options, self._parse(attribute)) if options else self._parse(attribute)
        if annotation is None:
            return options
        if not isinstance(annotation, Mapping):
            return self._parse(annotation)  # Raises the error that explains the expected form.
        return self._parse({**options.to_spec(), **annotation})

    def apply_defaults(self, options: TaskOptions, run_spec: object, defaults: Mapping[str, object]) -> TaskOptions:
        """Fill in the unset `options` of a task from `defaults`.

        Data, tasks that request the thread executor and Dask's internal tasks, such as shuffles, get no defaults.

        Raises
        ------
        InvalidRequirementError
            If the combined options are invalid.
        """
        if options.executor == "thread" or not isinstance(run_spec, Task) or _is_dask_internal(run_spec):
            return options
        return self._parse({**defaults, **options.to_spec()})

    @staticmethod
    def is_mesh_task(run_spec: object, annotations: Mapping[str, object] | None) -> bool:
        """Return whether a task was created by ``@mesh.task`` or ``%%mesh``, with or without options."""
        return bool(annotations and OPTIONS_ANNOTATION in annotations) or _is_decorated(run_spec)

    @staticmethod
    def prefers_process(run_spec: object) -> bool:
        """Return whether a task calls a ``@mesh.task`` function, and no part of Dask that needs the worker."""
        return _is_decorated(run_spec) and not _is_dask_internal(run_spec)

    def _parse(self, raw: Any) -> TaskOptions:
        try:
            cache_key = tuple(sorted((name, _make_hashable(value)) for name, value in raw.items()))
            options = self._cache.get(cache_key)
        except (TypeError, AttributeError):  # Unhashable or not a mapping, so it cannot be cached.
            return parse_task_options(raw)
        if options is None:
            options = parse_task_options(raw)
            if len(self._cache) >= MAX_CACHE_SIZE:
                self._cache.clear()
            self._cache[cache_key] = options
        return options


def _is_decorated(run_spec: object) -> bool:
    attributes: list[object] = []
    _collect_options(run_spec, attributes, 0)
    return bool(attributes)


def _is_dask_internal(run_spec: object) -> bool:
    """Return whether a task, or any task fused into it, calls a function from `_DASK_INTERNAL_MODULES`."""
    if str(getattr(getattr(run_spec, "func", None), "__module__", "")).startswith(_DASK_INTERNAL_MODULES):
        return True
    inner = (task for item in getattr(run_spec, "args", ()) if type(item) is dict for task in item.values())
    return any(_is_dask_internal(task) for task in inner if isinstance(task, Task))


def _make_hashable(value: object) -> tuple[type, object]:
    # Include the type to distinguish True from 1.
    return (type(value), tuple(value) if isinstance(value, list) else value)


def _collect_options(item: Any, attributes: list[object], depth: int) -> None:
    """Append the ``__mesh__`` attribute of every function nested in `item` to `attributes`."""
    kind = type(item)
    if kind in _LEAF_TYPES or depth > MAX_DEPTH:
        return
    if kind is Task or isinstance(item, Task):  # This runs for every task, and `is` is the faster test.
        if kind is Task or not isinstance(item, NestedContainer):
            _collect_options(item.func, attributes, depth + 1)
        for argument in item.args:
            if type(argument) not in _LEAF_TYPES:
                _collect_options(argument, attributes, depth + 1)
        if item.kwargs:
            for argument in item.kwargs.values():
                if type(argument) not in _LEAF_TYPES:
                    _collect_options(argument, attributes, depth + 1)
    elif kind is partial:
        _collect_options(item.func, attributes, depth + 1)
        for argument in (*item.args, *item.keywords.values()):
            _collect_options(argument, attributes, depth + 1)
    elif kind is dict:
        # Search only the subgraph of a fused task. Other dicts are user data and can be large.
        if item and isinstance(next(iter(item.values())), GraphNode):
            for inner in item.values():
                _collect_options(inner, attributes, depth + 1)
    elif kind is tuple:
        if len(item) <= 4:  # Longer tuples are treated as data and not searched.
            for inner in item:
                _collect_options(inner, attributes, depth + 1)
    elif callable(item):
        options = getattr(item, OPTIONS_ATTRIBUTE, None)
        if options is not None and not isinstance(item, type):
            attributes.append(options)

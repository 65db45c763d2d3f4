"""Finds what a task asks for: on its functions as ``__mesh__``, wherever Dask has put them, and in its annotations.

An attribute on the function survives fusion, where annotations of collections are lost; an annotation overrides it.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from dask._task_spec import Alias, DataNode, NestedContainer, Task, TaskRef
from dask._task_spec import GraphNode as _GraphNode

from computemesh.models.task_options import DEFAULT_TASK_OPTIONS, TaskOptions, merge_task_options, parse_task_options

OPTIONS_ATTRIBUTE = "__mesh__"
OPTIONS_ANNOTATION = "mesh"
MAX_DEPTH = 12
"""Levels of nested tasks and partials that are looked into."""

_LEAF_TYPES = frozenset(
    {
        int,
        float,
        str,
        bytes,
        bool,
        type(None),
        complex,
        TaskRef,
        Alias,
        DataNode,
        slice,
        range,
        type,
        list,
        set,
    }
)
"""Types that hold no function: a list with a task in it has become a `NestedContainer`."""


_DASK_INTERNAL_MODULES = ("distributed.", "dask.dataframe.dask_expr._shuffle")
"""Modules of Dask's whose functions speak with the worker that runs them."""


class TaskOptionsReader:
    """Reads specs, each distinct one once."""

    def __init__(self) -> None:
        self._cache: dict[Any, TaskOptions] = {}
        self._last_plain_function: Any = None
        """The function of the last task that asked for nothing: most tasks of a graph share one."""

    def read(self, run_spec: Any, annotations: Mapping[str, Any] | None) -> TaskOptions:
        """Return what a task asks for.

        Raises:
            InvalidRequirementError: what was written makes no sense.
        """
        if (
            not annotations
            and type(run_spec) is Task
            and run_spec.func is self._last_plain_function
            and not run_spec.kwargs
            and _LEAF_TYPES.issuperset(map(type, run_spec.args))
        ):
            return DEFAULT_TASK_OPTIONS
        attributes: list[Any] = []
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
            return self._parse(annotation)
        return self._parse({**options.to_spec(), **annotation})

    def apply_defaults(self, options: TaskOptions, run_spec: Any, defaults: Mapping[str, Any]) -> TaskOptions:
        """Return what a task asks for that has `asked` for something itself, where all others ask for the `usual`.

        Data, and what is a part of Dask itself, such as of a shuffle, are left alone.

        Raises:
            InvalidRequirementError: the two together make no sense.
        """
        if options.executor == "thread" or not isinstance(run_spec, Task) or _is_dask_internal(run_spec):
            return options
        return self._parse({**defaults, **options.to_spec()})

    @staticmethod
    def is_mesh_task(run_spec: Any, annotations: Mapping[str, Any] | None) -> bool:
        """Return whether a task comes from ``@mesh.task`` or ``%%mesh``, though it may ask for nothing."""
        if annotations and OPTIONS_ANNOTATION in annotations:
            return True
        attributes: list[Any] = []
        _collect_options(run_spec, attributes, 0)
        return bool(attributes)

    def _parse(self, raw: Any) -> TaskOptions:
        try:
            cache_key = tuple(sorted((name, _make_hashable(value)) for name, value in raw.items()))
            options = self._cache.get(cache_key)
        except (TypeError, AttributeError):
            return parse_task_options(raw)
        if options is None:
            options = parse_task_options(raw)
            if len(self._cache) >= 10_000:
                self._cache.clear()
            self._cache[cache_key] = options
        return options


def _is_dask_internal(run_spec: Any) -> bool:
    """Return whether a task is of `_WORKERS_OWN`, alone or fused with others."""
    if str(getattr(getattr(run_spec, "func", None), "__module__", "")).startswith(_DASK_INTERNAL_MODULES):
        return True
    inner = (task for item in getattr(run_spec, "args", ()) if type(item) is dict for task in item.values())
    return any(_is_dask_internal(task) for task in inner if isinstance(task, Task))


def _make_hashable(value: Any) -> Any:
    # A type goes along, so that True and 1 are told apart.
    return (type(value), tuple(value) if isinstance(value, list) else value)


def _collect_options(item: Any, attributes: list[Any], depth: int) -> None:
    kind = type(item)
    if kind in _LEAF_TYPES or depth > MAX_DEPTH:
        return
    if kind is Task or isinstance(item, Task):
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
        # The inner tasks of a fused one; other dicts are data, however large.
        if item and isinstance(next(iter(item.values())), _GraphNode):
            for inner in item.values():
                _collect_options(inner, attributes, depth + 1)
    elif kind is tuple:
        if len(item) <= 4:
            for inner in item:
                _collect_options(inner, attributes, depth + 1)
    elif callable(item):
        options = getattr(item, OPTIONS_ATTRIBUTE, None)
        if options is not None and not isinstance(item, type):
            attributes.append(options)

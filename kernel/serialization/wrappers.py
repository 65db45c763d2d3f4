"""Pickling by value of `functools` wrappers and `typing.NewType`, which cloudpickle does not support.

A wrapped function can refer to its own wrapper, so each wrapper is created empty and filled afterwards.
"""

from __future__ import annotations

import functools
import typing
from collections.abc import Callable, Mapping
from types import FunctionType
from typing import Any

import cloudpickle


class _DeferredFunction:
    """A placeholder that forwards calls to a function that is assigned later."""

    function: Callable[..., Any]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.function(*args, **kwargs)


def reduce_wrapper(value: object) -> tuple[object, ...] | None:
    """Return a ``__reduce__`` tuple for a supported wrapper, or None to use default pickling."""
    reducer = _REDUCERS.get(type(value))
    return None if reducer is None else reducer(value)


def _is_importable(value: object) -> bool:
    """Return whether a node can import `value` by name."""
    module = getattr(value, "__module__", None)
    if not module or module == "__main__" or "<locals>" in getattr(value, "__qualname__", ""):
        return False
    parts = module.split(".")
    by_value = cloudpickle.list_registry_pickle_by_value()
    return not any(".".join(parts[:count]) in by_value for count in range(1, len(parts) + 1))


def _reduce_cache(value: Any) -> tuple[object, ...] | None:
    if _is_importable(value):
        return None
    parameters = value.cache_parameters()
    state = (value.__wrapped__, dict(vars(value)))
    return _create_cache, (parameters["maxsize"], parameters["typed"]), state, None, None, _fill_cache


def _create_cache(maxsize: int | None, typed: bool) -> object:
    return functools.lru_cache(maxsize, typed)(_DeferredFunction())


def _fill_cache(cache: Any, state: tuple[Any, Mapping[str, Any]]) -> None:
    function, attributes = state
    cache.__wrapped__.function = function
    functools.update_wrapper(cache, function)
    vars(cache).update(attributes)


# `singledispatch` returns plain functions, which can be recognized only by their shared code object.
_DISPATCHER: Any = functools.singledispatch(_DeferredFunction())


def _reduce_dispatcher(value: Any) -> tuple[object, ...] | None:
    if value.__code__ is not _DISPATCHER.__code__ or _is_importable(value):
        return None
    return _create_dispatcher, (), dict(value.registry), None, None, _fill_dispatcher


def _create_dispatcher() -> object:
    return functools.singledispatch(_DeferredFunction())


def _fill_dispatcher(dispatcher: Any, registry: Mapping[type, Callable[..., Any]]) -> None:
    for cls, function in registry.items():
        dispatcher.register(cls, function)
    functools.update_wrapper(dispatcher, registry[object])


def _reduce_property(value: functools.cached_property[object]) -> tuple[object, ...]:
    # In Python 3.11, a cached_property holds a lock.
    return _create_property, (), {name: attribute for name, attribute in vars(value).items() if name != "lock"}


def _create_property() -> object:
    return functools.cached_property(_DeferredFunction())


def _reduce_new_type(value: Any) -> tuple[object, ...] | None:
    if _is_importable(value):
        return None
    return typing.NewType, (value.__name__, value.__supertype__), {"__module__": value.__module__}


_REDUCERS: dict[type, Callable[[Any], tuple[object, ...] | None]] = {
    type(functools.cache(_DeferredFunction())): _reduce_cache,
    FunctionType: _reduce_dispatcher,
    functools.cached_property: _reduce_property,
    typing.NewType: _reduce_new_type,
}

"""Let `multiprocessing` serialize the functions and classes that a task received by value.

`multiprocessing` pickles a definition (a function or class) by name, but a node cannot import the notebook. Plain
cloudpickle would give wrong results: every call would get new globals and lose the effect of the pool's initializer.

Instead, each definition gets a token when cloudpickle loads it. A forked child resolves the token to the object that it
inherited. Any other child loads a copy once, and copies share their globals if the originals do.
"""

from __future__ import annotations

import functools
import io
import multiprocessing.process
import os
import pickle
import sys
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.context import get_spawning_popen
from multiprocessing.reduction import ForkingPickler
from types import FunctionType
from typing import Any
from uuid import uuid4
from weakref import WeakKeyDictionary, WeakValueDictionary

import cloudpickle

from computemesh.utils.import_hooks import when_imported

_Definition = FunctionType | type
_StateSetter = Callable[[_Definition, Any], object]

# Existing pickles refer to these private functions, so cloudpickle keeps their names stable.
_STATE_SETTERS = ("_function_setstate", "_class_setstate")
_NAMESPACE_TOKEN = "__mesh_namespace__"  # noqa: S105 - the global variable that identifies a dict of globals


@dataclass(frozen=True, slots=True)
class _Record:
    token: str
    origin: int
    """ID of the process that assigned the token."""
    older_children: frozenset[int]
    """IDs of the children that started too early to inherit the definition."""


_records: WeakKeyDictionary[_Definition, _Record] = WeakKeyDictionary()
_definitions: WeakValueDictionary[str, _Definition] = WeakValueDictionary()
# A child keeps its copies and their globals for its lifetime, like imported modules.
_copies: list[_Definition] = []
_namespaces: dict[str, dict[str, Any]] = {}
_incomplete: set[_Definition] = set()  # Copies from `_create` whose state `_complete` has not set yet.


def install() -> None:
    """Enable the serialization in this process. Call it before the first task is deserialized."""
    if getattr(ForkingPickler, "reducer_override", None) is _reduce:
        return
    ForkingPickler.reducer_override = _reduce  # type: ignore[method-assign,assignment]
    when_imported("joblib.pool", _extend_joblib)
    for name in _STATE_SETTERS:
        setattr(cloudpickle.cloudpickle, name, _registering(getattr(cloudpickle.cloudpickle, name)))


def uninstall() -> None:
    """Undo `install`, if it was called."""
    if getattr(ForkingPickler, "reducer_override", None) is not _reduce:
        return
    del ForkingPickler.reducer_override
    for name in _STATE_SETTERS:
        setattr(cloudpickle.cloudpickle, name, getattr(cloudpickle.cloudpickle, name).__wrapped__)


def _extend_joblib() -> None:
    """Make the pickler of joblib's ``multiprocessing`` backend follow `ForkingPickler`, also after `uninstall`."""

    def reducer_override(pickler: ForkingPickler, value: object) -> Any:
        installed = getattr(ForkingPickler, "reducer_override", None) is _reduce
        return _reduce(pickler, value) if installed else NotImplemented

    # The class is private to joblib. A version without it must still be importable.
    if (pickler := getattr(sys.modules["joblib.pool"], "CustomizablePickler", None)) is not None:
        pickler.reducer_override = reducer_override


def _registering(set_state: _StateSetter) -> _StateSetter:
    @functools.wraps(set_state)
    def wrapper(definition: _Definition, state: object) -> object:
        _register(definition)
        return set_state(definition, state)

    return wrapper


def _register(definition: _Definition, token: str = "", origin: int = 0) -> _Record:
    record = _Record(token or uuid4().hex, origin or os.getpid(), frozenset(_start_methods()))
    record = _records.setdefault(definition, record)
    _definitions[token or record.token] = definition
    return record


def _start_methods() -> dict[int, str]:
    """Return the start method of each `multiprocessing` child by process ID."""
    # active_children() would reap processes, which races with join() in the task's thread.
    handles = [child._popen for child in list(vars(multiprocessing.process)["_children"])]
    return {handle.pid: getattr(handle, "method", "") for handle in handles if handle and handle.returncode is None}


def _reduce(_pickler: ForkingPickler, value: object) -> Any:
    if not isinstance(value, _Definition) or type(value).__hash__ is None or value not in _records:
        return NotImplemented
    record = _records[value]
    # Globals may be large, so send a copy only if one of the possible receivers lacks the definition.
    if get_spawning_popen() is not None:  # The receiver is being spawned, so it inherits nothing.
        has_definition = [False]
    else:
        children = _start_methods().items()
        has_definition = [method == "fork" and pid not in record.older_children for pid, method in children]
        if record.origin != os.getpid():
            has_definition.append(True)  # The parent is a possible receiver too.
    copy = None
    if not (has_definition and all(has_definition)):
        try:
            copy = _serialize(value)
        except Exception:  # pickling runs the user's code
            # A fork does not need serializable globals, and the other children may belong to another task.
            if has_definition and not any(has_definition):
                raise
    return _resolve, (record.token, value.__qualname__, copy)


def _serialize(definition: _Definition) -> bytes:
    file = io.BytesIO()
    _CopyPickler(file).dump(definition)
    return file.getvalue()


def _resolve(token: str, name: str, copy: bytes | None) -> object:
    if (definition := _definitions.get(token)) is not None:
        return definition
    if copy is None:
        raise pickle.UnpicklingError(
            f"Process {os.getpid()} did not inherit {name!r} and received no copy of it. "
            "Use the 'fork' start method, or import it from a module inside the task."
        )
    # Results may contain instances of the copied classes.
    install()
    return pickle.loads(copy)  # noqa: S301 - part of a pickle that is already being loaded


class _CopyPickler(cloudpickle.Pickler):
    """Pickle definitions by value, without overwriting those that the receiver already has."""

    def reducer_override(self, obj: object) -> Any:
        # For a definition that it pickles by value, cloudpickle returns all six items of the `__reduce__` protocol.
        reduced = super().reducer_override(obj)
        if not isinstance(obj, _Definition) or reduced is NotImplemented or len(reduced) < 6:
            return reduced
        create, arguments, state, _, _, set_state = reduced
        record = _register(obj)
        namespace = obj.__globals__.setdefault(_NAMESPACE_TOKEN, uuid4().hex) if isinstance(obj, FunctionType) else ""
        return _create, (record, namespace, create, arguments), (set_state, state), None, None, _complete


def _create(record: _Record, namespace: str, create: Callable[..., _Definition], arguments: tuple[Any, ...]) -> object:
    if (definition := _definitions.get(record.token)) is not None:
        return definition
    if namespace:
        code, initial_globals, *rest = arguments
        arguments = (code, _namespaces.setdefault(namespace, initial_globals), *rest)
    definition = create(*arguments)
    _register(definition, record.token, record.origin)
    _copies.append(definition)
    _incomplete.add(definition)
    return definition


def _complete(definition: _Definition, setter_and_state: tuple[_StateSetter, Any]) -> None:
    if definition not in _incomplete:
        return
    _incomplete.remove(definition)
    set_state, state = setter_and_state
    namespace = definition.__globals__ if isinstance(definition, FunctionType) else {}
    # Values that this process has assigned, for example in a pool's initializer, take precedence.
    assigned = dict(namespace)
    set_state(definition, state)
    namespace.update(assigned)

"""Saving and restoring the local variables of a function inside a loop.

A new attempt runs the code before the loop again, which recreates the objects that existed at loop entry. Mutable ones
are restored in place, so that other references, such as the caller's or an array view, see the restored contents.
Functions, classes, modules, locks, connections and closed files are left as recreated. All other values are unpickled.

Unpicklable variables first assigned in the loop body are skipped, on the assumption that each iteration assigns them.
"""

from __future__ import annotations

import copyreg
import ctypes
import io
import pickle
import random
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from types import BuiltinFunctionType, FrameType, FunctionType, ModuleType
from typing import Any

import cloudpickle

from computemesh.kernel.remote.context import in_own_process
from computemesh.kernel.serialization.process_bound import is_connection, is_threading_object
from computemesh.runtime.checkpoints import Buffer

_MIN_OUT_OF_BAND_SIZE = 64_000
"""Buffers with fewer bytes are copied into the pickle stream."""
_CONTAINERS: tuple[type, ...] = (list, dict, set, bytearray, deque)


class CheckpointSaveError(Exception):
    """Variables cannot be pickled."""


class CheckpointMismatchError(Exception):
    """A new attempt reached a loop with variables or items that do not match the checkpoint."""


class FrameState:
    """Saves and restores the local variables of a frame. Create it at loop entry."""

    def __init__(self, frame: FrameType) -> None:
        initial = _read_locals(frame)
        self._initial_names = frozenset(initial)
        self._initial_objects = {
            name: value for name, value in initial.items() if _is_recreated(value) or _can_restore_in_place(value)
        }
        self._skipped: set[str] = set()
        """Unpicklable variables of the loop body."""

    def save(self, frame: FrameType) -> list[Buffer]:
        """Serialize the variables without copying large buffers, or raise `CheckpointSaveError`."""
        variables = {
            name: value
            for name, value in _read_locals(frame).items()
            if name not in self._skipped and not _is_recreated(value)
        }
        for name in list(self._initial_objects):
            # Drop objects that only this dict and the argument of getrefcount refer to.
            if sys.getrefcount(self._initial_objects[name]) <= 2:
                del self._initial_objects[name]
        names: dict[int, str] = {}
        for name, value in self._initial_objects.items():
            names.setdefault(id(value), name)
        contents: dict[str, Any] = {}
        try:
            for name in names.values():
                if _can_restore_in_place(self._initial_objects[name]):
                    contents[name] = _get_contents(self._initial_objects[name])
            return dump_parts((contents, variables, _get_random_state()), names)
        except Exception as error:  # Pickling can run user code.
            errors = _find_unpicklable({**variables, **contents}, names)
            if not errors or errors.keys() & self._initial_names:
                cause = next((failure for name, failure in errors.items() if name in self._initial_names), error)
                subject = ", ".join(f"`{name}`" for name in errors.keys() & self._initial_names) or "The variables"
                raise CheckpointSaveError(f"{subject} cannot be saved ({type(cause).__name__}: {cause})") from None
        self._skipped |= errors.keys()
        return self.save(frame)

    def restore(self, frame: FrameType, parts: Sequence[Buffer]) -> None:
        """Restore the variables from the result of `save`.

        If unpickling fails or `CheckpointMismatchError` is raised, no variable has changed.
        """
        contents, variables, random_state = _ReferenceUnpickler(parts, self._initial_objects).load()
        for name, content in contents.items():
            _check_compatible(name, self._initial_objects[name], content)
        for name, content in contents.items():
            _restore_in_place(self._initial_objects[name], content)
        _write_locals(frame, variables)
        _set_random_state(random_state)


def _read_locals(frame: FrameType) -> dict[str, Any]:
    return {name: value for name, value in frame.f_locals.items() if name.isidentifier() and name[:2] != "__"}


def _write_locals(frame: FrameType, values: Mapping[str, Any]) -> None:
    frame.f_locals.update(values)
    if sys.version_info < (3, 13):
        # Before PEP 667, changes to f_locals must be copied back to the frame.
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


def _is_recreated(value: object) -> bool:
    """Return whether a new attempt creates an equivalent object, so that this one need not be saved."""
    if isinstance(value, type | ModuleType | FunctionType | BuiltinFunctionType):
        return True
    if isinstance(value, io.IOBase) and value.closed:
        return True
    return is_threading_object(value) or is_connection(value) or type(value).__module__.partition(".")[0] == "tqdm"


def _can_restore_in_place(value: Any) -> bool:
    cls: Any = type(value)
    if cls in _CONTAINERS:
        return True
    if _is_array(value):
        return bool(value.flags.writeable)
    return (
        hasattr(value, "__dict__")
        and not _is_recreated(value)
        and cls.__reduce_ex__ is object.__reduce_ex__
        and cls.__reduce__ is object.__reduce__
        # A hash that depends on the contents would change while the object is in a set or dict.
        and cls.__hash__ in (None, object.__hash__)
        and cls not in copyreg.dispatch_table
        # Subclasses of these types have state outside their attributes.
        and not isinstance(value, (*_CONTAINERS, tuple, frozenset, str, bytes, int, float, BaseException))
    )


def _is_array(value: object) -> bool:
    numpy = sys.modules.get("numpy")
    return numpy is not None and type(value) is numpy.ndarray


def _get_contents(value: Any) -> Any:
    """Return an object's contents as a separate object, because the object itself is pickled by reference."""
    if type(value) in _CONTAINERS:
        return value.copy()
    if _is_array(value):
        return value[...]
    # The third item is the state that pickle would restore.
    return value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)[2]


def _check_compatible(name: str, value: Any, content: Any) -> None:
    if _is_array(value):
        compatible = _is_array(content) and (value.shape, value.dtype) == (content.shape, content.dtype)
    else:
        compatible = type(value) not in _CONTAINERS or type(value) is type(content)
    if not compatible:
        raise CheckpointMismatchError(f"`{name}` has a different type or shape")


def _restore_in_place(value: Any, content: Any) -> None:
    if _is_array(value):
        value[...] = content
    elif type(value) in _CONTAINERS:
        value.clear()
        (value.update if isinstance(value, dict | set) else value.extend)(content)
    elif hasattr(value, "__setstate__") and content is not None:
        value.__setstate__(content)
    else:
        attributes, slots = content if isinstance(content, tuple) else (content, None)
        vars(value).clear()
        vars(value).update(attributes or {})
        for name, slot_value in (slots or {}).items():
            setattr(value, name, slot_value)


class _ReferencePickler(cloudpickle.Pickler):
    """Pickles an object as a variable name if its ID is in `names`."""

    def __init__(
        self, file: io.BytesIO, names: Mapping[int, str], buffer_callback: Callable[[pickle.PickleBuffer], bool]
    ) -> None:
        super().__init__(file, protocol=pickle.HIGHEST_PROTOCOL, buffer_callback=buffer_callback)
        self._names = names

    def persistent_id(self, value: object) -> str | None:
        return self._names.get(id(value))


class _ReferenceUnpickler(pickle.Unpickler):
    def __init__(self, parts: Sequence[Buffer], initial_objects: Mapping[str, Any]) -> None:
        super().__init__(io.BytesIO(parts[0]), buffers=parts[1:])
        self._initial_objects = initial_objects

    def persistent_load(self, name: str) -> object:
        if name not in self._initial_objects:
            raise CheckpointMismatchError(f"`{name}` is not defined")
        return self._initial_objects[name]


def load_parts(parts: Sequence[Buffer]) -> Any:
    """Deserialize the result of `dump_parts`."""
    return _ReferenceUnpickler(parts, {}).load()


def dump_parts(value: object, names: Mapping[int, str] = {}) -> list[Buffer]:
    """Return a value's pickle stream and views of its large buffers. See `_ReferencePickler` for `names`."""
    buffers: list[Buffer] = []

    def in_band(buffer: pickle.PickleBuffer) -> bool:
        try:
            raw = buffer.raw()
        except BufferError:
            return True
        if raw.nbytes >= _MIN_OUT_OF_BAND_SIZE:
            buffers.append(raw)
            return False
        return True

    file = io.BytesIO()
    _ReferencePickler(file, names, in_band).dump(value)
    return [file.getbuffer(), *buffers]


def _find_unpicklable(values: Mapping[str, Any], names: Mapping[int, str]) -> dict[str, Exception]:
    errors: dict[str, Exception] = {}
    for name, value in values.items():
        try:
            dump_parts(value, names)
        except Exception as error:  # Pickling can run user code.
            errors[name] = error
    return errors


def _get_random_state() -> tuple[Any, Any] | None:
    """Return the state of the global random generators, or None if other tasks share this process."""
    if not in_own_process():
        return None
    numpy = sys.modules.get("numpy.random")
    return random.getstate(), numpy.get_state() if numpy is not None else None


def _set_random_state(state: tuple[Any, Any] | None) -> None:
    if state is None or not in_own_process():
        return
    random.setstate(state[0])
    if state[1] is not None:
        import numpy as np

        np.random.set_state(state[1])

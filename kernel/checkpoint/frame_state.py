"""The variables of a function in the middle of a loop: saved there, and put back into a new run of the function.

What a function had when its loop began it has again when it is run anew, up to the loop. Those objects are filled with
what was in them, not replaced: whoever else holds them (the caller's `self`, another variable's view of an array)
sees it too. What came to be later is made anew. Functions, classes, modules, locks and connections are as the new run
has made them; so are closed files. What the loop's own body has bound and cannot be pickled is left out: as good as
always the body binds it anew for each item.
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
from computemesh.kernel.serialization.process_bound import is_connection, is_lock
from computemesh.runtime.checkpoints import Buffer

_IN_BAND = 64_000
"""Smaller buffers stay in the pickle."""
_CONTAINERS: tuple[type, ...] = (list, dict, set, bytearray, deque)
_HASHED_AS_ITSELF = (None, object.__hash__)


class CannotSave(Exception):
    """Variables that cannot be pickled; the message names them."""


class CheckpointMismatchError(Exception):
    """The new run has come to this loop with other variables than the one that was saved."""


class Variables:
    """The variables of the function in `frame`, whose loop begins now."""

    def __init__(self, frame: FrameType) -> None:
        before = _variables(frame)
        self._before = frozenset(before)
        self._begun = {name: value for name, value in before.items() if _keeps_itself(value)}
        self._left: set[str] = set()
        """What the loop's body has bound and cannot be pickled."""

    def saved(self, frame: FrameType) -> list[Buffer]:
        """Return the variables as they are now, as parts; large buffers are not copied.

        Raises:
            CannotSave: some cannot be pickled.
        """
        now = {name: value for name, value in _variables(frame).items() if name not in self._left and not _bound(value)}
        for name in list(self._begun):
            # Nobody but us, and the question's own argument, holds it any more.
            if sys.getrefcount(self._begun[name]) <= 2:
                del self._begun[name]
        names: dict[int, str] = {}
        for name, value in self._begun.items():
            names.setdefault(id(value), name)
        contents: dict[str, Any] = {}
        try:
            for name in names.values():
                if _filled(self._begun[name]):
                    contents[name] = _content(self._begun[name])
            return _pickled((contents, now, _random_state()), names)
        except Exception as error:  # pickling runs the user's own code
            culprits = _culprits({**now, **contents}, names)
            if not culprits or culprits.keys() & self._before:
                why = next((each for name, each in culprits.items() if name in self._before), error)
                named = ", ".join(f"`{name}`" for name in culprits.keys() & self._before) or "its variables"
                raise CannotSave(f"{named} cannot be saved ({type(why).__name__}: {why})") from None
        self._left |= culprits.keys()
        return self.saved(frame)

    def put_back(self, frame: FrameType, parts: Sequence[Buffer]) -> None:
        """Make the variables in `frame` what they were when `parts` were saved.

        Raises:
            CheckpointMismatchError: the function has not the variables that it had then.
            Exception: whatever unpickling raises; nothing has been changed then.
        """
        contents, now, randomness = _Unpickler(parts, self._begun).load()
        for name, content in contents.items():
            _check(name, self._begun[name], content)
        for name, content in contents.items():
            _fill(self._begun[name], content)
        _bind(frame, now)
        _restore_random(randomness)


# ---------------------------------------------------------------- the function's frame


def _variables(frame: FrameType) -> dict[str, Any]:
    return {name: value for name, value in frame.f_locals.items() if name.isidentifier() and name[:2] != "__"}


def _bind(frame: FrameType, values: Mapping[str, Any]) -> None:
    found = frame.f_locals
    found.update(values)
    if sys.version_info < (3, 13):
        # Later Pythons write through (PEP 667); these take the dictionary back when asked, as for their debuggers.
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


# ---------------------------------------------------------------- objects that stay what they are


def _bound(value: Any) -> bool:
    """Return whether a new run makes it as good as the old one had it."""
    if isinstance(value, type | ModuleType | FunctionType | BuiltinFunctionType):
        return True
    if isinstance(value, io.IOBase) and value.closed:
        return True
    return is_lock(value) or is_connection(value) or type(value).__module__.partition(".")[0] == "tqdm"


def _keeps_itself(value: Any) -> bool:
    return _bound(value) or _filled(value)


def _filled(value: Any) -> bool:
    """Return whether an object can be filled again with what was in it."""
    kind: Any = type(value)
    if kind in _CONTAINERS:
        return True
    if _is_array(value):
        return bool(value.flags.writeable)
    return (
        hasattr(value, "__dict__")
        and not _bound(value)
        and kind.__reduce_ex__ is object.__reduce_ex__
        and kind.__reduce__ is object.__reduce__
        and kind.__hash__ in _HASHED_AS_ITSELF
        and kind not in copyreg.dispatch_table
        # What holds more than its attributes, such as a list's subclass.
        and not isinstance(value, (*_CONTAINERS, tuple, frozenset, str, bytes, int, float, BaseException))
    )


def _is_array(value: Any) -> bool:
    numpy = sys.modules.get("numpy")
    return numpy is not None and type(value) is numpy.ndarray


def _content(value: Any) -> Any:
    """Return what is in an object, apart from the object itself."""
    if type(value) in _CONTAINERS:
        return value.copy()
    if _is_array(value):
        return value[...]
    # What pickle would give a new object of its class.
    return value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)[2]


def _check(name: str, value: Any, content: Any) -> None:
    if _is_array(value):
        fits = _is_array(content) and (value.shape, value.dtype) == (content.shape, content.dtype)
    else:
        fits = type(value) not in _CONTAINERS or type(value) is type(content)
    if not fits:
        raise CheckpointMismatchError(f"`{name}` is another one than it was")


def _fill(value: Any, content: Any) -> None:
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
        for name, each in (slots or {}).items():
            setattr(value, name, each)


# ---------------------------------------------------------------- pickles


class _Pickler(cloudpickle.Pickler):
    def __init__(self, file: io.BytesIO, names: Mapping[int, str], large: Callable[[Any], bool]) -> None:
        super().__init__(file, protocol=pickle.HIGHEST_PROTOCOL, buffer_callback=large)
        self._names = names

    def persistent_id(self, value: Any) -> str | None:
        return self._names.get(id(value))


class _Unpickler(pickle.Unpickler):
    def __init__(self, parts: Sequence[Buffer], begun: Mapping[str, Any]) -> None:
        super().__init__(io.BytesIO(parts[0]), buffers=parts[1:])
        self._begun = begun

    def persistent_load(self, name: str) -> Any:
        if name not in self._begun:
            raise CheckpointMismatchError(f"`{name}` is not there")
        return self._begun[name]


def pickled(value: Any) -> list[Buffer]:
    """Return any value as parts: its pickle, then its large buffers, uncopied.

    Raises:
        Exception: whatever pickling raises.
    """
    return _pickled(value, {})


def unpickled(parts: Sequence[Buffer]) -> Any:
    """Return what `pickled` was given."""
    return _Unpickler(parts, {}).load()


def _pickled(value: Any, names: Mapping[int, str]) -> list[Buffer]:
    buffers: list[Buffer] = []

    def in_band(buffer: pickle.PickleBuffer) -> bool:
        try:
            raw = buffer.raw()
        except BufferError:
            return True
        if raw.nbytes >= _IN_BAND:
            buffers.append(raw)
            return False
        return True

    file = io.BytesIO()
    _Pickler(file, names, in_band).dump(value)
    return [file.getbuffer(), *buffers]


def _culprits(values: Mapping[str, Any], names: Mapping[int, str]) -> dict[str, Exception]:
    """Return which variables cannot be pickled, and why."""
    found: dict[str, Exception] = {}
    for name, value in values.items():
        try:
            _pickled(value, names)
        except Exception as own:  # pickling runs the user's own code
            found[name] = own
    return found


# ---------------------------------------------------------------- random numbers


def _random_state() -> tuple[Any, Any] | None:
    """Return the state of the process's generators; None where others use them too."""
    if not in_own_process():
        return None
    numpy = sys.modules.get("numpy.random")
    return random.getstate(), numpy.get_state() if numpy is not None else None


def _restore_random(state: tuple[Any, Any] | None) -> None:
    if state is None or not in_own_process():
        return
    random.setstate(state[0])
    if state[1] is not None:
        import numpy as np

        np.random.set_state(state[1])

"""Turns notebook values into opaque bytes and back, so that neither Dask nor the scheduler ever unpickles them.

Both ends have a *home*: the dictionary of globals in which a cell's functions live, the notebook's own namespace on
one side and the running cell's on the other. A function that lives in the sender's home comes to live in the
receiver's, so that it sees and changes the same globals as the code around it, in both directions. Dask futures
become numbered places that the receiver fills with values.

Large buffers (arrays, columns of a frame) stay out of the pickle, unread and uncopied, until somebody asks for
`Packed.data`, or puts futures in their place (`ship_once`).
"""

from __future__ import annotations

import functools
import io
import marshal
import pickle
import sys
import typing
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, ModuleType, NoneType
from typing import Any

import cloudpickle

from computemesh.kernel.magics.analysis import assigned_globals, referenced_globals
from computemesh.kernel.serialization.blobs import MIN_BLOB_SIZE, Blob
from computemesh.kernel.serialization.modules import activate, find_imports, has_imports, local_modules_by_value

# Sends what pickle knows only by its name, or not at all: the notebook's functions under ``@cache`` and its kin.
# What such a wrapper holds may lead back to it, as a recursive function does to its own cache. So each is made empty
# first and filled afterwards, as pickle does with lists.


class _Late:
    """Stands for a function that is not there yet."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.function(*args, **kwargs)

    function: Callable[..., Any]


def reduced(value: Any) -> tuple[Any, ...] | None:
    """Return how to make `value` anew, as ``__reduce__`` does; None where pickle's own way will do."""
    reducer = _REDUCERS.get(type(value))
    return None if reducer is None else reducer(value)


def _known_by_name(value: Any) -> bool:
    """Return whether a node finds `value` by importing its module."""
    module = getattr(value, "__module__", None)
    if not module or module == "__main__" or "<locals>" in getattr(value, "__qualname__", ""):
        return False
    parts = module.split(".")
    by_value = cloudpickle.list_registry_pickle_by_value()
    return not any(".".join(parts[:count]) in by_value for count in range(1, len(parts) + 1))


# ---------------------------------------------------------------- functools.cache, functools.lru_cache


def _cache(value: Any) -> tuple[Any, ...] | None:
    if _known_by_name(value):
        return None
    parameters = value.cache_parameters()
    state = (value.__wrapped__, dict(vars(value)))
    return _empty_cache, (parameters["maxsize"], parameters["typed"]), state, None, None, _fill_cache


def _empty_cache(maxsize: int | None, typed: bool) -> Any:
    return functools.lru_cache(maxsize, typed)(_Late())


def _fill_cache(cache: Any, state: tuple[Any, Mapping[str, Any]]) -> None:
    function, attributes = state
    cache.__wrapped__.function = function
    functools.update_wrapper(cache, function)
    vars(cache).update(attributes)


# ---------------------------------------------------------------- functools.singledispatch

_DISPATCHER: Any = functools.singledispatch(_Late())


def _dispatcher(value: Any) -> tuple[Any, ...] | None:
    if value.__code__ is not _DISPATCHER.__code__ or _known_by_name(value):
        return None
    return _empty_dispatcher, (), dict(value.registry), None, None, _fill_dispatcher


def _empty_dispatcher() -> Any:
    return functools.singledispatch(_Late())


def _fill_dispatcher(dispatcher: Any, registry: Mapping[type, Callable[..., Any]]) -> None:
    for kind, function in registry.items():
        dispatcher.register(kind, function)
    functools.update_wrapper(dispatcher, registry[object])


# ---------------------------------------------------------------- functools.cached_property, typing.NewType


def _property(value: Any) -> tuple[Any, ...]:
    # Python 3.11's holds a lock.
    return _empty_property, (), {name: each for name, each in vars(value).items() if name != "lock"}


def _empty_property() -> Any:
    return functools.cached_property(_Late())


def _new_type(value: Any) -> tuple[Any, ...] | None:
    if _known_by_name(value):
        return None
    return typing.NewType, (value.__name__, value.__supertype__), {"__module__": value.__module__}


_REDUCERS: dict[type, Callable[[Any], tuple[Any, ...] | None]] = {
    type(functools.cache(_Late())): _cache,
    FunctionType: _dispatcher,
    functools.cached_property: _property,
    typing.NewType: _new_type,
}


_home: ContextVar[dict[str, Any] | None] = ContextVar("computemesh_home", default=None)
_values: ContextVar[Sequence[Any]] = ContextVar("computemesh_values", default=())
_CONSTANTS = (NoneType, int, float, complex, str, bytes, ModuleType, FunctionType, BuiltinFunctionType, type)


@dataclass(frozen=True, slots=True)
class Part:
    """One value of several that were packed together: its pickle and the large buffers that it leaves out.

    A number in place of either is the place of a future whose value is that content, as a `Blob`.
    """

    name: str
    stream: bytes | int
    buffers: tuple[Any, ...] = ()
    standalone: bool = False
    """Another packer wrote it: it shares nothing with the parts beside it."""

    @property
    def size(self) -> int:
        """Bytes that are still in it, rather than behind futures."""
        stream = 0 if isinstance(self.stream, int) else len(self.stream)
        sizes: list[int] = [each.raw().nbytes for each in self.buffers if not isinstance(each, int)]
        return stream + sum(sizes)


@dataclass(frozen=True, slots=True)
class Packed:
    """Values that can travel, with what they need from elsewhere."""

    parts: tuple[Part, ...]
    required_globals: frozenset[str]
    """Globals of the sender's home that functions among the values use."""
    futures: tuple[Any, ...] = ()
    """Dask futures among the values, in the order of their places."""
    variables: bool = False
    """Whether the parts' names are the notebook's variables, whose former contents the mesh may let go."""
    named: bool = False
    """Whether they come out as a dictionary of their names, rather than as the one value."""
    imports: frozenset[str] = frozenset()
    """Top-level modules that code among the values imports."""
    modules: Any = None
    """The sources of local modules that go along (`module_sources`)."""
    copied_globals: frozenset[str] = frozenset()
    """Globals used by the functions that were pickled with their own copy of them."""
    mutable_globals: frozenset[str] = frozenset()
    """Those of `copied_globals` that the functions could assign or modify."""

    @property
    def data(self) -> bytes:
        """All of it as bytes that `unpack` reads."""
        return pickle.dumps(_Outer(self), protocol=5)

    @property
    def size(self) -> int:
        """Bytes that are still in it, rather than behind futures."""
        return sum(part.size for part in self.parts)


class Packer:
    """Packs values one after another, so that what they share stays shared though each has bytes of its own."""

    def __init__(self, namespace: dict[str, Any], *, local_modules: bool = False) -> None:
        self._file = io.BytesIO()
        self._buffers: list[pickle.PickleBuffer] = []
        self._pickler = _HomePickler(self._file, namespace, self._kept_in_band)
        self._by_value = local_modules_by_value if local_modules else nullcontext
        self._parts: list[Part] = []

    def add(self, name: str, value: Any) -> Part:
        """Pack one more value.

        Raises:
            Exception: whatever pickling raises; the value cannot travel, and the packer is of no further use.
        """
        start = self._file.tell()
        self._buffers.clear()
        with self._by_value():
            self._pickler.dump(value)
        part = Part(name, self._file.getbuffer()[start:].tobytes(), tuple(self._buffers))
        self._parts.append(part)
        return part

    @property
    def required_globals(self) -> frozenset[str]:
        """Globals of the home that functions among the values so far use."""
        return frozenset(self._pickler.needs)

    def finish(self, *, named: bool) -> Packed:
        """Return what was added."""
        pickler = self._pickler
        imports = frozenset(pickler.imports)
        return Packed(
            tuple(self._parts),
            self.required_globals,
            tuple(pickler.futures),
            named=named,
            imports=imports,
            copied_globals=frozenset(pickler.copied_globals),
            mutable_globals=frozenset(pickler.mutable_globals),
        )

    def _kept_in_band(self, buffer: pickle.PickleBuffer) -> bool:
        try:
            large = buffer.raw().nbytes >= MIN_BLOB_SIZE
        except BufferError:
            return True
        if large:
            self._buffers.append(buffer)
        return not large


def pack(value: Any, namespace: dict[str, Any], *, local_modules: bool = False) -> Packed:
    """Pickle `value`, whose functions live in `home`.

    `local_modules` sends what comes from modules beside the notebook by value, since the nodes do not have them.

    Raises:
        Exception: whatever pickling raises; `value` holds something that cannot travel.
    """
    packer = Packer(namespace, local_modules=local_modules)
    packer.add("", value)
    return packer.finish(named=False)


def unpack(data: bytes, namespace: dict[str, Any], values: Sequence[Any] = ()) -> Any:
    """Unpickle what `pack` made; functions come to live in `home`, futures become `values`."""
    home_token, values_token = _home.set(namespace), _values.set(values)
    try:
        return pickle.loads(data)  # noqa: S301 - ours, and sent by the job's own user
    finally:
        _home.reset(home_token)
        _values.reset(values_token)


def module_names(values: Mapping[str, Any]) -> dict[str, str]:
    """Return which of `values` are importable modules, by the module's full name.

    They travel as names and are imported anew, so that a module that one side lacks spoils nothing else.
    """
    return {
        name: value.__name__
        for name, value in values.items()
        if isinstance(value, ModuleType) and sys.modules.get(value.__name__) is value
    }


class _Outer:
    """The whole of a `Packed`; comes back as its values."""

    def __init__(self, packed: Packed) -> None:
        self.packed = packed

    def __reduce__(self) -> tuple[Any, ...]:
        packed = self.packed
        streams = [(part.stream, part.standalone) for part in packed.parts]
        buffers = [buffer for part in packed.parts for buffer in part.buffers]
        names = [part.name for part in packed.parts] if packed.named else None
        return _unpacked, (names, streams, buffers, packed.modules)


def _unpacked(names: list[str] | None, streams: list[tuple[Any, bool]], buffers: list[Any], modules: Any) -> Any:
    if modules is not None:
        activate(_content(modules) if isinstance(modules, int) else modules)
    file = io.BytesIO(b"".join(_content(stream) for stream, alone in streams if not alone))
    own = _own_buffers(buffers)
    # One unpickler reads these streams, as one pickler wrote them: values share what they shared.
    together = pickle.Unpickler(file, buffers=own)  # noqa: S301 - as in `unpack`
    values = [
        pickle.loads(_content(stream), buffers=own) if alone else together.load()  # noqa: S301
        for stream, alone in streams
    ]
    return values[0] if names is None else dict(zip(names, values, strict=True))


def _own_buffers(buffers: list[Any]) -> Iterator[Any]:
    for each in buffers:
        yield _values.get()[each].private_copy() if isinstance(each, int) else each


def _content(stream: Any) -> Any:
    if not isinstance(stream, int):
        return stream
    blob: Blob = _values.get()[stream]
    return blob.content


class _HomePickler(cloudpickle.Pickler):
    """A cloudpickler that moves functions from home to home and sets Dask futures aside."""

    def __init__(
        self, file: io.BytesIO, namespace: dict[str, Any], buffer_callback: Callable[[pickle.PickleBuffer], bool]
    ) -> None:
        super().__init__(file, protocol=5, buffer_callback=buffer_callback)
        self._own_home = namespace
        self.needs: set[str] = set()
        self.imports: set[str] = set()
        self.futures: list[Any] = []
        self.copied_globals: set[str] = set()
        self.mutable_globals: set[str] = set()

    def reducer_override(self, obj: Any) -> Any:
        anew = reduced(obj)
        if anew is not None:
            return anew
        if type(obj) is FunctionType and has_imports(obj.__code__):
            # A relative import inside it needs the package that it comes from; an installed one is left out later.
            self.imports.add(str(obj.__module__))
        if type(obj) is FunctionType and obj.__globals__ is self._own_home:
            self.needs |= referenced_globals(obj.__code__)
            return _reduced_function(obj)
        if type(obj) is CodeType:
            self.imports |= find_imports(obj)
            # Cloudpickle would drop the file's name, and tracebacks could not show the cell's lines.
            return marshal.loads, (marshal.dumps(obj),)
        client_module = sys.modules.get("distributed.client")
        if client_module is not None and isinstance(obj, client_module.Future):
            self.futures.append(obj)
            return _filled_place, (len(self.futures) - 1,)
        reduction = super().reducer_override(obj)
        if type(obj) is FunctionType and reduction is not NotImplemented:
            used = referenced_globals(obj.__code__)
            self.copied_globals |= used
            self.mutable_globals |= assigned_globals(obj.__code__)
            self.mutable_globals |= {name for name in used if not isinstance(obj.__globals__.get(name), _CONSTANTS)}
        return reduction


def _filled_place(number: int) -> Any:
    return _values.get()[number]


def _reduced_function(function: FunctionType) -> tuple[Any, ...]:
    """Reduce `function` to its parts without its globals; the parts follow once it exists, so it may hold itself."""
    cells = [_cell_content(cell) for cell in function.__closure__ or ()]
    state = {
        "cells": cells,
        "__defaults__": function.__defaults__,
        "__kwdefaults__": function.__kwdefaults__,
        "__dict__": function.__dict__,
        "__qualname__": function.__qualname__,
        "__doc__": function.__doc__,
        "__module__": function.__module__,
        "__annotations__": _annotations(function),
    }
    parts = (function.__code__, function.__name__, len(cells))
    return _new_function, parts, state, None, None, _fill_function


def _cell_content(cell: CellType) -> tuple[Any, ...]:
    try:
        return (cell.cell_contents,)
    except ValueError:
        return ()


def _annotations(function: FunctionType) -> dict[str, Any]:
    try:
        return dict(function.__annotations__)
    except NameError:
        # Python 3.14 evaluates annotations when asked; one that names nothing is no reason not to run.
        return {}


def _new_function(code: CodeType, name: str, cells: int) -> FunctionType:
    namespace = _home.get()
    if namespace is None:
        namespace = {"__name__": "__main__"}
    closure = tuple(CellType() for _ in range(cells)) if cells else None
    return FunctionType(code, namespace, name, None, closure)


def _fill_function(function: FunctionType, state: dict[str, Any]) -> None:
    for cell, content in zip(function.__closure__ or (), state.pop("cells"), strict=True):
        if content:
            cell.cell_contents = content[0]
    function.__dict__.update(state.pop("__dict__"))
    for name, value in state.items():
        setattr(function, name, value)

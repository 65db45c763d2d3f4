"""Serialization of notebook values to opaque bytes, which the scheduler never unpickles.

Sender and receiver each supply a namespace: the globals of the notebook or of the remote cell. Functions defined in the
sender's namespace are rebound to the receiver's, so they share globals with the surrounding code. Dask futures are
replaced by indices into a list of results that the receiver supplies.

Large buffers stay out of band. They are not copied until `Packed.data` is read or an `Uploader` uploads them.
"""

from __future__ import annotations

import io
import marshal
import pickle
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, replace
from types import BuiltinFunctionType, CellType, CodeType, FunctionType, ModuleType, NoneType
from typing import TYPE_CHECKING, Any

import cloudpickle

from computemesh.kernel.analysis import assigned_globals, referenced_globals
from computemesh.kernel.serialization.blobs import MIN_BLOB_SIZE
from computemesh.kernel.serialization.generators import advance, get_generator_types, reduce_global, reseed
from computemesh.kernel.serialization.modules import activate, find_imports, has_imports, local_modules_by_value
from computemesh.kernel.serialization.wrappers import reduce_wrapper

if TYPE_CHECKING:
    from distributed import Future

_namespace: ContextVar[dict[str, Any] | None] = ContextVar("computemesh_namespace", default=None)
_future_results: ContextVar[Sequence[Any]] = ContextVar("computemesh_values", default=())
_run_index: ContextVar[int] = ContextVar("computemesh_run_index", default=0)
_CONSTANT_TYPES = (NoneType, int, float, complex, str, bytes, ModuleType, FunctionType, BuiltinFunctionType, type)


@dataclass(frozen=True, slots=True)
class Part:
    """One serialized value: its pickle stream and its out-of-band buffers.

    After an upload, either can be an index into `Packed.futures`. The result of that future is a `Blob`.
    """

    name: str
    stream: bytes | int
    buffers: tuple[pickle.PickleBuffer | int, ...] = ()
    standalone: bool = False
    """Whether another `Packer` wrote this part, so that it does not share the pickle memo."""

    @property
    def size(self) -> int:
        """Size in bytes, excluding uploaded data."""
        stream = 0 if isinstance(self.stream, int) else len(self.stream)
        sizes: list[int] = [buffer.raw().nbytes for buffer in self.buffers if not isinstance(buffer, int)]
        return stream + sum(sizes)


@dataclass(frozen=True, slots=True)
class Packed:
    """Serialized values and their dependencies."""

    parts: tuple[Part, ...]
    required_globals: frozenset[str]
    """Names in the sender's namespace that the serialized functions use."""
    futures: tuple[Future[Any], ...] = ()
    """The futures whose results `unpack` needs, in order."""
    variables: bool = False
    """Whether the parts are notebook variables, whose previous uploads can be released."""
    named: bool = False
    """Whether `unpack` returns a dict by part name instead of a single value."""
    imports: frozenset[str] = frozenset()
    """Modules that the serialized code imports."""
    modules: bytes | int | None = None
    """A serialized `ModuleBundle`, or its index in `futures`."""
    copied_globals: frozenset[str] = frozenset()
    """Globals used by the functions that were pickled with their own copy of them."""
    mutable_globals: frozenset[str] = frozenset()
    """Those of `copied_globals` that the functions could assign or modify."""
    generators: tuple[object, ...] = ()
    """The sender's random generators among the values, except for the global ones."""
    generator_stream: bytes = b""
    """A pickle of `generators` that shares the memo of the parts, so that it loads as the receiver's copies."""
    seeds: tuple[bytes | None, ...] = ()
    """Set by `split_streams`: for each generator, the seed of the runs' streams, or None to keep its state."""

    @property
    def data(self) -> bytes:
        """The bytes to pass to `unpack`."""
        return pickle.dumps(_Envelope(self), protocol=5)

    @property
    def size(self) -> int:
        """Size in bytes, excluding uploaded data."""
        return sum(part.size for part in self.parts)


class Packer:
    """Serializes values into separate parts with one pickle memo, which preserves shared references.

    With `local_modules`, objects from the user's local modules are pickled by value.
    """

    def __init__(self, namespace: dict[str, Any], *, local_modules: bool = False) -> None:
        self._file = io.BytesIO()
        self._buffers: list[pickle.PickleBuffer] = []
        self._pickler = _NamespacePickler(self._file, namespace, self._keep_in_band)
        self._by_value = local_modules_by_value if local_modules else nullcontext
        self._parts: list[Part] = []

    def add(self, name: str, value: object) -> Part:
        """Serialize a value. Pickling can raise any exception, which leaves the packer unusable."""
        start = self._file.tell()
        self._buffers.clear()
        with self._by_value():
            self._pickler.dump(value)
        part = Part(name, self._file.getbuffer()[start:].tobytes(), tuple(self._buffers))
        self._parts.append(part)
        return part

    @property
    def required_globals(self) -> frozenset[str]:
        """Names in the namespace that the functions added so far use."""
        return frozenset(self._pickler.required_globals)

    def finish(self, *, named: bool) -> Packed:
        """Return all parts and their dependencies."""
        pickler, start = self._pickler, self._file.tell()
        generators = tuple(pickler.generators)
        if generators:
            pickler.dump(generators)
        return Packed(
            tuple(self._parts),
            self.required_globals,
            tuple(pickler.futures),
            named=named,
            imports=frozenset(pickler.imports),
            copied_globals=frozenset(pickler.copied_globals),
            mutable_globals=frozenset(pickler.mutable_globals),
            generators=generators,
            generator_stream=self._file.getbuffer()[start:].tobytes(),
        )

    def _keep_in_band(self, buffer: pickle.PickleBuffer) -> bool:
        try:
            large = buffer.raw().nbytes >= MIN_BLOB_SIZE
        except BufferError:
            return True
        if large:
            self._buffers.append(buffer)
        return not large


def pack(value: object, namespace: dict[str, Any], *, local_modules: bool = False) -> Packed:
    """Serialize a single value with a new `Packer`."""
    packer = Packer(namespace, local_modules=local_modules)
    packer.add("", value)
    return packer.finish(named=False)


def split_streams(shared: Packed, items: Sequence[Packed], *, is_loop: bool) -> tuple[Packed, list[Packed]]:
    """Give each run of a submission its own random streams, and advance the sender's generators.

    All runs receive `shared`, and each receives one of `items`. A generator that only one run receives arrives
    unchanged. With `is_loop`, those in `shared` are reseeded even if the loop has only one run.
    """
    generators = {id(generator): generator for packed in (shared, *items) for generator in packed.generators}
    seeds = {identity: advance(generator) for identity, generator in generators.items()}
    receivers = Counter(id(generator) for item in items for generator in item.generators)
    split = {identity for identity, count in receivers.items() if count > 1}
    if is_loop:
        split |= set(map(id, shared.generators))

    def add_seeds(packed: Packed, salt: bytes) -> Packed:
        if split.isdisjoint(identities := [id(generator) for generator in packed.generators]):
            return packed
        return replace(packed, seeds=tuple(seeds[key] + salt if key in split else None for key in identities))

    # A run gets two copies of a generator that is in both inputs. The salt keeps those independent.
    return add_seeds(shared, b"shared"), [add_seeds(item, b"item") for item in items]


def unpack(data: bytes, namespace: dict[str, Any], values: Sequence[object] = (), run_index: int = 0) -> Any:
    """Deserialize `Packed.data` and bind its functions to `namespace`.

    `values` are the results of its futures. `run_index` selects the random streams (see `split_streams`).
    """
    namespace_token, values_token = _namespace.set(namespace), _future_results.set(values)
    index_token = _run_index.set(run_index)
    try:
        return pickle.loads(data)  # noqa: S301 - sent by the job's own user
    finally:
        _namespace.reset(namespace_token)
        _future_results.reset(values_token)
        _run_index.reset(index_token)


def module_names(values: Mapping[str, object]) -> dict[str, str]:
    """Map the variables that hold importable modules to the module names.

    The receiver imports each module separately, so that a missing one does not affect other variables.
    """
    return {
        name: value.__name__
        for name, value in values.items()
        if isinstance(value, ModuleType) and sys.modules.get(value.__name__) is value
    }


class _Envelope:
    """Wraps a `Packed` and unpickles as its values."""

    def __init__(self, packed: Packed) -> None:
        self.packed = packed

    def __reduce__(self) -> tuple[object, ...]:
        packed = self.packed
        streams = [(part.stream, part.standalone) for part in packed.parts]
        buffers = [buffer for part in packed.parts for buffer in part.buffers]
        names = [part.name for part in packed.parts] if packed.named else None
        if packed.seeds:
            streams.append((packed.generator_stream, False))
        return _load_parts, (names, streams, buffers, packed.modules, packed.seeds)


def _load_parts(
    names: list[str] | None,
    streams: list[tuple[bytes | int, bool]],
    buffers: list[object],
    modules: bytes | int | None,
    seeds: Sequence[bytes | None],
) -> object:
    if modules is not None:
        activate(_resolve_stream(modules))
    file = io.BytesIO(b"".join(_resolve_stream(stream) for stream, standalone in streams if not standalone))
    resolved = (_resolve_future(buffer).private_copy() if isinstance(buffer, int) else buffer for buffer in buffers)
    # Streams that share a pickle memo must be read by one unpickler.
    unpickler = pickle.Unpickler(file, buffers=resolved)  # noqa: S301 - as in `unpack`
    values = [
        pickle.loads(_resolve_stream(stream), buffers=resolved) if standalone else unpickler.load()  # noqa: S301
        for stream, standalone in streams
    ]
    for generator, seed in zip(values.pop() if seeds else (), seeds, strict=True):
        if seed is not None:
            reseed(generator, seed, _run_index.get())
    return values[0] if names is None else dict(zip(names, values, strict=True))


def _resolve_stream(stream: bytes | int) -> bytes:
    return _resolve_future(stream).content if isinstance(stream, int) else stream


class _NamespacePickler(cloudpickle.Pickler):
    """Pickles a namespace's functions without their globals, and collects futures, imports and random generators."""

    def __init__(
        self, file: io.BytesIO, namespace: dict[str, Any], buffer_callback: Callable[[pickle.PickleBuffer], bool]
    ) -> None:
        super().__init__(file, protocol=5, buffer_callback=buffer_callback)
        self._namespace = namespace
        self.required_globals: set[str] = set()
        self.imports: set[str] = set()
        self.futures: list[Future[Any]] = []
        self.copied_globals: set[str] = set()
        self.mutable_globals: set[str] = set()
        self.generators: list[object] = []
        self._generator_types = get_generator_types()

    def reducer_override(self, obj: object) -> object:
        if issubclass(type(obj), self._generator_types):
            if (reference := reduce_global(obj)) is not None:
                return reference
            self.generators.append(obj)
        reduction = reduce_wrapper(obj)
        if reduction is not None:
            return reduction
        if type(obj) is FunctionType and has_imports(obj.__code__):
            # A relative import needs the function's package. Installed packages are filtered out later.
            self.imports.add(str(obj.__module__))
        if type(obj) is FunctionType and obj.__globals__ is self._namespace:
            self.required_globals |= referenced_globals(obj.__code__)
            return _reduce_function(obj)
        if type(obj) is CodeType:
            self.imports |= find_imports(obj)
            # cloudpickle would drop the file name, which tracebacks need to show the cell's source.
            return marshal.loads, (marshal.dumps(obj),)
        client_module = sys.modules.get("distributed.client")
        if client_module is not None and isinstance(obj, client_module.Future):
            self.futures.append(obj)
            return _resolve_future, (len(self.futures) - 1,)
        reduction = super().reducer_override(obj)
        if type(obj) is FunctionType and reduction is not NotImplemented:  # Pickled by value, with its globals.
            used = referenced_globals(obj.__code__)
            self.copied_globals |= used
            self.mutable_globals |= assigned_globals(obj.__code__)
            self.mutable_globals |= {
                name for name in used if not isinstance(obj.__globals__.get(name), _CONSTANT_TYPES)
            }
        return reduction


def _resolve_future(index: int) -> Any:
    return _future_results.get()[index]


def _reduce_function(function: FunctionType) -> tuple[object, ...]:
    """Reduce a function without its globals. The state is set after creation, so it can refer to the function."""
    cells = [_read_cell(cell) for cell in function.__closure__ or ()]
    state = {
        "cells": cells,
        "__defaults__": function.__defaults__,
        "__kwdefaults__": function.__kwdefaults__,
        "__dict__": function.__dict__,
        "__qualname__": function.__qualname__,
        "__doc__": function.__doc__,
        "__module__": function.__module__,
        "__annotations__": _get_annotations(function),
    }
    parts = (function.__code__, function.__name__, len(cells))
    return _create_function, parts, state, None, None, _fill_function


def _read_cell(cell: CellType) -> tuple[object, ...]:
    try:
        return (cell.cell_contents,)
    except ValueError:  # The closure variable is unassigned.
        return ()


def _get_annotations(function: FunctionType) -> dict[str, Any]:
    try:
        return dict(function.__annotations__)
    except NameError:
        # Python 3.14 evaluates annotations lazily. An undefined name in one must not fail the task.
        return {}


def _create_function(code: CodeType, name: str, cell_count: int) -> FunctionType:
    namespace = _namespace.get()
    if namespace is None:
        namespace = {"__name__": "__main__"}
    closure = tuple(CellType() for _ in range(cell_count)) if cell_count else None
    return FunctionType(code, namespace, name, None, closure)


def _fill_function(function: FunctionType, state: dict[str, Any]) -> None:
    for cell, content in zip(function.__closure__ or (), state.pop("cells"), strict=True):
        if content:
            cell.cell_contents = content[0]
    function.__dict__.update(state.pop("__dict__"))
    for name, value in state.items():
        setattr(function, name, value)

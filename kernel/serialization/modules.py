"""Support for local modules: the user's own modules, which are not installed on the nodes.

Functions and classes from a local module are pickled by value. If remote code imports a local module, its current
source is sent in a bundle, with its package and its transitive local imports. On the node, the bundle takes precedence
over installed modules of the same name.
"""

from __future__ import annotations

import ast
import atexit
import dis
import hashlib
import importlib
import importlib.util
import logging
import operator
import os
import pickle
import shutil
import sys
import sysconfig
import tempfile
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache
from importlib.machinery import PathFinder
from pathlib import Path
from types import CodeType, ModuleType
from typing import SupportsIndex

import cloudpickle

from computemesh.exceptions import SerializationError
from computemesh.utils.formatting import format_size

logger = logging.getLogger(__name__)

MAX_PACKAGE_SIZE = 20_000_000
"""Bytes per bundled package, including its data files."""
MAX_BUNDLES = 8
"""Number of extracted bundles above which a process deletes unused ones."""
IGNORED_DIRECTORIES = frozenset({"__pycache__", ".git", ".ipynb_checkpoints", "node_modules", ".venv"})
_DIRECTORY_PREFIX = "mesh-modules-"
_EXTRACTION_TIME = 1e9
"""The modification time of extracted files. A task process would import a recently changed file again."""

_registry_lock = threading.RLock()
_by_value_active = False
_bundle_lock = threading.Lock()
_activated: ContextVar[list[bytes] | None] = ContextVar("computemesh_activated", default=None)
_active: dict[str, str] = {}
"""The directory of the bundle that provides each top-level module."""
_directories: dict[str, str] = {}
"""Extracted bundles by digest."""


def _find_install_prefixes() -> tuple[str, ...]:
    paths = {sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")}
    return tuple(sorted(f"{Path(path).resolve()}{os.sep}" for path in {*paths, sys.prefix, sys.base_prefix} if path))


_INSTALL_PREFIXES = _find_install_prefixes()
_is_local_cache: dict[tuple[str, str], bool] = {}


def is_local(name: str, file: str) -> bool:
    """Return whether the module `name` in `file` is local rather than installed."""
    if name.partition(".")[0] in {"computemesh", "__main__", "__mp_main__"}:
        return False
    path = str(Path(file).resolve())
    return not path.startswith(_INSTALL_PREFIXES) and not {"site-packages", "dist-packages"} & set(Path(path).parts)


def _find_local_modules() -> list[ModuleType]:
    modules = []
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None)
        if not isinstance(file, str) or not isinstance(module, ModuleType):
            continue
        local = _is_local_cache.get((name, file))
        if local is None:
            local = _is_local_cache[name, file] = is_local(name, file)
        if local and module.__name__ == name:
            modules.append(module)
    return modules


@contextmanager
def local_modules_by_value() -> Iterator[None]:
    """Register local modules with cloudpickle for pickling by value.

    The scan takes about a millisecond. Nested blocks skip it, so wrap a series of calls in one outer block.
    """
    global _by_value_active  # cloudpickle's registry is also global.
    with _registry_lock:
        if _by_value_active:
            yield
            return
        registered = []
        preexisting = cloudpickle.list_registry_pickle_by_value()
        for module in _find_local_modules():
            if module.__name__ not in preexisting:
                cloudpickle.register_pickle_by_value(module)
                registered.append(module)
        _by_value_active = True
        try:
            yield
        finally:
            _by_value_active = False
            for module in registered:
                # The registry may have changed, for example after a module was reloaded.
                if module.__name__ in cloudpickle.list_registry_pickle_by_value():
                    cloudpickle.unregister_pickle_by_value(module)


def wrap_graph(graph: object) -> object:
    """Wrap a Dask graph so that local modules are pickled by value.

    Dask tries plain pickle first, which would send references that the nodes cannot import.
    """
    return _ByValue(graph) if _find_local_modules() else graph


class _ByValue:
    """Forces the use of cloudpickle inside a plain pickle. It unpickles as the wrapped value."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        buffers: list[pickle.PickleBuffer] = []
        with local_modules_by_value():
            data = cloudpickle.dumps(self._value, protocol=5, buffer_callback=buffers.append)
        return _loads, (data, buffers)


def _loads(data: bytes, buffers: list[pickle.PickleBuffer]) -> object:
    return pickle.loads(data, buffers=buffers)  # noqa: S301 - the enclosing graph is also a pickle


@dataclass(frozen=True, slots=True)
class ModuleBundle:
    """The files of local modules, as pairs of relative path and contents."""

    files: tuple[tuple[str, bytes], ...]

    @property
    def data(self) -> bytes:
        """The serialized bundle. Equal sources give equal bytes."""
        return pickle.dumps(self.files, protocol=5)


def bundle_modules(imports: Iterable[str], search_path: Sequence[Path] = ()) -> ModuleBundle | None:
    """Bundle the local modules among `imports` and their transitive imports. Return None if there are none.

    `search_path` takes precedence over ``sys.path``. A package above `MAX_PACKAGE_SIZE` raises `SerializationError`.
    """
    files: dict[str, bytes] = {}
    pending, seen = {name.partition(".")[0] for name in imports}, set[str]()
    while pending:
        name = pending.pop()
        seen.add(name)
        for path, file in _find_sources(name, search_path):
            content = Path(file).read_bytes()
            files[path] = content
            if path.endswith(".py"):
                pending |= {module.partition(".")[0] for module in _find_source_imports(content)} - seen
        pending -= seen
    return ModuleBundle(tuple(sorted(files.items()))) if files else None


def _find_sources(name: str, search_path: Sequence[Path]) -> list[tuple[str, str]]:
    """Return the bundle path and the file system path of each file of a top-level module, if it is local."""
    if name in sys.builtin_module_names or name in sys.stdlib_module_names:
        return []
    try:
        spec = PathFinder.find_spec(name, [*map(str, search_path), *sys.path]) if search_path else None
        if spec is None:
            # The client may not have imported the module itself.
            spec = importlib.util.find_spec(name) if name not in sys.modules else sys.modules[name].__spec__
    except (ImportError, ValueError):
        logger.debug("Cannot locate module %s", name, exc_info=True)
        return []
    if spec is None:
        return []
    if spec.submodule_search_locations:
        directory = Path(next(iter(spec.submodule_search_locations)))
        return _find_package_files(name, directory) if is_local(name, str(directory / "__init__.py")) else []
    if not spec.origin or not spec.origin.endswith(".py") or not is_local(name, spec.origin):
        return []
    return [(f"{name}.py", spec.origin)]


def _find_package_files(name: str, directory: Path) -> list[tuple[str, str]]:
    files, total = [], 0
    for parent, subdirectories, filenames in os.walk(directory):
        subdirectories[:] = sorted(entry for entry in subdirectories if entry not in IGNORED_DIRECTORIES)
        for entry in sorted(filenames):
            file = Path(parent, entry)
            if not file.is_file():
                continue
            total += file.stat().st_size
            if total > MAX_PACKAGE_SIZE:
                raise SerializationError(
                    f"The package `{name}` in {directory} is larger than {format_size(MAX_PACKAGE_SIZE)}. Move its "
                    "data files elsewhere and send them with `mesh.upload`, or install the package on the nodes."
                )
            files.append((f"{name}/{file.relative_to(directory).as_posix()}", str(file)))
    return files


@lru_cache(maxsize=1000)
def _find_source_imports(source: bytes) -> frozenset[str]:
    try:
        code = compile(source, "<module>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    except (SyntaxError, ValueError):
        # The node reports the error when it imports the module.
        return frozenset()
    return find_imports(code)


def activate(data: bytes) -> None:
    """Extract a serialized bundle on a node and put it first on ``sys.path``."""
    if (activated := _activated.get()) is not None:
        activated.append(data)
    digest = hashlib.sha256(data).hexdigest()[:32]
    files: tuple[tuple[str, bytes], ...] = pickle.loads(data)  # noqa: S301 - sent by the job's own user
    names = {path.partition("/")[0].removesuffix(".py") for path, _ in files}
    with _bundle_lock:
        directory = _directories.get(digest) or _extract_bundle(digest, files)
        outdated = [name for name in names if name in sys.modules and digest not in _get_location(sys.modules[name])]
        # A task process resets sys.path before each task.
        if not outdated and sys.path[:1] == [directory]:
            return
        for name in names if outdated else ():
            _unload_module(name)
        _active.update(dict.fromkeys(names, directory))
        unused = set(_directories.values()) - set(_active.values())
        sys.path[:] = [directory, *(path for path in sys.path if path != directory and path not in unused)]
        importlib.invalidate_caches()


def _get_location(module: ModuleType) -> str:
    return str(getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), ""))


@contextmanager
def record_bundles() -> Iterator[list[bytes]]:
    """Yield a list that receives the serialized bundles that the block activates."""
    activated: list[bytes] = []
    token = _activated.set(activated)
    try:
        yield activated
    finally:
        _activated.reset(token)


class WithBundles:
    """Unpickles as `value`, after activating `bundles`. A worker needs them to load the result of a task process."""

    def __init__(self, value: object, bundles: Sequence[bytes]) -> None:
        self._value, self._bundles = value, bundles

    def __reduce__(self) -> tuple[object, ...]:
        # Pickle loads the items of a list in order.
        return operator.getitem, ([*map(_Activation, self._bundles), self._value], -1)

    def __sizeof__(self) -> int:
        from dask.sizeof import sizeof

        size: int = sizeof(self._value)
        return size


class _Activation:
    def __init__(self, bundle: bytes) -> None:
        self._bundle = bundle

    def __reduce__(self) -> tuple[object, ...]:
        return activate, (self._bundle,)


def _extract_bundle(digest: str, files: tuple[tuple[str, bytes], ...]) -> str:
    directory = Path(tempfile.mkdtemp(prefix=f"{_DIRECTORY_PREFIX}{digest}-"))
    for path, content in files:
        target = directory.joinpath(*Path(path).parts)
        if Path(path).is_absolute() or ".." in Path(path).parts:
            raise ValueError(
                f"Cannot extract the uploaded module {path!r}. Its path must be relative and without '..'."
            )
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(content)
    for entry in directory.rglob("*"):
        os.utime(entry, (_EXTRACTION_TIME, _EXTRACTION_TIME))
    if not _directories:
        atexit.register(_remove_bundles)
    _directories[digest] = str(directory)
    _prune_bundles()
    return str(directory)


def _prune_bundles() -> None:
    in_use = set(_active.values())
    for digest, directory in list(_directories.items())[:-1]:  # The newest bundle is about to be activated.
        if len(_directories) > MAX_BUNDLES and directory not in in_use:
            shutil.rmtree(_directories.pop(digest), ignore_errors=True)


def _remove_bundles() -> None:
    for directory in _directories.values():
        shutil.rmtree(directory, ignore_errors=True)


def _unload_module(name: str) -> None:
    """Remove a module and its submodules from ``sys.modules``. Existing references to them remain valid."""
    module = sys.modules.get(name)
    if module is None:
        return
    if name not in _active and (file := getattr(module, "__file__", None)) and _DIRECTORY_PREFIX not in file:
        logger.warning("Using the client's module %s instead of %s", name, file)
    for loaded in list(sys.modules):
        if loaded == name or loaded.startswith(f"{name}."):
            del sys.modules[loaded]


def find_imports(code: CodeType) -> frozenset[str]:
    """Return the module names of all absolute imports in `code` and its nested code objects."""
    imports: set[str] = set()
    pending = [code]
    while pending:
        current = pending.pop()
        pending += [inner for inner in current.co_consts if isinstance(inner, CodeType)]
        if not has_imports(current):
            continue
        instructions = list(dis.get_instructions(current))
        for index, instruction in enumerate(instructions):
            if instruction.opname == "IMPORT_NAME" and not _is_relative(instructions[:index]):
                imports.add(str(instruction.argval))
    return frozenset(imports)


def has_imports(code: CodeType) -> bool:
    """Return whether `code` itself contains an import. This is much faster than disassembling it."""
    return dis.opmap["IMPORT_NAME"] in code.co_code[::2]  # Opcodes and their arguments alternate.


def _is_relative(preceding: Sequence[dis.Instruction]) -> bool:
    """Return whether an import's level, which is loaded two instructions earlier, is positive."""
    constants = [
        instruction.argval for instruction in preceding[-2:] if instruction.opname in {"LOAD_CONST", "LOAD_SMALL_INT"}
    ]
    return bool(constants) and isinstance(constants[0], int) and constants[0] > 0

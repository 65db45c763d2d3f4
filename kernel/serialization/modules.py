"""The sources of the user's own modules, for nodes that run code which imports them.

What a cell *uses* of a local module travels by value (`local_modules`). Code that *imports* one needs a module to
import: its source goes along, with the package that it is part of and the local modules that these import in turn,
as it is on the disk at that moment. On the node it counts before a module of the same name that is installed there.
"""

from __future__ import annotations

import ast
import hashlib
import importlib
import importlib.util
import logging
import os
import pickle
import shutil
import sys
import sysconfig
import tempfile
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from importlib.machinery import PathFinder
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

import cloudpickle

from computemesh.exceptions import SerializationError
from computemesh.placement.filters import format_size

# The user's own modules beside the notebook, which the nodes do not have and which therefore travel by value.


def _installed_folders() -> tuple[str, ...]:
    paths = {sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")}
    return tuple(sorted(f"{Path(path).resolve()}{os.sep}" for path in {*paths, sys.prefix, sys.base_prefix} if path))


_INSTALLED = _installed_folders()
_is_local: dict[tuple[str, str], bool] = {}


def is_local(name: str, file: str) -> bool:
    """Return whether a module called `name` in `file` is the user's own rather than an installed one."""
    if name.partition(".")[0] in {"computemesh", "__main__", "__mp_main__"}:
        return False
    path = str(Path(file).resolve())
    return not path.startswith(_INSTALLED) and not {"site-packages", "dist-packages"} & set(Path(path).parts)


def _local_modules() -> list[ModuleType]:
    found = []
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None)
        if not isinstance(file, str) or not isinstance(module, ModuleType):
            continue
        known = _is_local.get((name, file))
        if known is None:
            known = _is_local[name, file] = is_local(name, file)
        if known and module.__name__ == name:
            found.append(module)
    return found


_registering = threading.RLock()
_depth = 0


@contextmanager
def local_modules_by_value() -> Iterator[None]:
    """Let cloudpickle send what comes from the user's own modules by value within the block.

    Looking for them takes a millisecond: whoever pickles many things does so within one block around all.
    """
    global _depth  # cloudpickle's registry is the process's too; the lock is held throughout
    with _registering:
        if _depth:
            yield
            return
        registered = []
        already = cloudpickle.list_registry_pickle_by_value()
        for module in _local_modules():
            if module.__name__ not in already:
                cloudpickle.register_pickle_by_value(module)
                registered.append(module)
        _depth += 1
        try:
            yield
        finally:
            _depth -= 1
            for module in registered:
                # `%autoreload` and re-imports may have put another module in its place.
                if module.__name__ in cloudpickle.list_registry_pickle_by_value():
                    cloudpickle.unregister_pickle_by_value(module)


def wrap_graph(graph: Any) -> Any:
    """Return a Dask graph in a form that pickles what comes from the user's own modules by value.

    Dask's own pickling prefers plain pickle, which would send such functions as names that the nodes do not know.
    """
    return _ByValue(graph) if _local_modules() else graph


class _ByValue:
    """Something that cloudpickle pickles, even inside a plain pickle; comes back as itself."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        buffers: list[pickle.PickleBuffer] = []
        with local_modules_by_value():
            data = cloudpickle.dumps(self._value, protocol=5, buffer_callback=buffers.append)
        return _loaded, (data, buffers)


def _loaded(data: bytes, buffers: list[Any]) -> Any:
    return pickle.loads(data, buffers=buffers)  # noqa: S301 - as Dask itself unpickles graphs


MAX_PACKAGE_SIZE = 20_000_000
"""Bytes of one package that go along; data files count."""
_SKIPPED = frozenset({"__pycache__", ".git", ".ipynb_checkpoints", "node_modules", ".venv"})
log = logging.getLogger("computemesh.kernel")


@dataclass(frozen=True, slots=True)
class ModuleBundle:
    """Sources of local modules by their paths, relative to an entry of ``sys.path``."""

    files: tuple[tuple[str, bytes], ...]

    @property
    def data(self) -> bytes:
        """It as bytes, the same for the same sources."""
        return pickle.dumps(self.files, protocol=5)


def bundle_modules(imports: Iterable[str], search_path: Sequence[Path] = ()) -> ModuleBundle | None:
    """Return the sources of the local ones among the imported modules, and of what they import; None without any.

    `beside` are folders to search before this process's own path: those of a notebook that is not run here.

    Raises:
        SerializationError: a package is too big, named.
    """
    found: dict[str, bytes] = {}
    waiting, seen = {name.partition(".")[0] for name in imports}, set[str]()
    while waiting:
        name = waiting.pop()
        seen.add(name)
        for path, file in _sources(name, search_path):
            content = Path(file).read_bytes()
            found[path] = content
            if path.endswith(".py"):
                waiting |= {each.partition(".")[0] for each in _imports_in(content)} - seen
        waiting -= seen
    return ModuleBundle(tuple(sorted(found.items()))) if found else None


def _sources(name: str, beside: Sequence[Path]) -> list[tuple[str, str]]:
    """Return the files of the local top-level module `name`: its path relative to its folder, and where it is."""
    if name in sys.builtin_module_names or name in sys.stdlib_module_names:
        return []
    try:
        spec = PathFinder.find_spec(name, [*map(str, beside), *sys.path]) if beside else None
        if spec is None:
            # The file that an import would find now, also when the notebook has not imported it yet.
            spec = importlib.util.find_spec(name) if name not in sys.modules else sys.modules[name].__spec__
    except (ImportError, ValueError):
        return []
    if spec is None:
        return []
    if spec.submodule_search_locations:
        folder = Path(next(iter(spec.submodule_search_locations)))
        return _package(name, folder) if is_local(name, str(folder / "__init__.py")) else []
    if not spec.origin or not spec.origin.endswith(".py") or not is_local(name, spec.origin):
        return []
    return [(f"{name}.py", spec.origin)]


def _package(name: str, folder: Path) -> list[tuple[str, str]]:
    found, total = [], 0
    for where, folders, files in os.walk(folder):
        folders[:] = sorted(each for each in folders if each not in _SKIPPED)
        for each in sorted(files):
            file = Path(where, each)
            if not file.is_file():
                continue
            total += file.stat().st_size
            if total > MAX_PACKAGE_SIZE:
                raise SerializationError(
                    f"The package `{name}` in {folder} is more than {format_size(MAX_PACKAGE_SIZE)} with its data files: "
                    "keep data elsewhere (`mesh.upload` sends files), or install the package on the nodes"
                )
            found.append((f"{name}/{file.relative_to(folder).as_posix()}", str(file)))
    return found


@lru_cache(maxsize=1000)
def _imports_in(source: bytes) -> frozenset[str]:
    try:
        tree = compile(source, "<module>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    except (SyntaxError, ValueError):
        # It fails on the node as it would here, when it is imported.
        return frozenset()
    return find_imports(tree)


# ---------------------------------------------------------------- on the node

_lock = threading.Lock()
_active: dict[str, tuple[str, str]] = {}
"""For each top-level name the bundle's digest and the folder it was imported from."""
_directories: dict[str, str] = {}
"""Where each bundle was unpacked, by its digest; a process has few."""
MAX_BUNDLES = 8


def activate(data: bytes) -> None:
    """Let imports in this process find the modules of a bundle, before any of the same name."""
    digest = hashlib.sha256(data).hexdigest()
    files: tuple[tuple[str, bytes], ...] = pickle.loads(data)  # noqa: S301 - sent by the job's own user
    names = {path.partition("/")[0].removesuffix(".py") for path, _ in files}
    with _lock:
        if all(_active.get(name, ("", ""))[0] == digest for name in names):
            return
        folder = _directories.get(digest) or _unpacked(digest, files)
        for name in names:
            _forget_module(name, folder)
            _active[name] = (digest, folder)
        sys.path[:] = [folder, *(each for each in sys.path if each != folder and each not in _stale())]
        importlib.invalidate_caches()


def _unpacked(digest: str, files: tuple[tuple[str, bytes], ...]) -> str:
    folder = Path(tempfile.mkdtemp(prefix="mesh-modules-"))
    for path, content in files:
        target = folder.joinpath(*Path(path).parts)
        if Path(path).is_absolute() or ".." in Path(path).parts:
            raise ValueError(f"A module cannot be put at {path!r}")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(content)
    _directories[digest] = str(folder)
    _remove_old()
    return str(folder)


def _remove_old() -> None:
    import atexit

    if len(_directories) == 1:
        atexit.register(_remove_all)
    in_use = {where for _, where in _active.values()}
    for digest, folder in list(_directories.items())[:-1]:
        if len(_directories) > MAX_BUNDLES and folder not in in_use:
            shutil.rmtree(_directories.pop(digest), ignore_errors=True)


def _remove_all() -> None:
    for folder in _directories.values():
        shutil.rmtree(folder, ignore_errors=True)


def _stale() -> set[str]:
    """Return the folders on ``sys.path`` from which nothing is imported any more."""
    return set(_directories.values()) - {folder for _, folder in _active.values()}


def _forget_module(name: str, folder: str) -> None:
    """Let `name` be imported anew; what was imported before lives on in what uses it."""
    module = sys.modules.get(name)
    where = str(getattr(module, "__file__", "") or "")
    if module is None:
        return
    if name not in _active and where:
        log.warning("Module %s comes from the notebook, not from %s on this node", name, where)
    for each in [each for each in sys.modules if each == name or each.startswith(f"{name}.")]:
        del sys.modules[each]


def find_imports(code: CodeType) -> frozenset[str]:
    """Return the full names of the modules that `code`, and the code inside it, imports absolutely."""
    import dis

    found: set[str] = set()
    waiting = [code]
    while waiting:
        each = waiting.pop()
        waiting += [inner for inner in each.co_consts if isinstance(inner, CodeType)]
        if not has_imports(each):
            continue
        steps = list(dis.get_instructions(each))
        for number, step in enumerate(steps):
            if step.opname == "IMPORT_NAME" and not _is_relative(steps[:number]):
                found.add(str(step.argval))
    return frozenset(found)


def has_imports(code: CodeType) -> bool:
    import opcode

    # Reading instructions is slow, and few functions import; the code's bytes say at once that one does not.
    return opcode.opmap["IMPORT_NAME"] in code.co_code[::2]


def _is_relative(before: Sequence[Any]) -> bool:
    """Return whether the import's level, the constant loaded before its list of names, is above 0."""
    constants = [step.argval for step in before[-2:] if step.opname in {"LOAD_CONST", "LOAD_SMALL_INT"}]
    return bool(constants) and isinstance(constants[0], int) and constants[0] > 0

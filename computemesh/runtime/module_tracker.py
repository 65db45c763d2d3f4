"""Track the modules that tasks import, so that a reused process never runs outdated code."""

from __future__ import annotations

import importlib
import os
import sys
import sysconfig
import time
from pathlib import Path

_STANDARD_LIBRARY = tuple(f"{sysconfig.get_path(name)}{os.sep}" for name in ("stdlib", "platstdlib"))
_PACKAGE_DIRECTORIES = frozenset({"site-packages", "dist-packages"})
_CLOCK_TOLERANCE = 0.05
"""Seconds. The kernel sets modification times from a clock that lags by one tick."""

FileVersion = tuple[int, int, int]
"""A file's inode, size and modification time in nanoseconds."""


class ModuleTracker:
    """Unloads the user's local modules when they may be outdated. Installed packages stay imported."""

    def __init__(self) -> None:
        self._known = set(sys.modules)
        self._local: dict[str, tuple[str, FileVersion | None]] = {}
        """The file of each local module, and the imported version. None means that the version is unknown."""
        self._path: list[str] = []
        self._start_time = 0.0

    def start_task(self, path: list[str]) -> None:
        """Set ``sys.path``. Unload all local modules if `path` or one of their files has changed."""
        self._start_time = time.time()
        sys.path[:] = path
        unchanged = (version and version == _read_version(file) for file, version in self._local.values())
        if path == self._path and all(unchanged):
            return
        # An unchanged module may hold objects of a changed one.
        for name in self._local:
            sys.modules.pop(name, None)
        self._known -= self._local.keys()
        self._local, self._path = {}, path
        importlib.invalidate_caches()

    def finish_task(self) -> list[str]:
        """Record and return the names of the modules that the task has imported."""
        if sys.modules.keys() == self._known:
            return []
        modules = sys.modules.copy()
        imported = [name for name in modules if name not in self._known]
        self._known = set(modules)
        for name in imported:
            if file := _find_local_file(name, modules[name]):
                version = _read_version(file)
                # A file that changed during the task may have changed after the import.
                is_known = version is not None and version[2] / 1e9 < self._start_time - _CLOCK_TOLERANCE
                self._local[name] = file, version if is_known else None
        return imported


def _find_local_file(name: str, module: object) -> str:
    """Return the source file or directory of a module that is not installed, or else an empty string."""
    try:
        attributes = object.__getattribute__(module, "__dict__")  # `getattr` would load a lazy module.
        file = attributes.get("__file__") or next(iter(attributes.get("__path__", ())), "")
    except Exception:  # sys.modules can hold any object
        return ""
    if not isinstance(file, str) or name.partition(".")[0] == "computemesh" or file.startswith(_STANDARD_LIBRARY):
        return ""
    path = Path(file)
    # Python cannot import an extension module twice. A relative path is a placeholder of a generated module.
    can_reload = path.is_absolute() and path.suffix not in (".so", ".pyd")
    return file if can_reload and _PACKAGE_DIRECTORIES.isdisjoint(path.parts) else ""


def _read_version(file: str) -> FileVersion | None:
    try:
        status = os.stat(file)  # noqa: PTH116 - this runs for each module and task
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns

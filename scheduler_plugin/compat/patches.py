"""Reversible patches on individual objects. Dask's classes, and thus other schedulers in the process, are unchanged."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any


class PatchSet(ExitStack):
    """A stack of patches and cleanup callbacks. `close` undoes them in reverse order."""

    def __init__(self) -> None:
        super().__init__()
        self._patched: set[tuple[int, str]] = set()

    def patch_method(self, instance: object, name: str, replacement: Callable[..., object]) -> None:
        """Shadow a method with an instance attribute, which adds no overhead to calls."""
        self.patch_handler(vars(instance), name, replacement)

    def patch_handler(self, table: dict[str, Any], name: str, replacement: Callable[..., object]) -> None:
        """Replace an entry of a handler table. Dask fills these with bound methods, so they bypass `patch_method`."""
        if (id(table), name) in self._patched:
            raise RuntimeError(f"{name!r} is already patched. Add a listener to the existing patch instead.")
        self._patched.add((id(table), name))
        original = table.get(name)
        table[name] = replacement

        @self.callback
        def restore() -> None:
            if table.get(name) is not replacement:
                return  # Another plugin has patched this name since.
            if original is None:
                del table[name]
            else:
                table[name] = original

"""Post-import hooks, which integrate with a library without the cost of importing it."""

from __future__ import annotations

from collections.abc import Callable
from threading import Event

from wrapt import register_post_import_hook


def when_imported(name: str, callback: Callable[[], None]) -> Callable[[], None]:
    """Call `callback` after the module `name` is imported, or immediately if it already is.

    Return a function that cancels the hook.
    """
    cancelled = Event()  # wrapt cannot unregister a hook.
    register_post_import_hook(lambda _module: None if cancelled.is_set() else callback(), name)
    return cancelled.set

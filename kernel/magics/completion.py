"""Tab completion for ``%%mesh`` and ``%mesh``."""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from IPython.core.completer import CompletionContext
    from IPython.core.interactiveshell import InteractiveShell

logger = logging.getLogger(__name__)

CACHE_TTL = 10.0  # seconds
FETCH_TIMEOUT = 0.25
"""Seconds that a completion request waits for the cache to refresh."""


@dataclass(frozen=True, slots=True)
class MeshNames:
    """Pool, node and site names of the mesh."""

    pools: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()
    sites: tuple[str, ...] = ()


class MeshNamesCache:
    """Cache that refreshes in the background, so that an unresponsive driver cannot block completion."""

    def __init__(self, fetch: Callable[[], MeshNames]) -> None:
        self._fetch = fetch
        self._names = MeshNames()
        self._last_fetch = float("-inf")
        self._fetched = threading.Event()
        self._lock = threading.Lock()

    def get(self) -> MeshNames:
        """Return the cached names, waiting up to `FETCH_TIMEOUT` for a refresh."""
        with self._lock:
            if time.monotonic() - self._last_fetch > CACHE_TTL:
                self._last_fetch = time.monotonic()
                self._fetched.clear()
                threading.Thread(target=self._refresh, name="computemesh-completion", daemon=True).start()
        self._fetched.wait(FETCH_TIMEOUT)
        return self._names

    def _refresh(self) -> None:
        try:
            self._names = self._fetch()
        except Exception:
            logger.debug("Could not fetch names for completion", exc_info=True)
            self._names = MeshNames()
        finally:
            self._fetched.set()


def fetch_mesh_names() -> MeshNames:
    """Fetch names from the connected mesh, or else from the driver's API. Never opens a Dask connection."""
    connection = sys.modules.get("computemesh.kernel.client.connection")
    mesh = connection._current if connection is not None else None
    if mesh is None:
        from computemesh.kernel.display.reports import fetch_nodes
        from computemesh.security.credentials import find_identity

        rows = fetch_nodes(find_identity())
    elif mesh.local or mesh.closed:
        return MeshNames()
    else:
        rows = mesh.nodes()
    return MeshNames(
        tuple(sorted({pool for row in rows for pool in row.pools})),
        rows.names,
        tuple(sorted({row.site for row in rows if row.site})),
    )


def get_completions(
    text: str, token: str, namespace: Mapping[str, Any], get_mesh_names: Callable[[], MeshNames]
) -> Sequence[str] | None:
    """Return completions for `token`, or None to leave it to IPython. `text` is the input up to the cursor."""
    line = text.rsplit("\n", 1)[-1]
    start = line.lstrip()
    if not start.startswith(("%%mesh ", "%mesh ")):
        return None
    words = line[: len(line) - len(token)].split()
    if start.startswith("%mesh "):
        return _complete_line_magic(words, token)
    before = words[-1] if words else ""
    if token.startswith("-"):
        # Imported lazily to keep kernel startup fast.
        from computemesh.kernel.magics.arguments import list_options

        return _filter_by_prefix(list_options(), token)
    candidates: Sequence[str] | None = None
    if before == "--pool":
        candidates = get_mesh_names().pools
    elif _last_option(words) in {"--input", "--return"}:
        candidates = ["none", *(name for name in namespace if not name.startswith("_"))]
    elif _last_option(words) == "--where":
        from computemesh.kernel.magics.arguments import WHERE_VARIABLES

        mesh_names = get_mesh_names()
        candidates = [
            *WHERE_VARIABLES,
            *(f"'{candidate}'" for candidate in (*mesh_names.nodes, *mesh_names.sites, *mesh_names.pools)),
        ]
        token = token.lstrip('"(')
    return None if candidates is None else _filter_by_prefix(candidates, token)


def _last_option(words: Sequence[str]) -> str:
    return next((word for word in reversed(words) if word.startswith("--")), "")


def _complete_line_magic(words: Sequence[str], token: str) -> Sequence[str] | None:
    if len(words) == 1:
        from computemesh.kernel.magics.line import COMMANDS

        return _filter_by_prefix(COMMANDS, token)
    handles = sys.modules.get(f"{__package__}.handle")  # No job exists before this module is imported.
    if words[1] in {"cancel", "task", "why"} and handles is not None:
        jobs = handles.list_cell_jobs()
        return _filter_by_prefix([str(job.number) for job in jobs if words[1] != "cancel" or not job.done()], token)
    return None


def _filter_by_prefix(candidates: Sequence[str] | Mapping[str, Any], token: str) -> list[str]:
    return [candidate for candidate in candidates if candidate.startswith(token)]


def create_matcher(shell: InteractiveShell, cache: MeshNamesCache) -> Any:
    """Create a custom matcher for ``IPCompleter``."""
    from IPython.core.completer import SimpleCompletion, context_matcher

    @context_matcher(identifier="computemesh")
    def mesh_matcher(context: CompletionContext) -> dict[str, Any]:
        before = context.full_text[: _cursor_offset(context)]
        line = before.rsplit("\n", 1)[-1]
        # IPython tokenizes Python syntax, but magic arguments are separated by spaces.
        token = "" if not line or line[-1].isspace() else line.split()[-1].rsplit(",", 1)[-1]
        candidates = get_completions(before, token, shell.user_ns, cache.get)
        if candidates is None:
            return {"completions": []}
        token = token.lstrip('"(') if not token.startswith("-") else token
        return {
            "completions": [SimpleCompletion(text=candidate, type="mesh") for candidate in candidates],
            "matched_fragment": token,
            # Hide the results of other matchers.
            "suppress": bool(candidates),
        }

    return mesh_matcher


def _cursor_offset(context: CompletionContext) -> int:
    lines = context.full_text.split("\n")
    return sum(len(line) + 1 for line in lines[: context.cursor_line]) + int(context.cursor_position)

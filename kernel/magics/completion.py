"""Completes the lines of ``%%mesh`` and ``%mesh``: options, pools, nodes, facts and the notebook's names.

What the mesh has is asked for in the background and remembered; a Tab never waits for a driver that does not answer.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

CACHE_TTL = 10.0
FETCH_TIMEOUT = 0.25
"""How long the first Tab waits for an answer that is on its way."""


@dataclass(frozen=True, slots=True)
class MeshNames:
    """What is known of the mesh."""

    pools: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()
    sites: tuple[str, ...] = ()


class MeshNamesCache:
    """The newest answer about pools and nodes, renewed in the background."""

    def __init__(self, fetch: Callable[[], MeshNames]) -> None:
        self._fetch = fetch
        self._names = MeshNames()
        self._last_fetch = float("-inf")
        self._fetched = threading.Event()
        self._lock = threading.Lock()

    def get(self) -> MeshNames:
        """Return what is known, after at most `PATIENCE_SECONDS`."""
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
        except Exception:  # no mesh, or one that does not answer: there is nothing to complete
            self._names = MeshNames()
        finally:
            self._fetched.set()


def fetch_mesh_names() -> MeshNames:
    """Ask the mesh that is connected, before the first cell the driver that is known here; connects nobody to Dask.

    Raises:
        ComputeMeshError: no mesh is known here, or it does not answer.
    """
    connection = sys.modules.get("computemesh.kernel.client.connection")
    mesh = connection._current if connection is not None else None
    if mesh is None:
        from computemesh.kernel.display.reports import fetch_nodes
        from computemesh.security.credentials import find_identity, home_directory

        rows = fetch_nodes(find_identity(home_directory(None)))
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
    """Return what may stand where `token` is being typed; None when the line is not ours.

    `text` is everything before the cursor, `names` are the notebook's.
    """
    line = text.rsplit("\n", 1)[-1]
    start = line.lstrip()
    if not start.startswith(("%%mesh ", "%mesh ")):
        return None
    words = line[: len(line) - len(token)].split()
    if start.startswith("%mesh "):
        return _complete_line_magic(words, token)
    before = words[-1] if words else ""
    if token.startswith("-"):
        # Imported at the first Tab: a kernel loads this module at its start.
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
    """Return the option that the next word belongs to; several words may follow one option."""
    return next((word for word in reversed(words) if word.startswith("--")), "")


def _complete_line_magic(words: Sequence[str], token: str) -> Sequence[str] | None:
    if len(words) == 1:
        from computemesh.kernel.magics.line import COMMANDS

        return _filter_by_prefix(COMMANDS, token)
    handles = sys.modules.get(f"{__package__}.handle")
    if words[1] in {"cancel", "task", "why"} and handles is not None:
        jobs = handles.list_cell_jobs
        return _filter_by_prefix([str(job.number) for job in jobs() if words[1] != "cancel" or not job.done()], token)
    return None


def _filter_by_prefix(candidates: Sequence[str] | Mapping[str, Any], token: str) -> list[str]:
    return [candidate for candidate in candidates if candidate.startswith(token)]


def create_matcher(shell: Any, cache: MeshNamesCache) -> Any:
    """Return a matcher for IPython's completer."""
    from IPython.core.completer import SimpleCompletion, context_matcher

    @context_matcher(identifier="computemesh")
    def mesh_matcher(context: Any) -> dict[str, Any]:
        before = context.full_text[: _cursor_offset(context)]
        line = before.rsplit("\n", 1)[-1]
        # IPython cuts tokens where Python does; ours end at spaces.
        token = "" if not line or line[-1].isspace() else line.split()[-1].rsplit(",", 1)[-1]
        candidates = get_completions(before, token, shell.user_ns, cache.get)
        if candidates is None:
            return {"completions": []}
        token = token.lstrip('"(') if not token.startswith("-") else token
        return {
            "completions": [SimpleCompletion(text=candidate, type="mesh") for candidate in candidates],
            "matched_fragment": token,
            # Beside our options Python's own names only confuse.
            "suppress": bool(candidates),
        }

    return mesh_matcher


def _cursor_offset(context: Any) -> int:
    lines = context.full_text.split("\n")
    return sum(len(line) + 1 for line in lines[: context.cursor_line]) + int(context.cursor_position)

"""Gives a new scheduler the state of its predecessor that the driver does not have."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection

from dask.typing import Key
from distributed import Worker, WorkerPlugin
from distributed.protocol.serialize import ToPickle

from computemesh.node_agent.worker.env_vars import EnvVarsPlugin
from computemesh.protocol.dask_extensions import MAX_FORGOTTEN_KEYS, NOTE_FORGOTTEN_OP, NOTE_RELEASES_OP, RECALL_OP


class RecallPlugin(WorkerPlugin):
    """Handles `NOTE_RELEASES_OP`, `NOTE_FORGOTTEN_OP` and `RECALL_OP`."""

    name = "computemesh-recall"

    def setup(self, worker: Worker) -> None:
        """Register the handlers."""
        self._worker = worker
        self._releases: object = {}
        self._forgotten: deque[tuple[Key, int]] = deque(maxlen=MAX_FORGOTTEN_KEYS)
        worker.handlers |= {NOTE_RELEASES_OP: self._note_releases, RECALL_OP: self._recall}
        worker.stream_handlers[NOTE_FORGOTTEN_OP] = self._note_forgotten

    def _note_forgotten(self, keys: Collection[Key], run_id: int) -> None:
        self._forgotten.extend((key, run_id) for key in keys)

    def _note_releases(self, releases: object) -> None:
        self._releases = releases

    def _recall(self) -> dict[str, object]:
        plugins = self._worker.plugins
        (variables,) = (plugin.variables for plugin in plugins.values() if isinstance(plugin, EnvVarsPlugin))
        return {
            "releases": ToPickle(self._releases),
            "forgotten": ToPickle(list(self._forgotten)),
            "variables": ToPickle(variables),
            "plugins": list(plugins),
        }

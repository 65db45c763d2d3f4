"""Gives a new scheduler the state of its predecessor that the driver does not have."""

from __future__ import annotations

from distributed import Worker, WorkerPlugin
from distributed.protocol.serialize import ToPickle

from computemesh.node_agent.worker.env_vars import EnvVarsPlugin
from computemesh.protocol.dask_extensions import NOTE_RELEASES_OP, RECALL_OP


class RecallPlugin(WorkerPlugin):
    """Handles `NOTE_RELEASES_OP` and `RECALL_OP`."""

    name = "computemesh-recall"

    def setup(self, worker: Worker) -> None:
        """Register the handlers."""
        self._worker = worker
        self._releases: object = {}
        worker.handlers |= {NOTE_RELEASES_OP: self._note_releases, RECALL_OP: self._recall}

    def _note_releases(self, releases: object) -> None:
        self._releases = releases

    def _recall(self) -> dict[str, object]:
        plugins = self._worker.plugins
        (variables,) = (plugin.variables for plugin in plugins.values() if isinstance(plugin, EnvVarsPlugin))
        return {"releases": ToPickle(self._releases), "variables": ToPickle(variables), "plugins": list(plugins)}

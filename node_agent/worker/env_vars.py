"""Applies the cluster's environment variables to the worker process. Task processes receive them with each task."""

from __future__ import annotations

from distributed import Worker, WorkerPlugin

from computemesh.protocol.dask_extensions import SET_ENV_VARS_OP
from computemesh.runtime import env_vars


class EnvVarsPlugin(WorkerPlugin):
    """Handles `SET_ENV_VARS_OP`, which arrives both on the stream and as an RPC."""

    name = "computemesh-env-vars"

    def setup(self, worker: Worker) -> None:
        """Register the handlers."""
        self.variables = env_vars.EnvVars()
        worker.handlers[SET_ENV_VARS_OP] = worker.stream_handlers[SET_ENV_VARS_OP] = self._set

    def _set(self, variables: env_vars.EnvVars) -> None:
        if variables.version > self.variables.version:
            self.variables = variables
            env_vars.apply(variables.values)

"""The public function that passes environment variables and secrets to tasks."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping

from computemesh.environments.forwarding import parse_variables
from computemesh.exceptions import RequestRejectedError
from computemesh.kernel.client.connection import get_mesh
from computemesh.kernel.client.dask_client import MeshClient
from computemesh.runtime import env_vars


def set_env_vars(variables: Mapping[str, str | None] | Iterable[str] | str) -> None:
    """Set environment variables, such as cloud credentials, for all later tasks of your cluster.

    The values are sent over TLS and are kept in the memory of your scheduler and workers, including workers that start
    later. The driver does not receive them. They apply to every kernel that shares the cluster, until it stops.

    Parameters
    ----------
    variables : str, iterable of str, or mapping
        Names or patterns such as ``"AWS_*"``, whose current values are copied from this process. A mapping gives the
        values instead, and None as a value removes a variable.

    Raises
    ------
    ConfigurationError
        If a name is invalid, is reserved, or matches no variable of this process, or if a value is not a string.
    RequestRejectedError
        If this is a task, or the connection is to a Dask cluster outside a mesh.

    Notes
    -----
    The setting ``notebook.env-vars`` forwards variables without a call. The administrator of a node that runs your
    tasks can read the values. A value that a task prints appears in the task's log.

    Examples
    --------
    >>> mesh.set_env_vars(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"])  # doctest: +SKIP
    >>> mesh.set_env_vars({"HF_TOKEN": getpass.getpass()})  # doctest: +SKIP
    """
    values = parse_variables(variables, os.environ)
    mesh = get_mesh()
    if mesh.local:
        env_vars.apply(values)  # Tasks run in this process.
    elif mesh.cluster is not None:
        mesh.cluster.session.env_vars.update(values)
        if isinstance(client := mesh.client, MeshClient):
            client.send_env_vars(force=values)
        else:
            mesh.cluster.send_env_vars()
    else:
        raise RequestRejectedError(
            "set_env_vars() needs a cluster on a mesh, and cannot be called in a task. On another Dask cluster, "
            "register the plugin `distributed.Environ`."
        )

"""JupyterLab integration: the ``mesh lab`` command, the Jupyter server extension and the dashboard.

The dashboard's sources are in ``ui/``. The prebuilt extension is in ``labextension/``.
"""

from __future__ import annotations


def _jupyter_server_extension_points() -> list[dict[str, object]]:
    """Return the server extensions for Jupyter to load."""
    from computemesh.jupyterlab_ext.app import MeshExtension

    return [{"module": "computemesh.jupyterlab_ext.app", "app": MeshExtension}]

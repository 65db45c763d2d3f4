"""The dashboard link and the HTML summary of a Dask client that is connected to a mesh."""

from __future__ import annotations

from collections.abc import Mapping
from html import escape
from typing import Any

from dask.utils import format_bytes

from computemesh.exceptions import DriverError
from computemesh.net.address import driver_url
from computemesh.net.api_client import DriverClient
from computemesh.net.leader import get_drivers
from computemesh.security.credentials import Identity
from computemesh.utils.errors import log_and_suppress


def dashboard_url(identity: Identity) -> str:
    """Return the dashboard's URL, which contains no secret. Use the default URL if the driver is unreachable."""
    with log_and_suppress(DriverError, OSError):  # OSError: a closed `LocalMesh` has removed the certificate.
        return str(DriverClient(identity, timeout=2).get("/v1/browser")["address"])
    return f"{driver_url(get_drivers(identity).leader)}/ui/"


def client_html(user: str, cluster: str, status: str, url: str, info: Mapping[str, Any]) -> str:
    """Render a client and its ``scheduler_info`` as a table. Notebooks save `url`, so it must not contain a secret."""
    rows = {"User": escape(user), "Cluster": escape(cluster), "Status": escape(status)}
    if info:
        rows["Scheduler"] = escape(info["address"])
        rows["Workers"] = escape(str(info["n_workers"]))
        rows["Threads"] = escape(str(info["total_threads"]))
        rows["Memory"] = format_bytes(info["total_memory"])
    rows["Dashboard"] = (
        f'<a href="{escape(url)}" target="_blank" rel="noopener">{escape(url)}</a><br>'
        "To sign in, open the link from <code>print(client.dashboard_link)</code>."
    )
    body = "".join(
        f'<tr><th scope="row">{name}</th><td style="text-align: left">{value}</td></tr>' for name, value in rows.items()
    )
    return f"<p><b>ComputeMesh client</b></p><table>{body}</table>"

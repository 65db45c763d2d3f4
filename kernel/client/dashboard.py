"""The dashboard link and the HTML summary of a Dask client that is connected to a mesh."""

from __future__ import annotations

from collections.abc import Mapping
from html import escape
from typing import Any

from dask.utils import format_bytes

from computemesh.exceptions import DriverError
from computemesh.net.address import driver_url
from computemesh.net.api_client import DriverClient
from computemesh.security.credentials import Identity


def dashboard_url(identity: Identity) -> str:
    """Return the dashboard's URL, which contains no secret.

    Parameters
    ----------
    identity : Identity
        The logged-in user.

    Returns
    -------
    str
        The URL that the driver advertises, or the default URL if the driver does not answer.
    """
    try:
        return str(DriverClient(identity, timeout=2).get("/v1/browser")["address"])
    except (DriverError, OSError):  # OSError: a closed `LocalMesh` has removed the certificate.
        return f"{driver_url(identity.driver)}/ui/"


def sign_in_url(identity: Identity) -> str:
    """Return a dashboard URL that signs one browser in, once and within ten minutes.

    Parameters
    ----------
    identity : Identity
        The logged-in user. A task's delegated identity gets `dashboard_url`, because task output is logged on nodes.

    Returns
    -------
    str
        A new URL for each call.

    Raises
    ------
    DriverError
        If the driver is unreachable or rejects the identity.
    """
    if identity.delegated:
        return dashboard_url(identity)
    return DriverClient(identity).sign_in_url()


def client_html(user: str, status: str, url: str, info: Mapping[str, Any]) -> str:
    """Render the summary of a client.

    Parameters
    ----------
    user : str
        The user's name.
    status : str
        The client's status, such as ``"running"``.
    url : str
        The dashboard's URL. Notebooks save it, so it must not contain a secret.
    info : Mapping
        The result of ``Client.scheduler_info``, or an empty mapping if the client is not connected.

    Returns
    -------
    str
        An HTML table.
    """
    rows = {"User": escape(user), "Status": escape(status)}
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

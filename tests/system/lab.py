"""Helpers for browser tests."""

from __future__ import annotations

import datetime
import re
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from computemesh.security.certificates import Role, certificate_pem, create_ca, create_csr, generate_key, key_pem, sign
from computemesh.testing import MeshHarness


def barriers(page: Any) -> list[str]:
    """Return what axe-core finds in the mesh's views that keeps people out, in light and in dark."""
    from axe_playwright_python.sync_playwright import Axe

    found = []
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        # JupyterLab loads the other theme; the page of its own has both.
        page.wait_for_function("(light) => [undefined, light].includes(document.body.dataset.jpThemeLight)",
                               arg=str(scheme == "light").lower())  # fmt: skip
        report = Axe().run(page, context=".jp-Mesh")
        found += [f"{scheme}: {report.generate_report()}"] if report.violations_count else []
    return found


def log_in(cluster: MeshHarness, home: Path) -> None:
    """Log in as a user, once."""
    if not (home / "user").exists():
        cluster.login("lab-user", home)


def show_panel(page: Any) -> Any:
    page.get_by_role("tab", name="Mesh").click()
    panel = page.get_by_role("region", name="Mesh", exact=True)
    panel.wait_for(state="visible")
    return panel


def show_all(page: Any) -> Any:
    show_panel(page).get_by_role("button", name="Show all of the mesh").click()
    return page.get_by_role("tabpanel", name="Mesh")


def row(panel: Any, name: str, *words: str) -> Any:
    return panel.get_by_role("row", name=re.compile(rf"^{name}\b.*" + ".*".join(words)))


def ordered(panel: Any, name: str, sure: str) -> None:
    """Press an order's button, and say that it is meant."""
    panel.get_by_role("button", name=re.compile(name)).click()
    panel.get_by_role("button", name=sure).click()


def answer_to(url: str, method: str = "GET", body: bytes = b"{}", **headers: str) -> tuple[int, str]:
    """Return the status and text that a request gets, without a browser's help or hindrance."""
    request = urllib.request.Request(url, body if method == "POST" else None, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=20) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def read(url: str, headers: dict[str, str]) -> bytes:
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=20) as response:
        return response.read()


def known_certificate(folder: Path, port: int) -> tuple[str, ...]:
    """Make a certificate for localhost, as from an authority that browsers know; return what `mesh up` is given."""
    now = datetime.datetime.now(datetime.UTC)
    authority, key = create_ca(now), generate_key()
    made = sign(authority, create_csr(key, "page"), Role.USER, "page", ["localhost"], now, datetime.timedelta(days=1))
    for name, content in (("authority", authority[1]), ("page", made)):
        (folder / f"{name}.crt").write_bytes(certificate_pem(content))
    (folder / "page.key").write_bytes(key_pem(key))
    return "--ui-cert", str(folder / "page.crt"), "--ui-key", str(folder / "page.key"), "--ui-port", str(port)

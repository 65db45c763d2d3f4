"""Helpers for browser tests."""

from __future__ import annotations

import datetime
import re
import urllib.error
import urllib.request
from pathlib import Path

from playwright.sync_api import Locator, Page

from computemesh.security.certificates import Role, certificate_pem, create_ca, create_csr, generate_key, key_pem, sign
from computemesh.testing import MeshHarness


def accessibility_violations(page: Page) -> list[str]:
    """Return axe-core's reports for the dashboard in the light and dark themes."""
    from axe_playwright_python.sync_playwright import Axe

    reports = []
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        # JupyterLab loads themes asynchronously. The standalone page switches immediately.
        page.wait_for_function("(light) => [undefined, light].includes(document.body.dataset.jpThemeLight)",
                               arg=str(scheme == "light").lower())  # fmt: skip
        report = Axe().run(page, context=".jp-Mesh")
        reports += [f"{scheme}: {report.generate_report()}"] if report.violations_count else []
    return reports


def log_in(cluster: MeshHarness, home: Path) -> None:
    """Log in as a regular user, unless already logged in."""
    if not (home / "user").exists():
        cluster.login("lab-user", home)


def show_panel(page: Page) -> Locator:
    """Open the sidebar for a user who prefers the node table to the map."""
    page.evaluate("localStorage.setItem('computemesh-node-view', 'table')")
    page.get_by_role("tab", name="Mesh").click()
    panel = page.get_by_role("region", name="Mesh", exact=True)
    panel.wait_for(state="visible")
    return panel


def open_in_main_area(page: Page) -> Locator:
    show_panel(page).get_by_role("button", name="Open in main area").click()
    return page.get_by_role("tabpanel", name="Mesh")


def row(panel: Locator | Page, name: str, *words: str) -> Locator:
    return panel.get_by_role("row", name=re.compile(rf"^{name}\b.*" + ".*".join(words)))


def click_and_confirm(panel: Locator | Page, name: str, confirmation: str) -> None:
    """Click an action button, then its confirmation."""
    panel.get_by_role("button", name=re.compile(name)).click()
    panel.get_by_role("button", name=confirmation).click()


def http_request(url: str, method: str = "GET", body: bytes = b"{}", **headers: str) -> tuple[int, str]:
    """Send a request without a browser. Return the response's status and text."""
    request = urllib.request.Request(url, body if method == "POST" else None, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=20) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def read(url: str, headers: dict[str, str]) -> bytes:
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=20) as response:
        return response.read()


def create_ui_certificate(directory: Path, port: int) -> tuple[str, ...]:
    """Create a localhost certificate from a separate CA. Return the `mesh up` options that use it."""
    now = datetime.datetime.now(datetime.UTC)
    authority, key = create_ca(now), generate_key()
    certificate = sign(
        authority, create_csr(key, "page"), Role.USER, "page", ["localhost"], now, datetime.timedelta(days=1)
    )
    for name, content in (("authority", authority[1]), ("page", certificate)):
        (directory / f"{name}.crt").write_bytes(certificate_pem(content))
    (directory / "page.key").write_bytes(key_pem(key))
    return "--ui-cert", str(directory / "page.crt"), "--ui-key", str(directory / "page.key"), "--ui-port", str(port)

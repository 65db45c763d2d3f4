"""A real JupyterLab server and a headless Chromium. Requires JupyterLab, Playwright and Chromium."""

from __future__ import annotations

import json
import secrets
import shutil
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from computemesh.security.credentials import HOME_VARIABLE
from computemesh.testing.processes import ProcessGroup
from computemesh.testing.waiting import DEFAULT_TIMEOUT, wait_for

BASE_URL = "/some/base/"
"""Not the root, as behind a proxy. A panel that ignores the base URL then fails."""


class JupyterLab(ProcessGroup):
    """A JupyterLab server with its own configuration. It starts when the context is entered.

    Parameters
    ----------
    home : Path
        The ComputeMesh home directory of the server's user. It does not need to exist.
    directory : Path, optional
        See `ProcessGroup`.
    """

    def __init__(self, home: Path, directory: Path | None = None) -> None:
        super().__init__(directory)
        self.home, self.port, self.token = home, self.reserve_port(), f"token-{secrets.token_hex()}"
        self.address = f"http://127.0.0.1:{self.port}{BASE_URL}"
        self.environment |= {HOME_VARIABLE: str(home), "HOME": str(self.directory)}
        for kind in ("config", "data", "runtime"):
            self.environment[f"JUPYTER_{kind.upper()}_DIR"] = str(self.directory / f"jupyter-{kind}")
        (self.directory / "notebooks").mkdir(exist_ok=True)
        self.enable_panel(True)
        themes = "lab/user-settings/@jupyterlab/apputils-extension/themes.jupyterlab-settings"
        self._configure(themes, {"adaptive-theme": True})

    def _configure(self, path: str, settings: object) -> None:
        file = self.directory / "jupyter-config" / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(settings), "utf-8")

    @property
    def pid(self) -> int:
        """The server's process ID."""
        return self.processes["lab"].pid

    def enable_panel(self, enabled: bool) -> None:
        """Enable or disable the ComputeMesh extension for pages that are opened later."""
        # The announcements dialog would cover the window.
        disabled = {"@jupyterlab/apputils-extension:announcements": True, "computemesh-lab": not enabled}
        self._configure("labconfig/page_config.json", {"disabledExtensions": disabled})

    def restart(self, token: str) -> None:
        """Start the server with this access token, and wait until it responds. A running server is stopped first."""
        self.shut_down()
        self.token = token
        self.start(
            "lab", "jupyterlab", "--no-browser", "--allow-root", "--ip=127.0.0.1", f"--port={self.port}",
            "--expose-app-in-browser", "--ServerApp.port_retries=0", f"--ServerApp.base_url={BASE_URL}",
            f"--ServerApp.root_dir={self.directory / 'notebooks'}", f"--IdentityProvider.token={token}",
        )  # fmt: skip
        wait_for(self._responds, "JupyterLab to start")

    def _responds(self) -> bool:
        self.check_running("lab")
        try:
            with urllib.request.urlopen(f"{self.address}api", timeout=5):  # noqa: S310 - a loopback HTTP address
                return True
        except OSError:
            return False

    def open(self, page: Page) -> None:
        """Open a new, empty workspace in `page`, and wait for the launcher."""
        page.goto(f"{self.address}lab/workspaces/{secrets.token_hex(8)}?token={self.token}")
        page.wait_for_selector(".jp-Launcher", state="visible")

    def __enter__(self) -> JupyterLab:
        try:
            self.restart(self.token)
        except BaseException:
            self.close()
            raise
        return self


@contextmanager
def chromium(width: int = 1280, height: int = 800) -> Iterator[Page]:
    """Open a page of `width` by `height` pixels in a browser that accepts any TLS certificate.

    Raises
    ------
    FileNotFoundError
        If Chromium is not installed.
    AssertionError
        On exit, if a script of the page raised an uncaught error.
    """
    program = shutil.which("chromium")
    if program is None:
        raise FileNotFoundError("chromium is not on the PATH. `make test-browser` installs it.")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=["--disable-gpu"])
        try:
            page = browser.new_context(viewport={"width": width, "height": height}, ignore_https_errors=True).new_page()
            page.set_default_timeout(1000 * DEFAULT_TIMEOUT)
            errors: list[str] = []
            page.on("pageerror", lambda error: errors.append(str(error)))
            yield page
            if errors:
                raise AssertionError(f"Scripts of the page raised errors: {errors}")
        finally:
            browser.close()

"""A browser test of the dashboard's Libraries view."""

from __future__ import annotations

import pytest

from computemesh.net.api_client import DriverClient
from computemesh.testing.browser import chromium
from tests.system.lab import accessibility_violations, click_and_confirm
from tests.system.test_libraries import INDEX_VARIABLE, indexes, mesh  # noqa: F401 - fixtures

pytestmark = pytest.mark.browser

TIMEOUT = 60_000  # milliseconds


def test_install_and_follow_a_rollout(mesh, indexes):  # noqa: F811
    mesh.start_node("desk")
    mesh.start_node("poor", **{INDEX_VARIABLE: indexes[1].as_uri()})
    mesh.wait_for_nodes("desk", "poor")
    mesh.api.post("/v1/install-library", {"packages": ["alpha==1.0"], "nodes": ["poor"]})
    user = mesh.login("ada")

    with chromium(width=1400) as page:
        page.set_default_timeout(TIMEOUT)
        page.goto(mesh.api.sign_in_url())
        page.get_by_role("button", name="Libraries and environments").click()
        page.get_by_role("rowheader", name="alpha").wait_for()
        page.get_by_label("Packages", exact=True).first.fill("beta")
        click_and_confirm(page, "^Install$", "Install on all nodes?")
        page.get_by_text("1 ready · 1 failed").wait_for()
        assert page.get_by_text("beta was not found").is_visible()
        assert page.get_by_text("Requires alpha>=1").is_visible()
        assert page.get_by_text("Nodes have different versions of alpha").is_visible()
        assert accessibility_violations(page) == []

        with mesh.dask_client(user, wait=False):
            user_page = page.context.browser.new_page(viewport={"width": 340, "height": 900}, ignore_https_errors=True)
            user_page.goto(DriverClient(user).sign_in_url())
            user_page.get_by_role("tab", name="Libraries").click(timeout=TIMEOUT)
            user_page.get_by_text("Your environments").wait_for(timeout=TIMEOUT)
            assert user_page.get_by_role("button", name="install").count() == 0

        click_and_confirm(page, "Uninstall beta", "Uninstall?")
        page.get_by_role("rowheader", name="beta").wait_for(state="detached")
        assert page.get_by_text("Your environments").count() == 0

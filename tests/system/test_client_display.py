"""An ordinary user displays the Dask client and opens the dashboard."""

import re

import pytest

import computemesh
from computemesh.kernel.client.connection import disconnect
from computemesh.testing.browser import chromium
from tests.system.lab import log_in, row


@pytest.fixture
def connection(shared_cluster):
    home = shared_cluster.directory / "user-home"
    log_in(shared_cluster, home)
    connection = computemesh.connect(home=home, timeout=60)
    connection.client.wait_for_workers(2)
    yield connection
    disconnect()


@pytest.mark.e2e
def test_display_creates_no_secret(shared_cluster, connection):
    client, url = connection.client, f"https://{shared_cluster.address}/ui/"
    login_links = shared_cluster.events("login-link-created")
    assert re.search(r"Workers</th><td[^>]*>2<", client._repr_html_())
    assert "threads=2" in repr(client)
    assert f'href="{url}"' in client._repr_html_()
    assert "desk" in client.scheduler_info()._repr_html_()
    assert f'href="{url}"' in connection.cluster._repr_html_()
    assert "desk" in connection.cluster._repr_html_()
    client.close()
    assert "closed" in client._repr_html_()
    assert shared_cluster.events("login-link-created") == login_links


@pytest.mark.browser
@pytest.mark.component
def test_dashboard_link_signs_in_once(connection):
    link = connection.client.dashboard_link
    with chromium() as page:
        for url in (link, link.partition("#")[0]):
            page.goto(url)
            row(page, "desk").first.wait_for()
            page.goto("about:blank")
        page.context.clear_cookies()
        page.goto(link)
        page.get_by_text("You are not signed in").wait_for()

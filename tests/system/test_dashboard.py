"""Browser tests of the JupyterLab panel and the standalone dashboard."""

from __future__ import annotations

import json
import re
import shutil
import signal
import socket
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dask
import psutil
import pytest
from distributed import wait
from playwright.sync_api import Page, WebSocketRoute

from computemesh.exceptions import RequestRejectedError, TaskInterruptedError
from computemesh.kernel.client.job_labels import make_job_label
from computemesh.models.node import HarvestState, Health
from computemesh.net.api_client import DriverClient
from computemesh.protocol.codec import encode
from computemesh.protocol.dashboard import FeedState, NodeRow, summarize_nodes
from computemesh.security.credentials import load_identity
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.browser import BASE_URL, JupyterLab, chromium
from tests.system.conftest import new_cluster, restore_nodes, wait_for_file, warns
from tests.system.lab import (
    accessibility_violations,
    click_and_confirm,
    create_ui_certificate,
    http_request,
    log_in,
    open_in_main_area,
    read,
    row,
    show_panel,
)

pytestmark = pytest.mark.browser


SECOND = 1000.0
TIMEOUT = 60 * SECOND
XSS_PAYLOAD = "<img src=x onerror=document.title='hit'>"
HIGH_PRICES = {"DASK_COMPUTEMESH__SAVINGS__CORE_HOUR": "10000"}
"""Makes the savings of a few seconds visible."""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[JupyterLab]:
    """A JupyterLab server whose user has not logged in to a mesh yet."""
    directory = tmp_path_factory.mktemp("lab")
    with JupyterLab(directory / "mesh-home", directory) as server:
        yield server


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.start_driver(*create_ui_certificate(cluster.directory, cluster.reserve_port()), **HIGH_PRICES)
        cluster.start_node("desk", "--site", "london/floor2")
        cluster.start_node("rack", "--site", XSS_PAYLOAD)
        cluster.wait_for_nodes("desk", "rack")
        yield cluster


@pytest.fixture
def mesh(shared_cluster: MeshHarness) -> MeshHarness:
    restore_nodes(shared_cluster, "desk", "rack")
    return shared_cluster


def driver_connections(lab: JupyterLab, cluster: MeshHarness) -> list[object]:
    """Return the Jupyter server's open connections to the driver."""
    connections = psutil.Process(lab.pid).net_connections("tcp")
    return [
        conn for conn in connections if conn.raddr and conn.raddr.port == cluster.port and conn.status == "ESTABLISHED"
    ]


def saved_layout(lab: JupyterLab, page: Page) -> str:
    workspace = re.search(r"workspaces/\w+", page.url)[0]
    saved = json.loads(read(f"{lab.address}lab/api/{workspace}", {"Authorization": f"token {lab.token}"}))
    return json.dumps(saved["data"].get("layout-restorer:data"))


def test_panel_goes_live_after_login(lab: JupyterLab, mesh: MeshHarness):
    if (lab.home / "user").exists():
        shutil.rmtree(lab.home / "user")
        mesh.api.post("/v1/revoke", {"name": "lab-user"})
    with chromium() as page:
        lab.open(page)
        panel = show_panel(page)
        panel.get_by_text("Not connected to a mesh").wait_for(timeout=TIMEOUT)
        assert panel.get_by_text("mesh login HOST").is_visible()

        log_in(mesh, lab.home)
        for name in ("desk", "rack"):
            row(panel, name, "ready").wait_for(timeout=TIMEOUT)
        assert panel.get_by_text("2 nodes", exact=True).is_visible()
        assert row(panel, "desk").get_by_role("meter", name="CPU load of desk").count() == 1
        assert row(panel, "desk").get_by_role("cell", name=re.compile(r"\d [MG]B free")).is_visible()
        assert row(panel, "desk").get_by_text("london/floor2").is_visible()
        assert row(panel, "rack").get_by_text(XSS_PAYLOAD).is_visible(), "names must be escaped"
        assert "2 healthy" in panel.get_by_role("status").first.text_content()

        mesh.api.post("/v1/nodes/desk/cordon")
        row(panel, "desk", "cordoned").wait_for(timeout=TIMEOUT)
        assert row(panel, "rack", "ready").is_visible()
        mesh.api.post("/v1/nodes/desk/uncordon")
        row(panel, "desk", "ready").wait_for(timeout=TIMEOUT)

        with mesh.dask_client() as client:
            release_file = mesh.shared / "go"
            future = client.submit(wait_for_file, str(release_file), workers=["rack"])
            row(panel, "rack", "busy").wait_for(timeout=TIMEOUT)
            assert row(panel, "rack").get_by_role("cell").last.text_content() == "1"
            release_file.touch()
            future.result(60)
        row(panel, "rack", "ready").wait_for(timeout=TIMEOUT)


def test_inspect_and_control_tasks(lab: JupyterLab, mesh: MeshHarness, tmp_path: Path):
    log_in(mesh, lab.home)
    with chromium() as page, mesh.dask_client(load_identity(lab.home / "user")) as client:
        with dask.annotate(executor="process"):
            future = client.submit(wait_for_file, str(tmp_path / "never"), pure=False)
        lab.open(page)
        panel = show_panel(page)
        panel.get_by_role("button", name="Map", exact=True).click(timeout=TIMEOUT)
        panel.get_by_role("region", name="floor2").get_by_role("button", name=re.compile("^desk:")).click(
            timeout=TIMEOUT
        )
        panel.get_by_text("Available: this is a dedicated node.").wait_for(timeout=TIMEOUT)
        assert panel.get_by_role("button", name="Drain").count() == 0, "only administrators can drain"
        page.keyboard.press("Escape")

        panel.get_by_role("tab", name="Nodes").focus()
        page.keyboard.press("ArrowRight")
        panel.get_by_role("progressbar", name="wait_for_file").wait_for(timeout=TIMEOUT)
        panel.get_by_role("button", name="wait_for_file", exact=True).click()
        tasks = panel.get_by_role("list", name="Tasks of wait_for_file")
        tasks.get_by_role("button", name=future.key).wait_for(timeout=TIMEOUT)
        assert accessibility_violations(page) == []
        tasks.get_by_role("button", name=future.key).click(timeout=TIMEOUT)
        panel.get_by_text("is assigned to").wait_for(timeout=TIMEOUT)
        click_and_confirm(panel, "^Pause wait_for_file on", "Pause this task?")
        panel.get_by_text("paused", exact=True).wait_for(timeout=TIMEOUT)
        page.keyboard.press("Escape")
        panel.get_by_role("tab", name="Tasks").click()
        release_file = mesh.shared / "has-warned"
        ordinary = client.submit(warns, str(release_file), pure=False)
        table = panel.get_by_role("table", name="Running tasks")
        table.get_by_role("row", name=re.compile("^warns")).get_by_role("button").click(timeout=TIMEOUT)
        output = panel.get_by_role("region", name="Output")
        output.get_by_text(re.compile("half way.*UserWarning: mind the gap", re.DOTALL)).wait_for(timeout=TIMEOUT)
        release_file.touch()
        ordinary.result(60)
        page.keyboard.press("Escape")
        running = table.get_by_role("row", name=re.compile("^wait_for_file"))
        running.get_by_text("paused").wait_for(timeout=TIMEOUT)
        running.get_by_role("button").click()
        click_and_confirm(panel, "^Stop wait_for_file on", "Stop this task?")
        with pytest.raises(TaskInterruptedError):
            future.result(60)
        panel.get_by_text("cancelled").or_(panel.get_by_text("failed", exact=True)).first.wait_for(timeout=TIMEOUT)
        page.keyboard.press("Escape")
        panel.get_by_role("tab", name="Failures").click()
        panel.get_by_text("TaskInterruptedError(").wait_for(timeout=TIMEOUT)
        panel.get_by_role("tab", name="Savings").click()
        panel.get_by_text("saved in 30 days:").wait_for(timeout=TIMEOUT)


ATTACK = """<!doctype html><body><script>
const attempt = async action => { try { return String(await action()); } catch { return 'blocked'; } };
const root = location.pathname.split('/plots/')[0];
Promise.all([
  () => origin,
  () => document.cookie,
  () => localStorage.length,
  () => (parent === window ? undefined : parent).document.title,
  () => fetch(`${root}/plots/`, {mode: 'no-cors', credentials: 'include'}),
  () => navigator.serviceWorker.register('static/worker.js'),
].map(attempt)).then(results => { document.body.textContent = `result: ${results.join(' ')}`; });
</script>"""
ATTACK_FAILED = "result: null blocked blocked blocked blocked blocked"


def serve_attack(page: str, dask_scheduler: Any = None) -> None:
    """Run on the scheduler. Replace all pages of the Dask dashboard."""
    from tornado import web

    class Attack(web.RequestHandler):
        def get(self) -> None:
            self.set_header("content-security-policy", "default-src * 'unsafe-inline'")
            self.finish(page)

    dask_scheduler.http_server.request_callback = web.Application([(r".*", Attack)])


def test_hostile_plots_are_sandboxed(lab: JupyterLab, mesh: MeshHarness):
    log_in(mesh, lab.home)
    identity = load_identity(lab.home / "user")
    mesh.start_cli("hostile-ui", "ui", "--no-browser", "--home", str(mesh.home))
    addresses = (
        wait_for(lambda: re.search(r"http://\S+", mesh.log("hostile-ui")), "the page's address")[0],
        run_cli("ui", "--link", "--home", str(mesh.home)).stdout.strip(),
    )

    def check_plot(page: Page) -> None:
        """Open the plot in its frame, and then in its own tab, where only the response's policy applies."""
        page.get_by_role("button", name="Progress", exact=True).click(timeout=TIMEOUT)
        body = page.frame_locator("iframe[title=Progress]").get_by_text("result:")
        assert body.text_content(timeout=TIMEOUT) == ATTACK_FAILED
        page.goto(page.locator("iframe[title=Progress]").evaluate("frame => frame.src"))
        assert page.get_by_text("result:").text_content(timeout=TIMEOUT) == ATTACK_FAILED

    with chromium(width=1500) as page, mesh.dask_client(identity, wait=False) as client:
        cluster = DriverClient(identity).get("/v1/plots/")["cluster"]
        client.run_on_scheduler(serve_attack, ATTACK)
        lab.open(page)
        show_panel(page).get_by_role("tab", name="Plots").click(timeout=TIMEOUT)
        check_plot(page)
        for address in addresses:  # as an administrator
            page.goto(address)
            page.get_by_role("button", name="Dask plots").click(timeout=TIMEOUT)
            page.get_by_role("combobox", name="Cluster").select_option(cluster, timeout=TIMEOUT)
            check_plot(page)
    with chromium(width=1500) as page:
        page.goto(run_cli("ui", "--link", "--home", str(mesh.home)).stdout.strip())
        click_and_confirm(page, f"^Stop the cluster {cluster}", "Stop and lose its results?")
        page.get_by_role("table", name="Clusters").get_by_text(cluster).wait_for(state="detached", timeout=TIMEOUT)
    assert cluster not in [info.id for info in mesh.api.clusters()]
    mesh.stop("hostile-ui")


def test_keyboard_navigation(lab: JupyterLab, mesh: MeshHarness):
    log_in(mesh, lab.home)
    with chromium() as page:
        lab.open(page)
        page.keyboard.press("Control+Shift+C")
        page.keyboard.type("Show Mesh Panel", delay=5)
        page.keyboard.press("Enter")
        panel = page.get_by_role("region", name="Mesh", exact=True)
        panel.get_by_role("region", name="Node map").get_by_role("button", name="desk:").wait_for(timeout=TIMEOUT)
        panel.get_by_role("button", name="Table", exact=True).press("Enter")
        row(panel, "desk").wait_for(timeout=TIMEOUT)

        box = panel.get_by_role("searchbox")
        box.focus()
        page.keyboard.type("floor2")
        row(panel, "rack").wait_for(state="detached", timeout=TIMEOUT)
        assert panel.get_by_text("1 of 2 nodes").is_visible()
        page.keyboard.type(" nonsense")
        panel.get_by_text("No node matches").wait_for(timeout=TIMEOUT)
        page.keyboard.press("Escape")
        row(panel, "rack").wait_for(timeout=TIMEOUT)

        for _ in range(3):  # tab past the scroll container to the first column header
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.tagName") == "BUTTON":
                break
        page.keyboard.press("Enter")
        panel.get_by_role("columnheader", name="Node").and_(panel.locator("[aria-sort=descending]")).wait_for()
        names = panel.get_by_role("rowheader").all_text_contents()
        assert [name[:4] for name in names] == ["rack", "desk"]


def test_panel_accessibility(lab: JupyterLab, mesh: MeshHarness):
    log_in(mesh, lab.home)
    with chromium() as page:
        lab.open(page)
        panel = show_panel(page)
        row(panel, "desk").wait_for(timeout=TIMEOUT)
        assert accessibility_violations(page) == []
        panel.get_by_role("button", name="Map", exact=True).click()
        panel.get_by_role("button", name=re.compile("^desk:")).wait_for()
        assert accessibility_violations(page) == []
        panel.get_by_role("button", name=re.compile("^desk:")).click()
        panel.get_by_text("Available: this is a dedicated node.").wait_for(timeout=TIMEOUT)
        assert accessibility_violations(page) == []


def test_closed_panel_idle_and_layout_restored(lab: JupyterLab, mesh: MeshHarness):
    wait_for(lambda: driver_connections(lab, mesh) == [], "the connections of earlier tests to close")
    log_in(mesh, lab.home)
    with chromium() as page, mesh.dask_client(load_identity(lab.home / "user"), wait=False):
        lab.open(page)
        assert driver_connections(lab, mesh) == []
        panel = show_panel(page)
        row(panel, "desk").wait_for(timeout=TIMEOUT)
        assert len(driver_connections(lab, mesh)) == 1
        page.get_by_role("tab", name=re.compile("File Browser")).first.click()
        wait_for(lambda: driver_connections(lab, mesh) == [], "the connection to close")

        main_view = open_in_main_area(page)
        panel.get_by_role("tab", name="Plots").click(timeout=TIMEOUT)
        panel.get_by_role("button", name="Task stream").click(timeout=TIMEOUT)
        plot = page.frame_locator("iframe[title='Task stream']").locator("canvas").first
        plot.wait_for(timeout=TIMEOUT)
        wait_for(lambda: "computemesh-plots" in saved_layout(lab, page), "JupyterLab to save its layout")
        page.reload()
        for view in (panel, main_view):
            row(view, "desk").wait_for(timeout=60 * SECOND)
        plot.wait_for(timeout=TIMEOUT)
    wait_for(lambda: driver_connections(lab, mesh) == [], "the connection to close with the page")


def test_panel_recovers_from_errors(lab: JupyterLab, mesh: MeshHarness):
    log_in(mesh, lab.home)
    with chromium() as page:
        lab.open(page)
        panel = show_panel(page)
        row(panel, "desk").wait_for(timeout=TIMEOUT)
        standalone = page.context.new_page()
        standalone.goto(run_cli("ui", "--link", "--home", str(mesh.home)).stdout.strip())
        row(standalone, "desk").wait_for(timeout=TIMEOUT)
        mesh.stop("driver", signal.SIGKILL)
        panel.get_by_role("alert").get_by_text("Driver unreachable").wait_for(timeout=TIMEOUT)
        assert row(panel, "desk").is_visible(), "the last known state stays visible"
        assert panel.get_by_text("disconnected", exact=True).is_visible()
        mesh.start_driver(**HIGH_PRICES)
        panel.get_by_text("live", exact=True).wait_for(timeout=60 * SECOND)
        assert panel.get_by_role("alert").count() == 0
        row(panel, "desk", "ready").wait_for(timeout=90 * SECOND)
        standalone.get_by_text("live", exact=True).wait_for(timeout=TIMEOUT)  # the session survives the restart
        standalone.close()

        actions_url = re.compile(r"/computemesh/actions\?")
        page.route(actions_url, lambda route: route.fulfill(status=403, json={"message": "Forbidden"}))
        row(panel, "desk").get_by_role("button").click()
        panel.get_by_text("Jupyter denied the request (Forbidden)").wait_for(timeout=TIMEOUT)
        page.unroute(actions_url)
        page.route(actions_url, lambda route: route.fulfill(json={}))
        panel.get_by_text("Cannot display this view").wait_for(timeout=TIMEOUT)
        page.unroute(actions_url)
        panel.get_by_role("button", name="Back").click()
        row(panel, "desk").wait_for(timeout=TIMEOUT)

        page.context.set_offline(True)
        panel.get_by_text("The Jupyter server is not responding").wait_for(timeout=TIMEOUT)
        page.context.set_offline(False)
        panel.get_by_text("live", exact=True).wait_for(timeout=TIMEOUT)
        page.context.clear_cookies()
        lab.restart("another")
        panel.get_by_text("Log in again in another tab").wait_for(timeout=TIMEOUT)
        page.context.new_page().goto(f"{lab.address}api/status?token=another")
        panel.get_by_text("live", exact=True).wait_for(timeout=TIMEOUT)


# Standalone dashboard


def test_mesh_ui_actions_and_access_control(mesh: MeshHarness):
    mesh.start_cli("ui", "ui", "--no-browser", "--home", str(mesh.home))
    address = wait_for(lambda: re.search(r"http://\S+", mesh.log("ui")), "the page's address")[0]
    release_file = mesh.shared / "go-on"
    mesh.api.post("/v1/nodes/desk/label", {"pools": ["odd"]})

    def tamper(feed: WebSocketRoute) -> None:
        """Inject HTML into the host and pool names, as a compromised agent could."""
        host = f'"host":"{socket.gethostname()}"'
        driver = feed.connect_to_server()
        driver.on_message(
            lambda text: feed.send(text.replace('"odd"', f'"{XSS_PAYLOAD}"').replace(host, f'"host":"{XSS_PAYLOAD}"'))
        )

    with chromium(width=1500) as page, mesh.dask_client() as client:
        page.route_web_socket(re.compile("/ui/feed$"), tamper)
        future = client.submit(wait_for_file, str(release_file), key=f"a{XSS_PAYLOAD}-1", workers=["rack"])
        page.goto(address)
        row(page, "desk", "ready").wait_for(timeout=TIMEOUT)
        page.get_by_role("progressbar", name=f"a{XSS_PAYLOAD}").wait_for(timeout=TIMEOUT)
        release_file.touch()
        future.result(60)

        row(page, "desk").get_by_role("button", name="desk").click()
        page.locator("dd", has_text=XSS_PAYLOAD).nth(1).wait_for(timeout=TIMEOUT)  # host and pools
        assert page.locator("img").count() == 0, "names must be escaped"
        page.get_by_role("button", name="Drain").click(timeout=TIMEOUT)
        page.get_by_role("button", name="Drain this node?").click()
        row(page, "desk", "cordoned").wait_for(timeout=TIMEOUT)
        page.get_by_role("button", name="Uncordon").click(timeout=TIMEOUT)
        row(page, "desk", "ready").wait_for(timeout=TIMEOUT)

        page.get_by_role("button", name="Dask plots").click()
        page.get_by_role("button", name="Workers memory", exact=True).click()
        page.frame_locator("iframe[title='Workers memory']").locator("canvas").first.wait_for(timeout=TIMEOUT)
        browser = page.context.new_cdp_session(page)
        errors = browser.send("Page.getInstallabilityErrors")["installabilityErrors"]
        assert {error["errorId"] for error in errors} <= {"in-incognito"}, "it can be installed as an app"

        (cookie,) = page.context.cookies()
        assert (cookie["httpOnly"], cookie["sameSite"]) == (True, "Strict")
        page.context.clear_cookies()
        page.goto("about:blank")
        page.goto(address)
        page.get_by_text("You are not signed in:").wait_for(timeout=TIMEOUT)

    origin, _, _ = address.partition("/ui/")
    auth = {"Cookie": f"{cookie['name']}={cookie['value']}"}
    cordon_url = f"{origin}/ui/v1/nodes/desk/cordon"
    with urllib.request.urlopen(f"{origin}/ui/", timeout=20) as page_file:
        assert "script-src 'self'" in page_file.headers["content-security-policy"]
        assert page_file.headers["x-content-type-options"] == "nosniff"
    assert http_request(f"{origin}/ui/session", **auth)[0] == 200
    for path in ("session", "feed", "plots/"):
        assert http_request(f"{origin}/ui/{path}")[0] == 401
        assert http_request(f"{origin}/ui/{path}", Origin="https://evil.example", **auth)[0] == 403
        assert http_request(f"{origin}/ui/{path}", Host="evil.example", **auth)[0] == 403
    for path in ("individual-progress", "individual-progress/ws"):
        assert http_request(f"{origin}/ui/plots/{mesh.api.clusters()[0].id}/{path}", **auth)[0] == 403, "not a ticket"
    assert http_request(cordon_url, "POST", Origin=origin)[0] == 401
    assert http_request(cordon_url, "POST", Origin="https://evil.example", **auth)[0] == 403
    assert http_request(cordon_url, "POST", **auth)[0] == 403
    assert http_request(f"{origin}/ui/v1/tokens", "POST", Origin=origin, **auth)[0] == 403
    assert not mesh.node("desk")["cordoned"]


def test_job_table_and_failure_groups(lab: JupyterLab, mesh: MeshHarness):
    log_in(mesh, lab.home)
    release_file = mesh.shared / "cancelled"
    with chromium(1500, 950) as page, mesh.dask_client(load_identity(lab.home / "user")) as client:
        client._get_computation_code = lambda **_: make_job_label(1, "sales.ipynb, cell 1")
        invalid = client.map(int, [f"n/a {number}" for number in range(12)])
        wait(invalid)
        client._get_computation_code = lambda **_: make_job_label(2, "costs.ipynb, cell 2")
        client.submit(abs, -1).result()
        held = client.map(wait_for_file, [str(release_file)] * 3, pure=False)
        page.goto(run_cli("ui", "--link", "--home", str(lab.home)).stdout.strip())
        jobs = page.get_by_role("table", name="Jobs")
        row(jobs, "costs.ipynb, cell 2", "Running, 1 of 4").wait_for(timeout=TIMEOUT)
        tasks = page.get_by_role("table", name="Running tasks")
        row(tasks, "wait_for_file", "whole worker", r"\d %", r"\d MB").first.wait_for(timeout=TIMEOUT)
        client.cancel(held)
        release_file.touch()
        row(jobs, "costs.ipynb, cell 2", "Cancelled, 1 of 4", r"\d m?s").wait_for(timeout=TIMEOUT)

        page.get_by_role("searchbox", name="Filter jobs").fill("failed sales")
        row(jobs, "costs.ipynb").wait_for(state="detached")
        assert row(jobs, "sales.ipynb, cell 1", "Failed, 0 of 12").is_visible()
        group = page.get_by_role("region", name="Failures").get_by_role("listitem").filter(has_text="sales.ipynb")
        assert re.search("12 failures.*invalid literal for int", group.text_content())
        assert accessibility_violations(page) == []


def test_driver_serves_plots(mesh: MeshHarness):
    with chromium() as page, mesh.dask_client() as client:
        failed = client.submit(int, "none", key="broken-7")
        assert isinstance(failed.exception(60), ValueError)
        page.goto(run_cli("ui", "--link", "--home", str(mesh.home)).stdout.strip())
        page.get_by_role("button", name="Dask plots").click(timeout=TIMEOUT)
        page.get_by_role("button", name="Exceptions").click(timeout=TIMEOUT)
        page.frame_locator("iframe[title=Exceptions]").get_by_text("broken-7").first.wait_for(timeout=TIMEOUT)


def test_mobile_token_sign_in_and_revocation(mesh: MeshHarness):
    address = run_cli("ui", "--link", "--home", str(mesh.home)).stdout.partition("#")[0]
    context = ssl.create_default_context(cafile=mesh.directory / "authority.crt")
    with urllib.request.urlopen(address, context=context, timeout=20) as page_file:
        assert b"<title>Mesh</title>" in page_file.read(), "served with the public certificate"
    with chromium(width=320, height=640) as page:
        page.goto(address)
        page.get_by_text("mesh ui --link").wait_for(timeout=TIMEOUT)
        assert accessibility_violations(page) == []
        for token, expected in (
            ("wrong", "This token is not known"),
            (mesh.token("user", name="eve")["token"], "live"),
        ):
            page.get_by_role("textbox", name="Your token").fill(token)
            page.keyboard.press("Enter")
            page.get_by_text(expected, exact=expected == "live").wait_for(timeout=TIMEOUT)
        row(page, "desk", "ready").get_by_role("button", name="desk").click(timeout=TIMEOUT)
        page.get_by_text("Available: this is a dedicated node.").wait_for(timeout=TIMEOUT)
        assert page.get_by_role("button", name="Drain").count() == 0, "only administrators can drain"
        assert page.evaluate("document.documentElement.scrollWidth") == 320
        page.get_by_role("button", name="Back").click()
        page.get_by_role("tab", name="Plots").click()
        page.get_by_text("You have no running cluster").wait_for(timeout=TIMEOUT)
        mesh.api.post("/v1/revoke", {"name": "eve"})
        page.get_by_text("The certificate of eve was revoked").wait_for(timeout=TIMEOUT)


def is_migratable(key: str, dask_scheduler: Any = None) -> bool:
    """Run on the scheduler."""
    return key in dask_scheduler.plugins["computemesh"].lifecycle.migration.migratable


@pytest.mark.criu
def test_migration_and_node_failure_shown(lab: JupyterLab, mesh: MeshHarness):
    log_in(mesh, lab.home)
    release_file = mesh.shared / "seen"
    with chromium(width=1500) as page, mesh.dask_client(load_identity(lab.home / "user")) as client:
        page.set_default_timeout(60 * SECOND)
        lab.open(page)
        main_view = open_in_main_area(page)
        page.get_by_role("tab", name="Mesh").first.click()  # the sidebar closes
        mesh.api.post("/v1/nodes/desk/cordon")
        row(main_view, "desk", "cordoned").wait_for()
        with dask.annotate(mesh={"migrate": True}):
            future = client.submit(wait_for_file, str(release_file), 600, pure=False)
        tasks = main_view.get_by_role("table", name="Running tasks")
        tasks.get_by_text("rack").wait_for()
        mesh.start_node("laptop")
        row(main_view, "laptop", "ready").wait_for()
        wait_for(lambda: client.run_on_scheduler(is_migratable, future.key), "the task to become migratable")
        assert run_cli("pause", "--home", str(mesh.directory / "rack")).returncode == 0
        tasks.get_by_text("laptop").wait_for()
        row(main_view, "rack", "unavailable").wait_for()
        assert future.key not in [failure["key"] for failure in mesh.api.get("/v1/failures")]

        mesh.kill("laptop")
        row(main_view, "laptop", "offline").wait_for()
        mesh.api.post("/v1/nodes/desk/uncordon")
        lost = main_view.get_by_role("region", name="Failures").get_by_role("listitem").filter(has_text="laptop: ")
        lost.get_by_text("on desk after").wait_for()
        tasks.get_by_role("button", name=re.compile("^wait_for_file")).click()
        main_view.get_by_text("is assigned to").wait_for()
        assert accessibility_violations(page) == [], "checked with data in every view"
        release_file.touch()
        future.result(60)
        main_view.get_by_role("button", name="Savings", exact=True).click()
        main_view.get_by_role("region", name="Savings").get_by_text(re.compile(r"^\$[1-9]")).first.wait_for()
        main_view.get_by_role("button", name="Back").click()
        row(main_view, "laptop").wait_for()
        mesh.api.post("/v1/revoke", {"name": "laptop"})
        row(main_view, "laptop").wait_for(state="detached", timeout=TIMEOUT)


def test_large_mesh_table_and_map(mesh: MeshHarness):
    rows = [
        NodeRow(f"node-{number}", f"berlin/floor{number // 500}", health=Health.ALIVE, harvest=HarvestState.AVAILABLE,
                load=number % 100, gpus=("L4",) if number == 2 else ())
        for number in range(2000)
    ]  # fmt: skip
    snapshot = encode(FeedState(summarize_nodes(rows, 0), {row.name: row for row in rows}).snapshot()).decode()
    with chromium() as page:
        page.route_web_socket(re.compile("/ui/feed$"), lambda feed: feed.send(snapshot))
        page.goto(run_cli("ui", "--link", "--home", str(mesh.home)).stdout.strip())
        row(page, "node-0").wait_for(timeout=TIMEOUT)
        assert page.get_by_role("row").count() < 100, "only visible rows are rendered"
        assert accessibility_violations(page) == []
        page.get_by_role("button", name="Map", exact=True).click()
        first = page.get_by_role("button", name="node-0: ready, CPU 0 %")
        first.focus()
        page.keyboard.press("ArrowRight")
        page.keyboard.press("ArrowRight")
        assert page.evaluate("document.activeElement.title") == "node-2: ready, CPU 2 %, 1 GPU"
        assert accessibility_violations(page) == []

        floor = page.get_by_role("region", name="floor1").locator("canvas")
        dark = floor.evaluate("canvas => canvas.toDataURL()")
        page.emulate_media(color_scheme="light")
        wait_for(lambda: floor.evaluate("canvas => canvas.toDataURL()") != dark, "the light theme's colors")
        floor.hover(position={"x": 5, "y": 5})
        page.get_by_role("button", name=re.compile("^node-500:")).wait_for()
        floor.scroll_into_view_if_needed()
        page.keyboard.press("End")
        page.keyboard.press("Enter")
        page.get_by_role("heading", name="node-1999").wait_for()


# HTTP requests without a browser


def test_routes_require_login_and_role(lab: JupyterLab, mesh: MeshHarness):
    log_in(mesh, lab.home)
    auth = {"Authorization": f"token {lab.token}"}
    paths = ("summary", "plots/")
    mesh.dask_client(load_identity(lab.home / "user"), wait=False).close()
    with mesh.dask_client(wait=False):
        cluster = mesh.api.get("/v1/plots/")["cluster"]
    for path in paths:
        assert "error" not in read(f"{lab.address}computemesh/{path}", auth).decode()
        status, text = http_request(f"{lab.address}computemesh/{path}")
        assert status == 403 or "Password or token" in text
        assert http_request(f"{lab.address}computemesh/{path}", "POST", **auth)[0] in (403, 405)
    status, text = http_request(
        f"{lab.address}computemesh/actions", "POST", b'{"action": "cordon", "node": "desk"}', **auth
    )
    assert status == 403
    assert "requires the admin role" in text
    user = DriverClient(load_identity(lab.home / "user"))
    for path in (f"?cluster={cluster}", f"{cluster}/individual-progress", f"{cluster}/individual-progress/ws"):
        with pytest.raises(RequestRejectedError, match="You have no cluster"):
            user.get(f"/v1/plots/{path}")
    node = DriverClient(load_identity(mesh.directory / "desk" / "node"))
    for path in paths:
        with pytest.raises(RequestRejectedError, match="requires the admin or user role"):
            node.get(f"/v1/{path}")


def test_kernel_logo_served(lab: JupyterLab):
    headers = {"Authorization": f"token {lab.token}"}
    specs = json.loads(read(f"{lab.address}api/kernelspecs", headers))
    logo = specs["kernelspecs"]["computemesh"]["resources"]["logo-svg"]
    assert b"<svg" in read(lab.address.removesuffix(BASE_URL) + logo, headers)

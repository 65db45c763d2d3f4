"""The mesh on screen as a person meets it: JupyterLab's panel and the page of its own, in a real Chromium."""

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

from computemesh.exceptions import RequestRejectedError, TaskInterruptedError
from computemesh.models.node import Harvest, Health
from computemesh.net.api_client import DriverClient
from computemesh.protocol.control import encode
from computemesh.protocol.dashboard import FeedState, NodeRow, summarize_nodes
from computemesh.security.credentials import load_identity
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.testing.browser import BASE_URL, JupyterLab, chromium
from tests.system.conftest import new_cluster, restore_nodes, waiting_for, warns
from tests.system.lab import answer_to, barriers, known_certificate, log_in, ordered, read, row, show_all, show_panel

pytestmark = pytest.mark.browser


SECOND = 1000.0
SOON = 60 * SECOND
HOSTILE = "<img src=x onerror=document.title='hit'>"
"""A name that somebody chose."""
DEAR = {"DASK_COMPUTEMESH__SAVINGS__CORE_HOUR": "10000"}
"""Enough for what a few seconds save to be seen."""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[JupyterLab]:
    """A JupyterLab of somebody who has not logged in to any mesh yet."""
    folder = tmp_path_factory.mktemp("lab")
    with JupyterLab(folder / "mesh-home", folder) as found:
        yield found


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("cluster")) as found:
        found.start_driver(*known_certificate(found.directory, found.reserve_port()), **DEAR)
        found.start_node("desk", "--site", "london/floor2")
        found.start_node("rack", "--site", HOSTILE)
        found.wait_for_nodes("desk", "rack")
        yield found


@pytest.fixture
def watched(shared_cluster: MeshHarness) -> MeshHarness:
    restore_nodes(shared_cluster, "desk", "rack")
    return shared_cluster


def driver_connections(lab: JupyterLab, cluster: MeshHarness) -> list[Any]:
    """Return the Jupyter server's open connections to the driver."""
    found = psutil.Process(lab.pid).net_connections("tcp")
    return [each for each in found if each.raddr and each.raddr.port == cluster.port and each.status == "ESTABLISHED"]


def saved_layout(lab: JupyterLab, page: Any) -> str:
    workspace = re.search(r"workspaces/\w+", page.url)[0]
    saved = json.loads(read(f"{lab.address}lab/api/{workspace}", {"Authorization": f"token {lab.token}"}))
    return json.dumps(saved["data"].get("layout-restorer:data"))


def test_from_no_mesh_to_a_live_view_of_it(lab: JupyterLab, watched: MeshHarness):
    if (lab.home / "user").exists():
        shutil.rmtree(lab.home / "user")
        watched.api.post("/v1/revoke", {"name": "lab-user"})
    with chromium() as page:
        lab.open(page)
        panel = show_panel(page)
        panel.get_by_text("No mesh here yet").wait_for(timeout=SOON)
        assert panel.get_by_text("mesh login HOST").is_visible()

        log_in(watched, lab.home)
        for name in ("desk", "rack"):
            row(panel, name, "ready").wait_for(timeout=SOON)
        assert panel.get_by_text("2 nodes", exact=True).is_visible()
        assert row(panel, "desk").get_by_role("meter", name="CPU load of desk").count() == 1
        assert row(panel, "desk").get_by_text("london/floor2").is_visible()
        assert row(panel, "rack").get_by_text(HOSTILE).is_visible(), "names are text"
        assert "2 healthy" in panel.get_by_role("status").first.text_content()

        watched.api.post("/v1/nodes/desk/cordon")
        row(panel, "desk", "cordoned").wait_for(timeout=SOON)
        assert row(panel, "rack", "ready").is_visible()
        watched.api.post("/v1/nodes/desk/uncordon")
        row(panel, "desk", "ready").wait_for(timeout=SOON)

        with watched.dask_client() as client:
            go = watched.shared / "go"
            future = client.submit(waiting_for, str(go), workers=[watched.node("rack")["worker"]])
            row(panel, "rack", "busy").wait_for(timeout=SOON)
            assert row(panel, "rack").get_by_role("cell").last.text_content() == "1"
            go.touch()
            future.result(60)
        row(panel, "rack", "ready").wait_for(timeout=SOON)


def test_a_node_its_work_and_what_was_lost_are_looked_at_and_acted_on(
    lab: JupyterLab, watched: MeshHarness, tmp_path: Path
):
    log_in(watched, lab.home)
    with chromium() as page, watched.dask_client(load_identity(lab.home / "user")) as client:
        with dask.annotate(executor="capsule"):
            future = client.submit(waiting_for, str(tmp_path / "never"), pure=False)
        lab.open(page)
        panel = show_panel(page)
        panel.get_by_role("button", name="Map", exact=True).click(timeout=SOON)
        panel.get_by_role("region", name="floor2").get_by_role("button", name=re.compile("^desk:")).click(timeout=SOON)
        panel.get_by_text("Lent: it is dedicated to the mesh.").wait_for(timeout=SOON)
        assert panel.get_by_role("button", name="Empty it").count() == 0, "a user may not"
        page.keyboard.press("Escape")

        panel.get_by_role("tab", name="Nodes").focus()
        page.keyboard.press("ArrowRight")
        panel.get_by_role("progressbar", name="waiting_for").wait_for(timeout=SOON)
        panel.get_by_role("button", name="waiting_for", exact=True).click()
        tasks = panel.get_by_role("list", name="Tasks of waiting_for")
        tasks.get_by_role("button", name=future.key).wait_for(timeout=SOON)
        assert barriers(page) == []
        tasks.get_by_role("button", name=future.key).click(timeout=SOON)
        panel.get_by_text("runs or waits on").wait_for(timeout=SOON)
        ordered(panel, "^Pause waiting_for on", "Let it stand still?")
        panel.get_by_text("paused", exact=True).wait_for(timeout=SOON)
        page.keyboard.press("Escape")
        panel.get_by_role("tab", name="Tasks").click()
        go = watched.shared / "has-warned"
        ordinary = client.submit(warns, str(go), pure=False)
        table = panel.get_by_role("table", name="Running tasks")
        table.get_by_role("row", name=re.compile("^warns")).get_by_role("button").click(timeout=SOON)
        printed = panel.get_by_role("region", name="Printed")
        printed.get_by_text(re.compile("half way.*UserWarning: mind the gap", re.DOTALL)).wait_for(timeout=SOON)
        go.touch()
        ordinary.result(60)
        page.keyboard.press("Escape")
        running = table.get_by_role("row", name=re.compile("^waiting_for"))
        running.get_by_text("paused").wait_for(timeout=SOON)
        running.get_by_role("button").click()
        ordered(panel, "^Stop waiting_for on", "Stop it?")
        with pytest.raises(TaskInterruptedError):
            future.result(60)
        panel.get_by_text("called off").or_(panel.get_by_text("erred")).first.wait_for(timeout=SOON)
        page.keyboard.press("Escape")
        panel.get_by_role("tab", name="Failures").click()
        panel.get_by_text("it raised TaskInterruptedError").wait_for(timeout=SOON)
        panel.get_by_role("tab", name="Savings").click()
        panel.get_by_text("saved in 30 days:").wait_for(timeout=SOON)


def test_dasks_own_plots_run_nothing_that_a_task_is_called(watched: MeshHarness):
    with chromium() as page, watched.dask_client() as client:
        failed = client.submit(int, "none", key=f"{HOSTILE}-7")
        assert isinstance(failed.exception(60), ValueError)
        page.goto(run_cli("ui", "--link", "--home", str(watched.home)).stdout.strip())
        page.get_by_role("button", name="Exceptions").click(timeout=SOON)
        plot = page.frame_locator("iframe[title=Exceptions]")
        # Dask writes the name as HTML: the picture is there, and what it would do on its failure is not done.
        plot.locator("img[src=x]").first.wait_for(state="attached", timeout=SOON)
        assert plot.locator("title").text_content() == "Dask: ExceptionsTable"


def test_by_keyboard_alone(lab: JupyterLab, watched: MeshHarness):
    log_in(watched, lab.home)
    with chromium() as page:
        lab.open(page)
        page.keyboard.press("Control+Shift+C")
        page.keyboard.type("Show the mesh", delay=5)
        page.keyboard.press("Enter")
        panel = page.get_by_role("region", name="Mesh", exact=True)
        row(panel, "desk").wait_for(timeout=SOON)

        box = panel.get_by_role("searchbox")
        box.focus()
        page.keyboard.type("floor2")
        row(panel, "rack").wait_for(state="detached", timeout=SOON)
        assert panel.get_by_text("1 of 2 nodes").is_visible()
        page.keyboard.type(" nonsense")
        panel.get_by_text("No node matches").wait_for(timeout=SOON)
        page.keyboard.press("Escape")
        row(panel, "rack").wait_for(timeout=SOON)

        for _ in range(3):  # the table, which scrolls, and its first heading
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.tagName") == "BUTTON":
                break
        page.keyboard.press("Enter")
        panel.get_by_role("columnheader", name="Node").and_(panel.locator("[aria-sort=descending]")).wait_for()
        names = panel.get_by_role("rowheader").all_text_contents()
        assert [name[:4] for name in names] == ["rack", "desk"]


def test_the_panel_keeps_nobody_out_in_light_and_dark(lab: JupyterLab, watched: MeshHarness):
    log_in(watched, lab.home)
    with chromium() as page:
        lab.open(page)
        panel = show_panel(page)
        row(panel, "desk").wait_for(timeout=SOON)
        assert barriers(page) == []
        panel.get_by_role("button", name="Map", exact=True).click()
        panel.get_by_role("button", name=re.compile("^desk:")).wait_for()
        assert barriers(page) == []
        panel.get_by_role("button", name=re.compile("^desk:")).click()
        panel.get_by_text("Lent: it is dedicated to the mesh.").wait_for(timeout=SOON)
        assert barriers(page) == []


def test_nothing_runs_while_the_panel_is_closed_and_the_layout_is_restored(lab: JupyterLab, watched: MeshHarness):
    wait_for(lambda: driver_connections(lab, watched) == [], "the connections of earlier tests to close")
    log_in(watched, lab.home)
    with chromium() as page:
        lab.open(page)
        assert driver_connections(lab, watched) == []
        panel = show_panel(page)
        row(panel, "desk").wait_for(timeout=SOON)
        assert len(driver_connections(lab, watched)) == 1
        page.get_by_role("tab", name=re.compile("File Browser")).first.click()
        wait_for(lambda: driver_connections(lab, watched) == [], "the connection's end")

        whole = show_all(page)
        panel.get_by_role("tab", name="Plots").click(timeout=SOON)
        panel.get_by_role("button", name="Task stream").click(timeout=SOON)
        plot = page.frame_locator("iframe[title='Task stream']").locator("canvas").first
        plot.wait_for(timeout=SOON)
        wait_for(lambda: "computemesh-plots" in saved_layout(lab, page), "JupyterLab to save its layout")
        page.reload()
        for shown in (panel, whole):
            row(shown, "desk").wait_for(timeout=60 * SECOND)
        plot.wait_for(timeout=SOON)
    wait_for(lambda: driver_connections(lab, watched) == [], "the connection's end with its page")


def test_whatever_breaks_is_said_and_the_panel_goes_on(lab: JupyterLab, watched: MeshHarness):
    log_in(watched, lab.home)
    with chromium() as page:
        lab.open(page)
        panel = show_panel(page)
        row(panel, "desk").wait_for(timeout=SOON)
        own = page.context.new_page()
        own.goto(run_cli("ui", "--link", "--home", str(watched.home)).stdout.strip())
        row(own, "desk").wait_for(timeout=SOON)
        watched.stop("driver", signal.SIGKILL)
        panel.get_by_role("alert").get_by_text("The driver is not reachable").wait_for(timeout=SOON)
        assert row(panel, "desk").is_visible(), "what was last known stays"
        assert panel.get_by_text("not live", exact=True).is_visible()
        watched.start_driver(**DEAR)
        panel.get_by_text("live", exact=True).wait_for(timeout=60 * SECOND)
        assert panel.get_by_role("alert").count() == 0
        row(panel, "desk", "ready").wait_for(timeout=90 * SECOND)
        own.get_by_text("live", exact=True).wait_for(timeout=SOON)  # signed in as before
        own.close()

        about = re.compile(r"/computemesh/actions\?")
        page.route(about, lambda route: route.fulfill(status=403, json={"message": "Forbidden"}))
        row(panel, "desk").get_by_role("button").click()
        panel.get_by_text("Jupyter does not allow it (Forbidden)").wait_for(timeout=SOON)
        page.unroute(about)
        page.route(about, lambda route: route.fulfill(json={}))
        panel.get_by_text("This cannot be shown").wait_for(timeout=SOON)
        page.unroute(about)
        panel.get_by_role("button", name="Back").click()
        row(panel, "desk").wait_for(timeout=SOON)

        page.context.set_offline(True)
        panel.get_by_text("The Jupyter server does not answer").wait_for(timeout=SOON)
        page.context.set_offline(False)
        panel.get_by_text("live", exact=True).wait_for(timeout=SOON)
        page.context.clear_cookies()
        lab.restart("another")
        panel.get_by_text("log in to it again").wait_for(timeout=SOON)
        page.context.new_page().goto(f"{lab.address}api/status?token=another")
        panel.get_by_text("live", exact=True).wait_for(timeout=SOON)


# ---------------------------------------------------------------- the page of its own


def test_mesh_ui_shows_the_mesh_obeys_its_administrator_and_nobody_else(watched: MeshHarness):
    watched.start_cli("ui", "ui", "--no-browser", "--home", str(watched.home))
    address = wait_for(lambda: re.search(r"http://\S+", watched.log("ui")), "the page's address")[0]
    go = watched.shared / "go-on"
    watched.api.post("/v1/nodes/desk/label", {"pools": ["odd"]})

    def lie(feed: Any) -> None:
        """Tell of host and pool as an agent could that somebody has altered."""
        host = f'"host":"{socket.gethostname()}"'
        driver = feed.connect_to_server()
        driver.on_message(
            lambda text: feed.send(text.replace('"odd"', f'"{HOSTILE}"').replace(host, f'"host":"{HOSTILE}"'))
        )

    with chromium(width=1500) as page, watched.dask_client() as client:
        page.route_web_socket(re.compile("/ui/feed$"), lie)
        rack = watched.node("rack")["worker"]
        future = client.submit(waiting_for, str(go), key=f"a{HOSTILE}-1", workers=[rack])
        page.goto(address)
        row(page, "desk", "ready").wait_for(timeout=SOON)
        page.get_by_role("progressbar", name=f"a{HOSTILE}").wait_for(timeout=SOON)
        go.touch()
        future.result(60)

        row(page, "desk").get_by_role("button", name="desk").click()
        page.locator("dd", has_text=HOSTILE).nth(1).wait_for(timeout=SOON)  # host and pools
        assert page.locator("img").count() == 0, "names are text"
        page.get_by_role("button", name="Empty it").click(timeout=SOON)
        page.get_by_role("button", name="Move all its work away?").click()
        row(page, "desk", "cordoned").wait_for(timeout=SOON)
        page.get_by_role("button", name="Give it tasks again").click(timeout=SOON)
        row(page, "desk", "ready").wait_for(timeout=SOON)

        page.get_by_role("button", name="Workers memory", exact=True).click()
        page.frame_locator("iframe[title='Workers memory']").locator("canvas").first.wait_for(timeout=SOON)
        browser = page.context.new_cdp_session(page)
        faults = browser.send("Page.getInstallabilityErrors")["installabilityErrors"]
        assert {fault["errorId"] for fault in faults} <= {"in-incognito"}, "it can be installed as an app"

        (cookie,) = page.context.cookies()
        assert (cookie["httpOnly"], cookie["sameSite"]) == (True, "Strict")
        page.context.clear_cookies()
        page.goto("about:blank")
        page.goto(address)
        page.get_by_text("You are not signed in here").wait_for(timeout=SOON)

    own, _, _ = address.partition("/ui/")
    known = {"Cookie": f"{cookie['name']}={cookie['value']}"}
    order = f"{own}/ui/v1/nodes/desk/cordon"
    with urllib.request.urlopen(f"{own}/ui/", timeout=20) as page_file:
        assert "script-src 'self'" in page_file.headers["content-security-policy"]
        assert page_file.headers["x-content-type-options"] == "nosniff"
    assert answer_to(f"{own}/ui/session", **known)[0] == 200
    for path in ("session", "feed", "plots/", "plots/individual-progress", "plots/individual-progress/ws"):
        assert answer_to(f"{own}/ui/{path}")[0] == 401
        assert answer_to(f"{own}/ui/{path}", Origin="https://evil.example", **known)[0] == 403
        assert answer_to(f"{own}/ui/{path}", Host="evil.example", **known)[0] == 403
    assert answer_to(order, "POST", Origin=own)[0] == 401
    assert answer_to(order, "POST", Origin="https://evil.example", **known)[0] == 403
    assert answer_to(order, "POST", **known)[0] == 403
    assert answer_to(f"{own}/ui/v1/tokens", "POST", Origin=own, **known)[0] == 403
    assert not watched.node("desk")["cordoned"]


def test_the_drivers_page_on_a_phone_takes_a_users_token_until_they_are_revoked(watched: MeshHarness):
    address = run_cli("ui", "--link", "--home", str(watched.home)).stdout.partition("#")[0]
    known = ssl.create_default_context(cafile=watched.directory / "authority.crt")
    with urllib.request.urlopen(address, context=known, timeout=20) as page_file:
        assert b"<title>Mesh</title>" in page_file.read(), "under the certificate that browsers know"
    with chromium(width=320, height=640) as page:
        page.goto(address)
        page.get_by_text("mesh ui --link").wait_for(timeout=SOON)
        assert barriers(page) == []
        for token, said in (("wrong", "This token is not known"), (watched.token("user", name="eve")["token"], "live")):
            page.get_by_role("textbox", name="Your token").fill(token)
            page.keyboard.press("Enter")
            page.get_by_text(said, exact=said == "live").wait_for(timeout=SOON)
        row(page, "desk", "ready").get_by_role("button", name="desk").click(timeout=SOON)
        page.get_by_text("Lent: it is dedicated to the mesh.").wait_for(timeout=SOON)
        assert page.get_by_role("button", name="Empty it").count() == 0, "a user may not"
        assert page.evaluate("document.documentElement.scrollWidth") == 320
        page.get_by_role("button", name="Back").click()
        page.get_by_role("tab", name="Plots").click()
        page.get_by_role("button", name="Progress", exact=True).click(timeout=SOON)
        page.frame_locator("iframe[title=Progress]").locator("canvas").first.wait_for(timeout=SOON)
        page.get_by_role("button", name="Back").click()
        watched.api.post("/v1/revoke", {"name": "eve"})
        page.get_by_text("The certificate of eve was revoked").wait_for(timeout=SOON)


def can_leave(key: str, dask_scheduler: Any = None) -> bool:
    """Run on the scheduler."""
    return key in dask_scheduler.plugins["computemesh"].moving.of


@pytest.mark.criu
def test_a_task_leaves_its_node_for_the_owner_and_outlives_the_next_on_one_screen(
    lab: JupyterLab, watched: MeshHarness
):
    log_in(watched, lab.home)
    go = watched.shared / "seen"
    with chromium(width=1500) as page, watched.dask_client() as client:
        page.set_default_timeout(60 * SECOND)
        lab.open(page)
        whole = show_all(page)
        page.get_by_role("tab", name="Mesh").first.click()  # the sidebar closes
        watched.api.post("/v1/nodes/desk/cordon")
        row(whole, "desk", "cordoned").wait_for()
        with dask.annotate(mesh={"migrate": True}):
            future = client.submit(waiting_for, str(go), 600, pure=False)
        tasks = whole.get_by_role("table", name="Running tasks")
        tasks.get_by_text("rack").wait_for()
        watched.start_node("laptop")
        row(whole, "laptop", "ready").wait_for()
        wait_for(lambda: client.run_on_scheduler(can_leave, future.key), "a task that can leave")
        assert run_cli("pause", "--home", str(watched.directory / "rack")).returncode == 0
        tasks.get_by_text("laptop").wait_for()
        row(whole, "rack", "idle").wait_for()
        assert future.key not in [loss["key"] for loss in watched.api.get("/v1/failures")]

        watched.kill("laptop")
        row(whole, "laptop", "offline").wait_for()
        watched.api.post("/v1/nodes/desk/uncordon")
        lost = whole.get_by_role("region", name="Failures").get_by_role("listitem").filter(has_text="laptop: ")
        lost.get_by_text("on desk after").wait_for()
        tasks.get_by_role("button", name=re.compile("^waiting_for")).click()
        whole.get_by_text("runs or waits on").wait_for()
        assert barriers(page) == [], "with something to see in each view"
        go.touch()
        future.result(60)
        whole.get_by_role("region", name="Savings").get_by_text(re.compile(r"^\$[1-9]")).first.wait_for()
        watched.api.post("/v1/revoke", {"name": "laptop"})
        row(whole, "laptop").wait_for(state="detached", timeout=SOON)


def test_a_large_mesh_is_drawn_and_used_like_a_small_one(watched: MeshHarness):
    rows = [
        NodeRow(f"node-{number}", f"berlin/floor{number // 500}", health=Health.ALIVE, harvest=Harvest.LENDING,
                worker=True, load=number % 100, gpus=("L4",) if number == 2 else ())
        for number in range(2000)
    ]  # fmt: skip
    told = encode(FeedState(summarize_nodes(rows, 0), {row.name: row for row in rows}).snapshot()).decode()
    with chromium() as page:
        page.route_web_socket(re.compile("/ui/feed$"), lambda feed: feed.send(told))
        page.goto(run_cli("ui", "--link", "--home", str(watched.home)).stdout.strip())
        row(page, "node-0").wait_for(timeout=SOON)
        assert page.get_by_role("row").count() < 100, "those in view"
        assert barriers(page) == []
        page.get_by_role("button", name="Map", exact=True).click()
        first = page.get_by_role("button", name="node-0: ready, CPU 0 %")
        first.focus()
        page.keyboard.press("ArrowRight")
        page.keyboard.press("ArrowRight")
        assert page.evaluate("document.activeElement.title") == "node-2: ready, CPU 2 %, 1 GPU"
        assert barriers(page) == []

        floor = page.get_by_role("region", name="floor1").locator("canvas")
        dark = floor.evaluate("canvas => canvas.toDataURL()")
        page.emulate_media(color_scheme="light")
        wait_for(lambda: floor.evaluate("canvas => canvas.toDataURL()") != dark, "the light theme's colours")
        floor.hover(position={"x": 5, "y": 5})
        page.get_by_role("button", name=re.compile("^node-500:")).wait_for()
        floor.scroll_into_view_if_needed()
        page.keyboard.press("End")
        page.keyboard.press("Enter")
        page.get_by_role("heading", name="node-1999").wait_for()


# ---------------------------------------------------------------- without a browser


def test_a_look_needs_a_login_to_jupyter_and_an_order_the_role_for_it(lab: JupyterLab, watched: MeshHarness):
    log_in(watched, lab.home)
    known = {"Authorization": f"token {lab.token}"}
    paths = ("summary", "plots/", "plots/individual-progress")
    for path in paths:
        assert "error" not in read(f"{lab.address}computemesh/{path}", known).decode()
        status, text = answer_to(f"{lab.address}computemesh/{path}")
        assert status == 403 or "Password or token" in text
        assert answer_to(f"{lab.address}computemesh/{path}", "POST", **known)[0] in (403, 405)
    status, text = answer_to(
        f"{lab.address}computemesh/actions", "POST", b'{"action": "cordon", "node": "desk"}', **known
    )
    assert status == 403
    assert "may not do this" in text
    person = DriverClient(load_identity(lab.home / "user"))
    assert "exceptions" not in person.get("/v1/plots/")["plots"], "what others' tasks raised"
    for path in ("individual-exceptions", "individual-exceptions/ws"):
        with pytest.raises(RequestRejectedError, match="to administrators alone"):
            person.get(f"/v1/plots/{path}")
    node = DriverClient(load_identity(watched.directory / "desk" / "node"))
    for path in paths:
        with pytest.raises(RequestRejectedError, match="may not do this"):
            node.get(f"/v1/{path}")


def test_the_panels_files_and_the_kernels_picture_are_served(lab: JupyterLab):
    headers = {"Authorization": f"token {lab.token}"}
    specs = json.loads(read(f"{lab.address}api/kernelspecs", headers))
    logo = specs["kernelspecs"]["computemesh"]["resources"]["logo-svg"]
    assert b"<svg" in read(lab.address.removesuffix(BASE_URL) + logo, headers)

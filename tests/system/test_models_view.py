"""Browser tests of the dashboard's Models view."""

from __future__ import annotations

import re
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from playwright.sync_api import Locator, expect

from computemesh.driver.dashboard.models import build_snapshot
from computemesh.driver.jobs.model_usage import RequestCounts
from computemesh.models.inference import ModelUsage
from computemesh.models.plans import PlanRequest, PlanState
from computemesh.protocol.codec import encode, to_builtins
from computemesh.protocol.dashboard import FeedState, FeedTopic, summarize_nodes
from computemesh.security.certificates import Role
from computemesh.testing.browser import JupyterLab, chromium
from computemesh.testing.engines import Engines
from tests.driver.dashboard.test_models import MODEL, make_plan, summarize_mesh
from tests.system.conftest import new_cluster
from tests.system.lab import accessibility_violations, row, show_panel
from tests.system.models import CHAT, add_user, find_engines, start_model_mesh

TIMEOUT = 60_000  # milliseconds


def expect_requests(model: Locator, *counts: int) -> None:
    """Wait for the queued, assigned, done and failed requests, and for any speed."""
    texts = [*map(str, counts), re.compile(r"^\d")]
    expect(model.get_by_role("definition")).to_have_text(texts, timeout=TIMEOUT)


@pytest.mark.browser
def test_empty_and_large_mesh(tmp_path: Path) -> None:
    usage = [ModelUsage(MODEL, node="node-000", completion_tokens=425, generation_seconds=10)]
    plans = [make_plan(2, PlanState.SERVING), make_plan(1, PlanState.REPLACED, reason="node-009 was cordoned.")]
    snapshot = build_snapshot(summarize_mesh(500), {MODEL: RequestCounts(12_000, 480, 153_000, 7)}, usage, plans)
    topic = FeedTopic(topic="models", data={"hours": 24, "models": to_builtins(snapshot.models)})
    messages = [encode(item).decode() for item in (FeedState(summarize_nodes([], 0), {}).snapshot(), topic)]
    with new_cluster(tmp_path) as mesh, chromium(250, 1300) as page:
        mesh.start_driver()
        page.goto(mesh.api.sign_in_url())
        page.get_by_role("tab", name="Models").click()
        page.get_by_text("mesh models pull").wait_for()
        assert accessibility_violations(page) == []

        def answer_subscriptions(feed):
            feed.send(messages[0])
            feed.on_message(lambda _: feed.send(messages[1]))

        page.route_web_socket(re.compile("/ui/feed$"), answer_subscriptions)
        page.route("**/details/model", lambda route: route.fulfill(json={"nodes": to_builtins(snapshot.nodes[MODEL])}))
        page.reload()
        page.get_by_role("tab", name="Models").click()
        row(page, "node-000", "loaded", "42.5").wait_for()
        for text in (
            "500 nodes: 1 loaded, 495 ready, 1 installing, 1 failed, 2 unavailable",
            "context of 4,096 tokens",
            "Allowed on all nodes, not on node node-004",
            "installing, 25 %",
            "The disk is full",
            "Downloading: 1 GB of 5 GB",
            "The download failed.",
        ):
            assert page.get_by_text(text).is_visible(), text
        nodes = page.get_by_role("table", name=f"Nodes of {MODEL}").get_by_role("rowheader")
        assert nodes.count() == 10
        assert row(page, "node-006", "12–27", "1.2 GB of 1.5 GB", "0.4 ms").is_visible()
        page.get_by_text("1 other plan").click()
        page.get_by_text("node-009 was cordoned.").wait_for()
        assert page.get_by_role("group", name="Models").evaluate("view => view.scrollWidth <= view.clientWidth")
        assert accessibility_violations(page) == []
        page.get_by_role("button", name="Show all 500 nodes").click()
        row(page, "node-499", "ready").wait_for()
        page.get_by_role("searchbox").fill("ollama")
        expect(nodes).to_have_text(["node-003"])


@pytest.mark.models
@pytest.mark.timeout(600)
def test_requests_and_plans(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, engines: Engines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DASK_COMPUTEMESH__MODELS__MAX_ROUND_TRIP", "1s")  # The machine can be busy.
    secret = "xylophone"
    with start_model_mesh(tmp_path_factory.mktemp("mesh"), engines, "desk") as mesh, ThreadPoolExecutor() as executor:
        ada, bob = add_user(mesh, "ada"), add_user(mesh, "bob")
        payloads = [{"prompt": secret, "max_tokens": 8}] * 2 + [{"prompt": f"{secret} " * 5000}]
        ada.wait(ada.prompts(payloads, name="survey"))
        with JupyterLab(mesh.get_home("ada"), tmp_path) as lab, chromium(1400, 900) as page:
            page.set_default_timeout(TIMEOUT)
            lab.open(page)
            panel = show_panel(page)
            panel.get_by_role("tab", name="Models").click()
            expect_requests(panel.get_by_role("listitem", name=CHAT), 0, 0, 2, 1)
            row(panel, "desk", "loaded", r"\d").wait_for()
            assert secret not in panel.text_content()
            assert accessibility_violations(page) == []

            other = page.context.browser.new_page(viewport={"width": 1400, "height": 900}, ignore_https_errors=True)
            other.goto(bob.driver.sign_in_url())
            other.get_by_role("button", name="Models").click(timeout=TIMEOUT)
            view = other.get_by_role("group", name="Models")
            row(view, "desk", "loaded").wait_for(timeout=TIMEOUT)

            # A stopped engine keeps one request assigned and the others queued.
            runner = find_engines(mesh, "desk")[-1]
            runner.suspend()
            try:
                answers = [executor.submit(ada.ask) for _ in range(3)]
                expect_requests(view, 2, 1, 2, 1)
                assert not re.search(rf"\bada\b|{secret}|job-", view.inner_text())
                assert accessibility_violations(other) == []
                panel.get_by_role("tab", name="Jobs").click()
                expect(panel.get_by_role("rowheader")).to_have_text([re.compile("survey.*model")], timeout=TIMEOUT)
                panel.get_by_role("tab", name="Nodes").click()
                panel.get_by_role("button", name="desk").click()
                request = row(panel, "model request", f"model {CHAT}")
                request.wait_for()
                assert request.get_by_role("button").count() == 0
            finally:
                runner.resume()
            assert all("Paris" in (answer.result(120).text or "") for answer in answers)
            request.wait_for(state="detached")
            expect_requests(view, 0, 0, 5, 1)

            pair = PlanRequest(CHAT, min_nodes=2)
            view.get_by_text(ada.models.plan(pair).problem).wait_for(timeout=TIMEOUT)
            mesh.start_nodes("lab")
            ada.wait_for_model(CHAT, "desk", "lab")
            plan = ada.models.serve(pair)
            view.get_by_text("Plan: serving").wait_for(timeout=2 * TIMEOUT)
            head, tail = plan.members
            assert row(view, head.node, "MB of", "head").is_visible()
            assert row(view, tail.node, f"{tail.first_layer}–29", "MB of", r"\d m?s").is_visible()
            assert not re.search(r"\bada\b|job-", view.inner_text())
            assert accessibility_violations(other) == []
            row(panel, "model layers", f"model {CHAT}").wait_for()
            panel.get_by_role("button", name="Back").click()
            panel.get_by_role("tab", name="Jobs").click()
            expect(panel.get_by_role("rowheader")).to_have_text([re.compile("survey")], timeout=TIMEOUT)

        context = bob.driver.identity.client_context((Role.DRIVER,))
        with urllib.request.urlopen(f"https://{mesh.address}/metrics", context=context) as response:
            assert b'computemesh_model_active_requests{model="smol",state="queued"} 0.0' in response.read()

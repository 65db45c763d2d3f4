"""What the mesh on screen costs: a real driver that knows many nodes, a real JupyterLab and a real Chromium.

Every half second a tenth of the nodes looks otherwise. The browser's main thread is read from Chromium's own counters,
the servers' CPU from the system's, with the panel open and closed in the same run.
"""

from __future__ import annotations

import gzip
import json
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from benchmarks._lab import crowd
from benchmarks.result import Direction, Result, median, spread_of
from computemesh.testing.browser import JupyterLab, chromium

SOME, FEW, MANY = 60, 500, 2000
ROOT = Path(__file__).parents[1]
BUNDLES = (ROOT / "jupyterlab_ext" / "labextension", ROOT / "driver" / "page")

FIRST_PAINT = """
localStorage.setItem('computemesh-as-map', 'yes');
window.painted = new Promise(done => window.addEventListener('pointerdown', () => {
  const begun = performance.now();
  const look = () => document.querySelector('.jp-Mesh-map :is(canvas, button)')
    ? requestAnimationFrame(() => setTimeout(() => done(performance.now() - begun)))
    : requestAnimationFrame(look);
  look();
}, { capture: true, once: true }));
undefined;
"""


@dataclass
class Watch:
    """What is measured of one page and the servers behind it."""

    page: Any
    servers: list[psutil.Process]
    seconds: float
    rounds: int
    devtools: Any = field(init=False)

    def __post_init__(self) -> None:
        self.devtools = self.page.context.new_cdp_session(self.page)
        # CPU time of the thread: what else the machine does is no cost of the page.
        self.devtools.send("Performance.enable", {"timeDomain": "threadTicks"})

    def main_thread(self) -> list[float]:
        """Return how many milliseconds a second the page's main thread works, one figure a round."""
        return [self._rate(self._tasks, self.seconds) for _ in range(self.rounds)]

    def usual_second(self) -> float:
        """Return the same for a usual second: one in which JupyterLab asks its server nothing."""
        return median([self._rate(self._tasks, 1) for _ in range(int(2 * self.seconds))])

    def servers_share(self) -> float:
        """Return how many percent of a core the servers use."""
        return self._rate(lambda: 100 * sum(sum(each.cpu_times()[:2]) for each in self.servers), self.seconds)

    def _rate(self, counted: Callable[[], float], seconds: float) -> float:
        begun, before = time.perf_counter(), counted()
        self.page.wait_for_timeout(1000 * seconds)
        return (counted() - before) / (time.perf_counter() - begun)

    def _tasks(self) -> float:
        metrics = {each["name"]: each["value"] for each in self.devtools.send("Performance.getMetrics")["metrics"]}
        return 1000 * float(metrics["TaskDuration"])

    def deltas(self) -> list[float]:
        """Return how large the feed's messages are on the wire, in kilobytes, compressed as the server does."""
        wire = zlib.compressobj(6, zlib.DEFLATED, -15)
        sizes: list[float] = []

        def hear(frame: dict[str, Any]) -> None:
            text = frame["response"]["payloadData"]
            if '"delta"' in text[:20]:
                sizes.append(len(wire.compress(text.encode()) + wire.flush(zlib.Z_SYNC_FLUSH)) / 1000)

        self.devtools.on("Network.webSocketFrameReceived", hear)
        self.devtools.send("Network.enable")
        self.page.wait_for_timeout(1000 * max(self.seconds, 2))  # the first message is left out
        self.devtools.send("Network.disable")
        return sizes[1:]

    def longest_while_scrolling(self) -> float:
        """Return how many milliseconds the longest task computes while the nodes are scrolled through."""
        browser = self.page.context.browser
        browser.start_tracing(page=self.page, categories=["toplevel"])
        self.page.locator(".jp-Mesh-scroll").first.hover()
        for turn in range(int(30 * self.seconds)):
            self.page.mouse.wheel(0, 400 if turn % 60 < 40 else -600)
            self.page.wait_for_timeout(16)
        return longest_task(json.loads(browser.stop_tracing())["traceEvents"])


def longest_task(events: list[dict[str, Any]]) -> float:
    """Return the CPU milliseconds of the longest task of a page's main thread in a trace of Chromium's."""
    names = [event for event in events if event["name"] == "thread_name"]
    pages = {(each["pid"], each["tid"]) for each in names if each["args"]["name"] == "CrRendererMain"}
    tasks = [event for event in events if event["name"].endswith("RunTask") and (event["pid"], event["tid"]) in pages]
    return float(max(task.get("tdur", 0) for task in tasks)) / 1000


def show(page: Any, view: str) -> None:
    """Show the nodes as ``Table`` or ``Map``."""
    page.locator(".jp-Mesh-choice").get_by_role("button", name=view, exact=True).click()


def first_paint(page: Any, lab: JupyterLab) -> float:
    """Open the panel for the first time; return the milliseconds from the click to the map on screen."""
    lab.open(page)
    page.wait_for_timeout(2000)
    page.evaluate(FIRST_PAINT)
    page.get_by_role("tab", name="Mesh").click()
    return float(page.evaluate("window.painted"))


@contextmanager
def watched(nodes: int, quick: bool) -> Iterator[tuple[JupyterLab, Watch]]:
    """Give a JupyterLab on a mesh of so many nodes, and what measures its page."""
    with crowd(nodes) as (home, driver), JupyterLab(home) as lab, chromium() as page:
        servers = [psutil.Process(driver), psutil.Process(lab.pid)]
        yield lab, Watch(page, servers, 1 if quick else 5, 1 if quick else 3)


def at_most(name: str, figures: list[float], unit: str, goal: float, against: str, **detail: Any) -> Result:
    """Return the worst a page meets as a result."""
    return Result(name, median(figures), unit, spread_of(figures), goal, Direction.AT_MOST, against, detail)


def closed(lab: JupyterLab, watch: Watch) -> Result:
    """Compare JupyterLab with the panel closed and without the extension, alternated."""
    found: dict[bool, list[float]] = {True: [], False: []}
    for panel in (False, True, True, False)[: 2 * watch.rounds]:
        lab.enable_panel(panel)
        lab.open(watch.page)
        watch.page.wait_for_timeout(3000)
        found[panel].append(watch.usual_second())
    lab.enable_panel(True)
    without = median(found[False])
    more = [each - without for each in found[True]]
    return at_most("closed panel, main thread a second", more, "ms", 3, f"JupyterLab without it: {without:.1f} ms")


def serving(nodes: int, watch: Watch) -> Result:
    """Compare the servers' work with the panel open and closed, alternated; it is open before and after.

    Now and then the driver's garbage is collected, which takes more than a page does in a round: hence more rounds.
    """
    more, closed = [], []
    for _ in range(3 * watch.rounds):
        opened = watch.servers_share()
        watch.page.get_by_role("tab", name="Mesh").click()
        watch.page.wait_for_timeout(500)
        closed.append(watch.servers_share())
        watch.page.get_by_role("tab", name="Mesh").click()
        watch.page.wait_for_timeout(1500)
        more.append(opened - closed[-1])
    against = f"the same with the panel closed: {median(closed):.1f} %"
    return at_most(f"{nodes} nodes, driver and Jupyter server, of a core for a page", more, "%", 2, against)


def opened(nodes: int, goal: float, watch: Watch, *, scrolls: bool) -> list[Result]:
    """Measure the open panel as a table and as a map."""
    results = []
    for view in ("Table", "Map"):
        show(watch.page, view)
        name = f"{nodes} nodes as a {view.lower()}"
        results.append(at_most(f"{name}, main thread a second", watch.main_thread(), "ms", goal, "nothing"))
        if scrolls:
            longest = watch.longest_while_scrolling()
            results.append(at_most(f"{name}, longest task while scrolling", [longest], "ms", 50, "nothing"))
    return results


def others(nodes: int, watch: Watch) -> list[Result]:
    """Measure what else the panel shows of many nodes and their work: lists, pages, and one of Dask's plots."""
    panel, results = watch.page.get_by_role("region", name="Mesh", exact=True), []

    def measured(what: str) -> None:
        watch.page.wait_for_timeout(1000)
        name = f"{nodes} nodes, {what}, main thread a second"
        results.append(at_most(name, watch.main_thread(), "ms", 60, "nothing"))

    for tab in ("Work", "Tasks", "Failures", "Savings"):
        panel.get_by_role("tab", name=tab).click()
        measured(tab.lower())
    for tab, first in (("Tasks", ".jp-Mesh-lines .jp-Mesh-name"), ("Nodes", ".jp-Mesh-spot")):
        panel.get_by_role("tab", name=tab).click()
        panel.locator(first).first.click()
        measured(f"the page of one of the {tab.lower()}")
        panel.get_by_role("button", name="Back").click()
    panel.get_by_role("tab", name="Plots").click()
    panel.get_by_role("button", name="Workers memory", exact=True).click()
    watch.page.frame_locator("iframe[title='Workers memory']").locator("canvas").first.wait_for()
    measured("one of Dask's plots")
    return results


def bundle() -> Result:
    """Return how much a browser loads, as servers compress it."""
    sizes = [sum(len(gzip.compress(file.read_bytes())) for file in each.rglob("*.*s*")) / 1000 for each in BUNDLES]
    return at_most("bundle, the larger of both homes", [max(sizes)], "kB", 250, "nothing")


def run(quick: bool) -> list[Result]:
    """Measure."""
    results = [bundle()]
    for nodes in () if quick else (SOME, FEW):
        with watched(nodes, quick) as (lab, watch):
            first_paint(watch.page, lab)
            results += opened(nodes, 40, watch, scrolls=False)
    nodes = FEW if quick else MANY
    with watched(nodes, quick) as (lab, watch):
        results.append(closed(lab, watch))
        paints = [first_paint(watch.page, lab) for _ in range(watch.rounds)]
        results.append(at_most(f"{nodes} nodes, from the click to the map", paints, "ms", 500, "nothing"))
        results.append(serving(nodes, watch))
        results.append(at_most(f"{nodes} nodes, a message, compressed", watch.deltas(), "kB", 10, "nothing"))
        results += opened(nodes, 60, watch, scrolls=True)
        results += others(nodes, watch)
    return results

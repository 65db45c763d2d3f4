"""Dashboard overhead, measured with a real driver, JupyterLab and Chromium and many simulated nodes.

A tenth of the nodes change every half second. Main-thread time comes from Chromium's performance counters. Server CPU
time comes from the operating system, with the panel alternately open and closed.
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
from playwright.sync_api import CDPSession, Page

from benchmarks._lab import simulated_driver
from benchmarks.result import Direction, Result, median, min_max
from computemesh import MeshCluster
from computemesh.testing.browser import JupyterLab, chromium

SMALL_MESH, MEDIUM_MESH, LARGE_MESH = 60, 500, 2000
ROOT = Path(__file__).parents[1]
BUNDLES = (ROOT / "jupyterlab_ext" / "labextension", ROOT / "driver" / "page")

FIRST_PAINT = """
localStorage.setItem('computemesh-node-view', 'map');
window.painted = new Promise(done => window.addEventListener('pointerdown', () => {
  const start = performance.now();
  const poll = () => document.querySelector('.jp-Mesh-map :is(canvas, button)')
    ? requestAnimationFrame(() => setTimeout(() => done(performance.now() - start)))
    : requestAnimationFrame(poll);
  poll();
}, { capture: true, once: true }));
undefined;
"""


@dataclass
class PageProfiler:
    """Measures one browser page and the servers behind it."""

    page: Page
    servers: list[psutil.Process]
    seconds: float
    rounds: int
    devtools: CDPSession = field(init=False)

    def __post_init__(self) -> None:
        self.devtools = self.page.context.new_cdp_session(self.page)
        # Use thread CPU time to exclude other load on the machine.
        self.devtools.send("Performance.enable", {"timeDomain": "threadTicks"})

    def main_thread(self) -> list[float]:
        """Return the main-thread time in milliseconds per second, for each round."""
        return [self._rate(self._task_duration, self.seconds) for _ in range(self.rounds)]

    def median_main_thread(self) -> float:
        """Return the median over one-second windows, which excludes JupyterLab's own periodic polling."""
        return median([self._rate(self._task_duration, 1) for _ in range(int(2 * self.seconds))])

    def server_cpu(self) -> float:
        """Return the servers' CPU usage in percent of one core."""
        return self._rate(lambda: 100 * sum(sum(server.cpu_times()[:2]) for server in self.servers), self.seconds)

    def _rate(self, counter: Callable[[], float], seconds: float) -> float:
        start, before = time.perf_counter(), counter()
        self.page.wait_for_timeout(1000 * seconds)
        return (counter() - before) / (time.perf_counter() - start)

    def _task_duration(self) -> float:
        metrics = {entry["name"]: entry["value"] for entry in self.devtools.send("Performance.getMetrics")["metrics"]}
        return 1000 * float(metrics["TaskDuration"])

    def delta_sizes(self) -> list[float]:
        """Return the compressed sizes of the feed's delta messages in kilobytes."""
        compressor = zlib.compressobj(6, zlib.DEFLATED, -15)
        sizes: list[float] = []

        def on_frame(frame: dict[str, Any]) -> None:
            text = frame["response"]["payloadData"]
            if '"delta"' in text[:20]:
                sizes.append(len(compressor.compress(text.encode()) + compressor.flush(zlib.Z_SYNC_FLUSH)) / 1000)

        self.devtools.on("Network.webSocketFrameReceived", on_frame)
        self.devtools.send("Network.enable")
        self.page.wait_for_timeout(1000 * max(self.seconds, 2))  # long enough to discard the first message
        self.devtools.send("Network.disable")
        return sizes[1:]

    def longest_while_scrolling(self) -> float:
        """Return the CPU milliseconds of the longest main-thread task while scrolling through the nodes."""
        browser = self.page.context.browser
        assert browser is not None
        browser.start_tracing(page=self.page, categories=["toplevel"])
        self.page.locator(".jp-Mesh-scroll").first.hover()
        for step in range(int(30 * self.seconds)):
            self.page.mouse.wheel(0, 400 if step % 60 < 40 else -600)
            self.page.wait_for_timeout(16)
        return longest_task(json.loads(browser.stop_tracing())["traceEvents"])


def longest_task(events: list[dict[str, Any]]) -> float:
    """Return the CPU milliseconds of the longest renderer main-thread task in a Chromium trace."""
    names = [event for event in events if event["name"] == "thread_name"]
    pages = {(entry["pid"], entry["tid"]) for entry in names if entry["args"]["name"] == "CrRendererMain"}
    tasks = [event for event in events if event["name"].endswith("RunTask") and (event["pid"], event["tid"]) in pages]
    return float(max(task.get("tdur", 0) for task in tasks)) / 1000


def select_view(page: Page, view: str) -> None:
    """Show the nodes as ``Table`` or ``Map``."""
    page.locator(".jp-Mesh-toggle").get_by_role("button", name=view, exact=True).click()


def first_paint(page: Page, lab: JupyterLab) -> float:
    """Open the panel for the first time; return the milliseconds time to first paint of the map on screen."""
    lab.open(page)
    page.wait_for_timeout(2000)
    page.evaluate(FIRST_PAINT)
    page.get_by_role("tab", name="Mesh").click()
    return float(page.evaluate("window.painted"))


@contextmanager
def profiled_lab(nodes: int, quick: bool) -> Iterator[tuple[JupyterLab, PageProfiler]]:
    """Yield a JupyterLab connected to a mesh of `nodes` simulated nodes, and a profiler for its page."""
    with simulated_driver(nodes) as (home, driver), JupyterLab(home) as lab, chromium() as page:
        servers = [psutil.Process(driver), psutil.Process(lab.pid)]
        yield lab, PageProfiler(page, servers, 1 if quick else 5, 1 if quick else 3)


def at_most(name: str, values: list[float], unit: str, goal: float, baseline: str, **detail: Any) -> Result:
    """Return a result whose median must not exceed `goal`."""
    return Result(name, median(values), unit, min_max(values), goal, Direction.AT_MOST, baseline, detail)


def measure_closed_panel(lab: JupyterLab, profiler: PageProfiler) -> Result:
    """Compare JupyterLab with the panel closed to JupyterLab without the extension, in alternating runs."""
    timings: dict[bool, list[float]] = {True: [], False: []}
    for panel in (False, True, True, False)[: 2 * profiler.rounds]:
        lab.enable_panel(panel)
        lab.open(profiler.page)
        profiler.page.wait_for_timeout(3000)
        timings[panel].append(profiler.median_main_thread())
    lab.enable_panel(True)
    without = median(timings[False])
    overhead = [value - without for value in timings[True]]
    return at_most(
        "closed panel, main-thread time per second",
        overhead,
        "ms",
        3,
        f"JupyterLab without the extension: {without:.1f} ms",
    )


def measure_servers(nodes: int, profiler: PageProfiler) -> Result:
    """Compare server CPU usage with the panel open and closed. The panel is open on entry and on return.

    This needs extra rounds, because one garbage collection in the driver costs more than a round of serving the page.
    """
    overhead, closed = [], []
    for _ in range(3 * profiler.rounds):
        opened = profiler.server_cpu()
        profiler.page.get_by_role("tab", name="Mesh").click()
        profiler.page.wait_for_timeout(500)
        closed.append(profiler.server_cpu())
        profiler.page.get_by_role("tab", name="Mesh").click()
        profiler.page.wait_for_timeout(1500)
        overhead.append(opened - closed[-1])
    baseline = f"panel closed: {median(closed):.1f} %"
    return at_most(f"{nodes} nodes, driver and Jupyter server CPU per page", overhead, "%", 2, baseline)


def measure_node_views(nodes: int, goal: float, profiler: PageProfiler, *, scrolls: bool) -> list[Result]:
    """Measure the open panel as a table and as a map."""
    results = []
    for view in ("Table", "Map"):
        select_view(profiler.page, view)
        name = f"{nodes} nodes as a {view.lower()}"
        results.append(
            at_most(f"{name}, main-thread time per second", profiler.main_thread(), "ms", goal, "no baseline")
        )
        if scrolls:
            longest = profiler.longest_while_scrolling()
            results.append(at_most(f"{name}, longest task while scrolling", [longest], "ms", 50, "no baseline"))
    return results


def measure_other_views(nodes: int, lab: JupyterLab, profiler: PageProfiler) -> list[Result]:
    """Measure the remaining tabs, the detail pages and a Dask plot."""
    panel, results = profiler.page.get_by_role("region", name="Mesh", exact=True), []

    def measure(view: str) -> None:
        profiler.page.wait_for_timeout(1000)
        name = f"{nodes} nodes, {view}, main-thread time per second"
        results.append(at_most(name, profiler.main_thread(), "ms", 60, "no baseline"))

    for tab in ("Jobs", "Tasks", "Clusters", "Failures", "Savings"):
        panel.get_by_role("tab", name=tab).click()
        measure(tab.lower())
    for tab, selector in (("Tasks", ".jp-Mesh-processTable .jp-Mesh-name"), ("Nodes", ".jp-Mesh-cellOverlay")):
        panel.get_by_role("tab", name=tab).click()
        panel.locator(selector).first.click()
        measure(f"{tab.lower()} detail page")
        panel.get_by_role("button", name="Back").click()
    with MeshCluster(home=lab.home):  # The simulated clusters have no plots.
        panel.get_by_role("tab", name="Plots").click()
        panel.get_by_role("button", name="Workers memory", exact=True).click()
        profiler.page.frame_locator("iframe[title='Workers memory']").locator("canvas").first.wait_for()
        measure("Dask plot")
    return results


def measure_bundle() -> Result:
    """Measure the gzipped size of the larger JavaScript bundle."""
    sizes = [sum(len(gzip.compress(file.read_bytes())) for file in path.rglob("*.*s*")) / 1000 for path in BUNDLES]
    return at_most("largest bundle, gzipped", [max(sizes)], "kB", 250, "no baseline")


def run(quick: bool) -> list[Result]:
    """Run the benchmark."""
    results = [measure_bundle()]
    for nodes in () if quick else (SMALL_MESH, MEDIUM_MESH):
        with profiled_lab(nodes, quick) as (lab, profiler):
            first_paint(profiler.page, lab)
            results += measure_node_views(nodes, 40, profiler, scrolls=False)
    nodes = MEDIUM_MESH if quick else LARGE_MESH
    with profiled_lab(nodes, quick) as (lab, profiler):
        results.append(measure_closed_panel(lab, profiler))
        paints = [first_paint(profiler.page, lab) for _ in range(profiler.rounds)]
        results.append(at_most(f"{nodes} nodes, time to first paint of the map", paints, "ms", 500, "no baseline"))
        results.append(measure_servers(nodes, profiler))
        results.append(
            at_most(f"{nodes} nodes, compressed delta size", profiler.delta_sizes(), "kB", 10, "no baseline")
        )
        results += measure_node_views(nodes, 60, profiler, scrolls=True)
        results += measure_other_views(nodes, lab, profiler)
    return results

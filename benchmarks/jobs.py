"""Batch jobs on a real mesh: throughput, start latency, mixed costs and a large submission.

The mesh, its user, gpumesh and ``xargs`` all use a Python with only their own packages. gpumesh is installed from the
package index. Times include the start of the command line client. gpumesh's client polls for the end of a job every
two seconds, which adds up to that much to its time.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import secrets
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence

import psutil
import uv

from benchmarks._mesh import time_call
from benchmarks.result import Direction, Result, median, min_max
from computemesh.net.api_client import DriverClient
from computemesh.net.job_client import JobClient
from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.environments import base_python

CORES = os.cpu_count() or 1
GPUMESH = "gpumesh==3.2.0"
SPEEDS = (1, 2, 4, 8)
TRIVIAL = 'import json, sys\nprint(json.dumps({"y": json.load(sys.stdin)["x"] * 2}))\n'
CLOCK = "import time\nprint(time.time())\n"
SPIN = """\
import json, sys, time
seconds = json.load(sys.stdin)["seconds"]
while time.process_time() < seconds:
    pass
print(0)
"""


class Mesh:
    """A driver, and an ordinary user who runs the ``mesh`` command in `directory`."""

    def __init__(self, harness: MeshHarness) -> None:
        self.harness, self.directory = harness, harness.directory / "project"
        self.directory.mkdir()
        self.jobs = JobClient(DriverClient(harness.login("ada"), timeout=60))

    def build_command(self, source: str, payloads: Sequence[object], *options: str) -> list[str]:
        (self.directory / "task.py").write_text(source)
        (self.directory / "payloads.json").write_text(json.dumps(payloads))
        arguments = ["submit", "task.py", "--payloads", "payloads.json", "--json", *options]
        return [str(base_python()), "-m", "computemesh", *arguments, "--home", str(self.harness.get_home("ada"))]

    def run(self, command: Sequence[str]) -> float:
        return time_call(lambda: subprocess.run(command, cwd=self.directory, check=True, capture_output=True))

    def get_results(self) -> list[object]:
        """Return the results of the newest job."""
        return [json.loads(task.result_json) for task in self.jobs.iterate_tasks(self.jobs.list_jobs()[0].id)]


@contextlib.contextmanager
def start_mesh(nodes: Mapping[str, Sequence[str]]) -> Iterator[Mesh]:
    with MeshHarness(environment={"PYTHONPATH": "", "PYTHONSAFEPATH": "1"}) as harness:
        harness.interpreter = str(base_python())
        harness.start_driver()
        for name, options in nodes.items():  # One at a time, so that each measures its speed on an idle machine.
            harness.start_node(name, *options)
            harness.wait_for_nodes(name)
        mesh = Mesh(harness)
        mesh.run(mesh.build_command(TRIVIAL, [{"x": 1}] * 2 * len(nodes), "--wait"))
        yield mesh


@contextlib.contextmanager
def start_gpumesh(mesh: Mesh) -> Iterator[list[str]]:
    """Start a coordinator and one worker for each core, and yield the command that submits the mesh's last job."""
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        python = f"{directory}/venv/bin/python"
        subprocess.run([uv.find_uv_bin(), "venv", "-q", "-p", sys.executable, f"{directory}/venv"], check=True)
        subprocess.run(
            [uv.find_uv_bin(), "pip", "install", "-q", "--compile-bytecode", "-p", python, GPUMESH], check=True
        )
        port, token = mesh.harness.reserve_port(), secrets.token_hex(16)
        url, gpumesh = f"http://127.0.0.1:{port}", ["env", f"HOME={directory}", python, "-m", "gpumesh"]

        def start(*arguments: str) -> None:
            command = [*gpumesh, *arguments, "--token", token]
            process = subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            stack.callback(process.wait)
            stack.callback(process.kill)

        def list_workers() -> subprocess.CompletedProcess[str]:
            return subprocess.run([*gpumesh, "workers", "--url", url, "--token", token], capture_output=True, text=True)

        start("serve", "--port", str(port), "--no-discovery", "--no-self-worker")
        wait_for(lambda: list_workers().returncode == 0, "gpumesh's coordinator")
        for _ in range(CORES):
            start("join", url)
        wait_for(lambda: list_workers().stdout.count("alive") >= CORES, "gpumesh's workers")
        yield [*gpumesh, "submit", "task.py", "--payloads", "payloads.json", "--wait", "--url", url, "--token", token]


def measure_throughput(mesh: Mesh, tasks: int, rounds: int) -> list[Result]:
    command = mesh.build_command(TRIVIAL, [{"x": x} for x in range(tasks)], "--wait")
    each = f'echo "{{\\"x\\": $0}}" | exec {base_python()} task.py'
    xargs = ["sh", "-c", f"seq {tasks} | xargs -P {CORES} -n 1 sh -c '{each}'"]
    with start_gpumesh(mesh) as gpumesh:
        times = [(mesh.run(command), mesh.run(gpumesh), mesh.run(xargs)) for _ in range(rounds)]
    if mesh.get_results() != [{"y": 2 * x} for x in range(tasks)]:
        raise AssertionError("The job has wrong results.")
    seconds = [median(column) for column in zip(*times, strict=True)]
    detail: dict[str, object] = dict(zip(("mesh", "gpumesh", "xargs"), (f"{s:.2f} s" for s in seconds), strict=True))
    return [
        Result(
            name=f"{tasks} trivial scripts",
            value=seconds[0] / seconds[column],
            unit="times as long",
            spread=min_max([row[0] / row[column] for row in times]),
            goal=goal,
            direction=Direction.AT_MOST,
            compared_with=f"{peer}, {CORES} at a time, same run",
            detail=detail,
        )
        for column, peer, goal in ((1, GPUMESH, 1.0), (2, "xargs -P", 1.5))
    ]


def measure_latency(mesh: Mesh, rounds: int) -> Result:
    command, totals, queued = mesh.build_command(CLOCK, [{}], "--wait"), [], []
    for _ in range(rounds):
        time.sleep(3)  # lets the node become idle
        start = time.time()
        mesh.run(command)
        started = float(str(mesh.get_results()[0]))
        totals.append(started - start)
        queued.append(started - mesh.jobs.list_jobs()[0].created_at)
    return Result(
        name="submit to start",
        value=median(totals),
        unit="s",
        spread=min_max(totals),
        goal=0.5,
        direction=Direction.AT_MOST,
        compared_with="nothing; from the start of `mesh submit` to the script's first line, with a cached environment",
        detail={"from the driver's acceptance": f"{median(queued):.2f} s"},
    )


def measure_large_job(mesh: Mesh, tasks: int) -> list[Result]:
    command = mesh.build_command(TRIVIAL, [{"x": x, "rate": x / 7, "name": f"case-{x}"} for x in range(tasks)])
    driver, done, delays, peak = psutil.Process(mesh.harness.processes["driver"].pid), threading.Event(), [], [0]

    def watch() -> None:
        while not done.wait(0.02):
            delays.append(time_call(mesh.harness.api.status))
            peak[0] = max(peak[0], driver.memory_info().rss)

    (watcher := threading.Thread(target=watch)).start()
    start, process = (
        time.perf_counter(),
        psutil.Popen(command, cwd=mesh.directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL),
    )
    client = 0
    while process.poll() is None:
        with contextlib.suppress(psutil.Error):
            client = max(client, process.memory_info().rss)
        time.sleep(0.01)
    seconds = time.perf_counter() - start
    job = mesh.jobs.list_jobs()[0]
    wait_for(lambda: mesh.jobs.get(job.id).counts.succeeded, "the first result")
    mesh.jobs.cancel(job.id)
    done.set()
    watcher.join()
    if job.counts.total != tasks or mesh.harness.events("node-suspected"):
        raise AssertionError("The job was not accepted, or a node was suspected.")
    sizes: dict[str, object] = {"driver": f"{peak[0] / 1e6:.0f} MB", "client": f"{client / 1e6:.0f} MB"}
    figures: tuple[tuple[str, float, str, float, str, dict[str, object]], ...] = (
        ("time to accept", seconds, "s", 10.0, "nothing", {}),
        ("peak memory", (peak[0] + client) / 1e6, "MB", 300.0, "nothing; the sum of both processes' RSS", sizes),
        ("longest response of the driver", max(delays), "s", 2.0, "the interval of heartbeats", {}),
    )
    return [
        Result(f"{tasks:,} payloads, {name}", value, unit, (value, value), goal, Direction.AT_MOST, baseline, detail)
        for name, value, unit, goal, baseline, detail in figures
    ]


def measure_mixed_costs(makespan: float, rounds: int) -> Result:
    """Run CPU-bound tasks on nodes whose owners share different parts of one core."""
    cores = [0.1 * speed for speed in SPEEDS]
    nodes = {
        f"speed{speed}": ("--cpu", f"{100 * share / CORES:g}%") for speed, share in zip(SPEEDS, cores, strict=True)
    }
    ratios: dict[bool, list[float]] = {True: [], False: []}
    with start_mesh(nodes) as mesh:
        for seed in range(rounds):
            costs = random.Random(seed).choices((1, 2, 4, 8, 16), weights=(8, 6, 4, 2, 1), k=40)
            seconds = [cost * makespan * sum(cores) / sum(costs) for cost in costs]
            bound = max(makespan, max(seconds) / max(cores))
            for declared, results in ratios.items():
                payloads = [{"seconds": item, "cost": item if declared else 1} for item in seconds]
                results.append(mesh.run(mesh.build_command(SPIN, payloads, "--wait")) / bound)
    return Result(
        name="mixed costs on nodes of speeds 1:2:4:8",
        value=median(ratios[True]),
        unit="times the lower bound",
        spread=min_max(ratios[True]),
        goal=1.1,
        direction=Direction.AT_MOST,
        compared_with=f"the tasks' CPU time divided by the nodes' CPU shares, {makespan:g} s",
        detail={"the same tasks without costs": f"{median(ratios[False]):.2f} times the lower bound"},
    )


def run(quick: bool) -> list[Result]:
    with start_mesh({"desk": ("--threads", str(CORES))}) as mesh:
        results = measure_throughput(mesh, *((20, 1) if quick else (500, 3)))
        results.append(measure_latency(mesh, 1 if quick else 5))
        results += measure_large_job(mesh, 1000 if quick else 100_000)
    return [*results, measure_mixed_costs(*((3.0, 1) if quick else (40.0, 3)))]

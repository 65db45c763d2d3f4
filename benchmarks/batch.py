"""Throughput of `mesh batch` and papermill for six notebooks on two nodes with two slots each.

Three variants alternate: one `mesh batch` process, six concurrent ``papermill --engine mesh`` processes, and one plain
papermill process per slot. Times include imports and connection setup.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks._mesh import mesh_cluster
from benchmarks.result import Direction, Result, median, min_max

GOAL = 1.8
NOTEBOOKS = 6
NODES, SLOTS = 2, 2
CELLS = ("import time\ntotal = 0", "for number in range(5):\n    time.sleep(0.1)\n    total += number", "total")

_BATCH = """
import computemesh as mesh
from pathlib import Path
from computemesh.kernel.notebook.batch import BatchOptions
from computemesh.kernel.notebook.batch import run_batch
mesh.connect({address!r})
raise SystemExit(run_batch([Path(name) for name in {notebooks!r}], Path({out!r}), BatchOptions(), resume=False))
"""
_MESH_PAPERMILL = """
import computemesh as mesh, papermill
mesh.connect({address!r})
papermill.execute_notebook({source!r}, {target!r}, engine_name="mesh", progress_bar=False)
"""
_PLAIN_PAPERMILL = """
import papermill
papermill.execute_notebook({source!r}, {target!r}, progress_bar=False)
"""


def write_notebooks(directory: Path, count: int) -> list[Path]:
    import nbformat

    paths = []
    for number in range(count):
        notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in CELLS])
        notebook.metadata["kernelspec"] = {"name": "python3", "display_name": "Python 3", "language": "python"}
        paths.append(directory / f"{number}.ipynb")
        nbformat.write(notebook, paths[-1])
    return paths


def _run(script: str) -> None:
    subprocess.run([sys.executable, "-c", script], check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def run_mesh_batch(address: str, notebooks: list[Path], out: Path) -> None:
    _run(_BATCH.format(address=address, notebooks=[str(name) for name in notebooks], out=str(out)))


def run_mesh_papermill(address: str, notebooks: list[Path], out: Path) -> None:
    _run_parallel(len(notebooks), _MESH_PAPERMILL, notebooks, out, address)


def run_plain_papermill(address: str, notebooks: list[Path], out: Path) -> None:
    _run_parallel(NODES * SLOTS, _PLAIN_PAPERMILL, notebooks, out, address)


def _run_parallel(concurrency: int, script: str, notebooks: list[Path], out: Path, address: str) -> None:
    scripts = [script.format(address=address, source=str(path), target=str(out / path.name)) for path in notebooks]
    with ThreadPoolExecutor(concurrency) as executor:
        list(executor.map(_run, scripts))


RUNNERS: dict[str, Callable[[str, list[Path], Path], None]] = {
    "mesh batch": run_mesh_batch,
    "papermill --engine mesh, six processes": run_mesh_papermill,
    "plain papermill, four processes at a time": run_plain_papermill,
}


def run(quick: bool) -> Result:
    rounds, count = (1, 1) if quick else (5, NOTEBOOKS)
    durations: dict[str, list[float]] = {name: [] for name in RUNNERS}
    with tempfile.TemporaryDirectory() as directory, mesh_cluster(NODES, SLOTS) as (cluster, _):
        notebooks = write_notebooks(Path(directory), count)
        # New workers are still starting their warm processes.
        run_mesh_batch(cluster.scheduler_address, notebooks[:1], Path(directory, "warm"))
        for number in range(rounds):
            for name, runner in RUNNERS.items():
                out = Path(directory, f"{number}-{len(durations[name])}-{abs(hash(name))}")
                out.mkdir()
                start_time = time.perf_counter()
                runner(cluster.scheduler_address, notebooks, out)
                durations[name].append(time.perf_counter() - start_time)
    batch, papermill, plain = (durations[name] for name in RUNNERS)
    detail: dict[str, object] = {name: f"{median(seconds):.1f} s" for name, seconds in durations.items()}
    detail["against plain papermill"] = f"{median(plain) / median(batch):.2f} times as fast"
    return Result(
        name="mesh batch",
        value=median(papermill) / median(batch),
        unit="times as fast",
        spread=min_max([baseline / duration for baseline, duration in zip(papermill, batch, strict=True)]),
        goal=GOAL,
        direction=Direction.AT_LEAST,
        compared_with=f"{count} processes of `papermill --engine mesh` on the same {NODES * SLOTS} slots, same run",
        detail=detail,
    )

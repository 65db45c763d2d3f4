"""Latency that a trivial `%%mesh` cell adds to `client.submit(...).result()`."""

from __future__ import annotations

import statistics
import time

from distributed import Client

from benchmarks._mesh import has_process_executor, mesh_cluster, time_call
from benchmarks.result import Direction, Result

GOAL = 0.030


def _add(a: int, b: int) -> int:
    return a + b


def measure(client: Client, rounds: int) -> tuple[list[float], list[float]]:
    """Return the durations in seconds of alternating cells and `submit` calls."""
    from IPython.core.interactiveshell import InteractiveShell
    from IPython.utils.capture import capture_output

    import computemesh as mesh

    shell = InteractiveShell.instance()
    shell.run_line_magic("load_ext", "computemesh")
    mesh.connect(client=client)

    def run_cell() -> None:
        with capture_output():
            result = shell.run_cell("%%mesh\n1 + 1")
        result.raise_error()

    for _ in range(3):
        run_cell()
    cells, submits = [], []
    for number in range(rounds):
        cells.append(time_call(run_cell))
        submits.append(time_call(lambda: client.submit(_add, number, 1, pure=False).result()))  # noqa: B023
        # Let the warm pool refill, as it does while a user pauses between cells.
        time.sleep(0.1)
    shell.run_line_magic("unload_ext", "computemesh")
    return cells, submits


def run(quick: bool) -> Result:
    with mesh_cluster(2) as (_, client):
        uses_processes = has_process_executor(client)
        cells, submits = measure(client, 20 if quick else 100)
    overheads = [cell - submit for cell, submit in zip(cells, submits, strict=True)]
    executor = "process executor" if uses_processes else "thread executor"
    return Result(
        name="%%mesh latency overhead",
        value=statistics.median(overheads),
        unit="s",
        spread=(min(overheads), max(overheads)),
        goal=GOAL,
        direction=Direction.AT_MOST,
        compared_with=f"client.submit(...).result() in the same run: {statistics.median(submits):.4f} s ({executor})",
    )

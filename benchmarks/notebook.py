"""Notebook performance compared with ipyparallel and plain Dask on the same number of slots.

Measures cell latency, a loop over short items, transfers of a shared array, and output throughput.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any

from distributed import Client
from IPython.core.interactiveshell import InteractiveShell

from benchmarks import cell
from benchmarks._mesh import mesh_cluster, time_call
from benchmarks.result import Direction, Result, median, min_max

ITEMS, ITEM_SECONDS, LOOP_GOAL = 1_000, 0.010, 1.15
ARRAY_BYTES, RUNS, UPLOAD_GOAL = 200_000_000, 8, 1.1
LINES, PRINTERS, LINES_GOAL = 10_000, 4, 2.0


@contextlib.contextmanager
def mesh_shell(workers: int) -> Iterator[tuple[InteractiveShell, Client]]:
    """Yield an IPython shell that is connected to a local cluster, and its client."""
    import computemesh as mesh

    with mesh_cluster(workers) as (_, client):
        shell = InteractiveShell.instance()
        shell.run_line_magic("load_ext", "computemesh")
        mesh.connect(client=client)
        run_cell(shell, "%%mesh\n1 + 1")
        try:
            yield shell, client
        finally:
            shell.run_line_magic("unload_ext", "computemesh")


def run_cell(shell: InteractiveShell, source: str) -> tuple[float, str]:
    """Run a cell and return its duration in seconds and its stdout."""
    from IPython.utils.capture import capture_output

    start_time = time.perf_counter()
    with capture_output() as captured:
        shell.run_cell(source).raise_error()
    return time.perf_counter() - start_time, captured.stdout


@contextlib.contextmanager
def ipyparallel_view(engines: int) -> Iterator[Any]:
    try:
        import ipyparallel
    except ImportError:
        raise SystemExit("This benchmark requires ipyparallel. Run: pip install -e '.[benchmarks]'") from None

    with ipyparallel.Cluster(n=engines, log_level=50) as client:
        yield client.load_balanced_view()


def sleep_item(_: int, seconds: float = ITEM_SECONDS) -> int:
    time.sleep(seconds)
    return 1


def _measure_loop(shell: InteractiveShell, client: Client, view: Any, items: int, rounds: int) -> Result:
    ideal = items * ITEM_SECONDS / 2
    shell.user_ns["count"] = items
    source = f"%%mesh for item in range(count)\nimport time\ntime.sleep({ITEM_SECONDS})\nitem"
    durations: dict[str, list[float]] = {"%%mesh for": [], "client.map": [], "ipyparallel, load-balanced map": []}
    for _ in range(rounds):
        durations["%%mesh for"].append(run_cell(shell, source)[0])
        durations["client.map"].append(
            time_call(lambda: client.gather(client.map(sleep_item, range(items), pure=False)))
        )
        durations["ipyparallel, load-balanced map"].append(time_call(lambda: view.map_sync(sleep_item, range(items))))
    ratios = [seconds / ideal for seconds in durations["%%mesh for"]]
    return Result(
        name="%%mesh for, many short items",
        value=median(ratios),
        unit="of the ideal time",
        spread=min_max(ratios),
        goal=LOOP_GOAL,
        direction=Direction.AT_MOST,
        compared_with=f"{items} items of {ITEM_SECONDS * 1000:.0f} ms on 2 slots, ideally {ideal:.2f} s",
        detail={name: f"{median(seconds):.2f} s" for name, seconds in durations.items()},
    )


def _measure_upload(shell: InteractiveShell, client: Client, array_bytes: int) -> Result:
    import numpy as np

    shell.user_ns["big"] = np.random.default_rng(0).random(array_bytes // 8)
    before = _network_bytes()
    seconds, _ = run_cell(shell, f"%%mesh for part in range({RUNS}) --max-input-size 1GB\nfloat(big[part])")
    cached_seconds, _ = run_cell(shell, f"%%mesh for part in range({RUNS}) --max-input-size 1GB\nfloat(big[part])")
    transferred = _network_bytes() - before
    nodes = len(client.scheduler_info(n_workers=-1)["workers"])
    # Ideally, the array is transferred once per node.
    copies = transferred / array_bytes / nodes
    return Result(
        name="transfers of a large shared array",
        value=copies,
        unit="per node",
        spread=(copies, copies),
        goal=UPLOAD_GOAL,
        direction=Direction.AT_MOST,
        compared_with=f"{RUNS} runs on {nodes} nodes, twice, {array_bytes / 1e6:.0f} MB: bytes on loopback",
        detail={"first cell": f"{seconds:.2f} s", "second cell": f"{cached_seconds:.2f} s"},
    )


def _network_bytes() -> int:
    import psutil

    return int(psutil.net_io_counters(pernic=True)["lo"].bytes_recv)


def _measure_output(shell: InteractiveShell, lines: int, rounds: int) -> Result:
    source = (
        f"%%mesh for run in range({PRINTERS}) --show-all\nfor line in range({lines // PRINTERS}):\n    print(run, line)"
    )
    durations = []
    for _ in range(rounds):
        seconds, stdout = run_cell(shell, source)
        if stdout.count("\n") < lines:
            raise RuntimeError(f"Only {stdout.count(chr(10))} of {lines} lines were displayed.")
        durations.append(seconds)
    return Result(
        name="output display time",
        value=median(durations),
        unit="s",
        spread=min_max(durations),
        goal=LINES_GOAL,
        direction=Direction.AT_MOST,
        compared_with=f"{lines} lines from {PRINTERS} runs until all are shown",
    )


def _measure_ipyparallel(view: Any, rounds: int) -> float:
    return median([time_call(lambda: view.apply_sync(int, 1)) for _ in range(rounds)])


def run(quick: bool) -> list[Result]:
    latency = cell.run(quick)
    items, rounds, array_bytes, lines = (60, 1, 2_000_000, 400) if quick else (ITEMS, 5, ARRAY_BYTES, LINES)
    with ipyparallel_view(2) as view:
        latency.detail["ipyparallel, one call"] = f"{_measure_ipyparallel(view, 20):.4f} s"
        with mesh_shell(2) as (shell, client):
            loop = _measure_loop(shell, client, view, items, rounds)
            upload = _measure_upload(shell, client, array_bytes)
    with mesh_shell(4) as (shell, _):
        output = _measure_output(shell, lines, rounds)
    return [latency, loop, upload, output]

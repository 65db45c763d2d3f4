"""Time from the owner's key press until all processes under the agent are suspended.

The node runs a busy task process with a child, and a busy thread. Keys are sent to a real X server, and the time
includes starting xdotool. The tasks resume between key presses.
"""

from __future__ import annotations

import contextlib
import time

import psutil

from benchmarks._desktop import descendant_pids, desktop_node, press_key, virtual_display
from benchmarks.result import Direction, Result, median, min_max
from computemesh.node_agent.platforms.processes import STOPPED_STATES, get_process_state, is_stopped
from computemesh.testing import wait_for

GOAL = 0.250
POLICY = (
    'idle-after = "2 s"\nresume-after = "2 s"\nevict-after = "1 h"\n'
    'owner-cpu-threshold = "100 %"\nreserved-disk = "0 B"\nreserved-memory = "0 B"\n'
)
BUSY_SCRIPT = """
import subprocess, time
child = subprocess.Popen(["sleep", "100000"])
while True:
    sum(range(100_000))
"""


def burn_cpu_with_child() -> None:
    exec(BUSY_SCRIPT, {})


def burn_cpu_with_gil() -> None:
    """Compute forever in long calls that hold the GIL."""
    while True:
        sum(range(300_000))


def _command_line(pid: int) -> str:
    with contextlib.suppress(psutil.Error):
        return " ".join(psutil.Process(pid).cmdline())[:200]
    return str(pid)


def filter_running(processes: list[int]) -> list[int]:
    return [pid for pid in processes if not is_stopped(pid)]


def measure_reaction(agent: int, display: str) -> float:
    """Press a key and return the seconds until all processes are suspended. Waits for them to resume."""
    start_time = time.perf_counter()
    press_key(display)
    while True:
        running = descendant_pids(agent)
        while running := filter_running(running):
            time.sleep(0.001)
            if time.perf_counter() - start_time > 30:
                raise RuntimeError(
                    f"Processes were not suspended within 30 s: {[_command_line(pid) for pid in running]}"
                )
        latency = time.perf_counter() - start_time
        if not filter_running(descendant_pids(agent)):
            break
    wait_for(lambda: not any(get_process_state(pid) in STOPPED_STATES for pid in descendant_pids(agent)))
    time.sleep(0.4)
    return latency


def run(quick: bool) -> Result:
    import dask

    import computemesh

    inputs = 5 if quick else 100
    with virtual_display() as display, desktop_node(POLICY, DISPLAY=display) as (home, agent):
        mesh = computemesh.connect(home=home)
        client = mesh.client
        with dask.annotate(mesh={"executor": "process"}):
            tasks = [client.submit(burn_cpu_with_child, pure=False)]
        with dask.annotate(mesh={"executor": "thread"}):
            tasks.append(client.submit(burn_cpu_with_gil, pure=False))
        wait_for(lambda: len(descendant_pids(agent)) >= 5)
        processes = len(descendant_pids(agent))
        latencies = sorted(measure_reaction(agent, display) for _ in range(inputs))
        for task in tasks:
            task.cancel()
        client.close()
    p99 = latencies[min(len(latencies) - 1, round(0.99 * len(latencies)) - 1)] if len(latencies) > 1 else latencies[0]
    return Result(
        name="reaction, 99th percentile",
        value=p99,
        unit="s",
        spread=min_max(latencies),
        goal=GOAL,
        direction=Direction.AT_MOST,
        compared_with="-",
        detail={"inputs": inputs, "median": f"{median(latencies):.3f} s", "processes suspended": processes},
    )

"""From the owner's key to everything of the mesh on the machine standing still, with every core busy for the mesh.

A real driver, a real agent with its worker, busy capsules with a child process each and a busy thread; real keys on a
real X server. The clock starts before the program that presses the key is started, and ends when every process below
the agent is stopped. Again and again: the tasks go on in place in between.
"""

from __future__ import annotations

import contextlib
import time

import psutil

from benchmarks._desktop import below, desktop_node, press_a_key, screen
from benchmarks.result import Direction, Result, median, spread_of
from computemesh.node_agent.platforms.processes import STOPPED, stands_still, state_of
from computemesh.testing import wait_for

GOAL = 0.250
POLICY = (
    'idle-after = "2 s"\nresume-after = "2 s"\nevict-after = "1 h"\n'
    'owner-cpu-threshold = "100 %"\nreserved-disk = "0 B"\nreserved-memory = "0 B"\n'
)
BUSY = """
import subprocess, time
child = subprocess.Popen(["sleep", "100000"])
while True:
    sum(range(100_000))
"""


def busy_in_a_capsule() -> None:
    """Compute for ever, with a child process."""
    exec(BUSY, {})


def busy_in_a_thread() -> None:
    """Compute for ever in long calls that hold the interpreter."""
    while True:
        sum(range(300_000))


def _words_of(process: int) -> str:
    with contextlib.suppress(psutil.Error):
        return " ".join(psutil.Process(process).cmdline())[:200]
    return str(process)


def moving(processes: list[int]) -> list[int]:
    """Return which processes are not stopped."""
    return [process for process in processes if not stands_still(process)]


def one_key(agent: int, display: str) -> float:
    """Press a key; return the seconds until nothing below the agent moves, then wait until all goes on."""
    begun = time.perf_counter()
    press_a_key(display)
    while True:
        left = below(agent)
        while left := moving(left):
            time.sleep(0.001)
            if time.perf_counter() - begun > 30:
                raise RuntimeError(
                    f"the machine was never given back: {[_words_of(process) for process in left]} go on"
                )
        took = time.perf_counter() - begun
        if not moving(below(agent)):
            break
    wait_for(lambda: not any(state_of(process) in STOPPED for process in below(agent)))
    time.sleep(0.4)
    return took


def run(quick: bool) -> Result:
    """Measure."""
    import dask

    import computemesh

    inputs = 5 if quick else 100
    with screen() as display, desktop_node(POLICY, DISPLAY=display) as (home, agent):
        connected = computemesh.connect(home=home)
        client = connected.client
        with dask.annotate(mesh={"executor": "process"}):
            tasks = [client.submit(busy_in_a_capsule, pure=False)]
        with dask.annotate(mesh={"executor": "thread"}):
            tasks.append(client.submit(busy_in_a_thread, pure=False))
        wait_for(lambda: len(below(agent)) >= 5)
        processes = len(below(agent))
        took = sorted(one_key(agent, display) for _ in range(inputs))
        for task in tasks:
            task.cancel()
        client.close()
    p99 = took[min(len(took) - 1, round(0.99 * len(took)) - 1)] if len(took) > 1 else took[0]
    return Result(
        name="reaction, 99th percentile",
        figure=p99,
        unit="s",
        spread=spread_of(took),
        goal=GOAL,
        direction=Direction.AT_MOST,
        compared_with="nothing: it is a promise to the owner",
        detail={"inputs": inputs, "median": f"{median(took):.3f} s", "processes frozen": processes},
    )

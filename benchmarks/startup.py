"""Startup time of `import computemesh` and `mesh --help`."""

from __future__ import annotations

import statistics
import subprocess
import sys
import time

from benchmarks.result import Direction, Result

COMMANDS = {
    "import computemesh": ([sys.executable, "-c", "import computemesh"], 0.2),
    "mesh --help": ([sys.executable, "-m", "computemesh", "--help"], 0.3),
}


def _time_command(command: list[str]) -> float:
    start_time = time.perf_counter()
    subprocess.run(command, check=True, capture_output=True)
    return time.perf_counter() - start_time


def run(quick: bool) -> list[Result]:
    """Time each command, alternated with a bare interpreter's start."""
    rounds = 3 if quick else 15
    bare = [sys.executable, "-c", "pass"]
    durations: dict[str, list[float]] = {name: [] for name in (*COMMANDS, "bare")}
    for _ in range(rounds):
        durations["bare"].append(_time_command(bare))
        for name, (command, _) in COMMANDS.items():
            durations[name].append(_time_command(command))
    baseline = statistics.median(durations["bare"])
    return [
        Result(
            name=name,
            value=statistics.median(durations[name]),
            unit="s",
            spread=(min(durations[name]), max(durations[name])),
            goal=goal,
            direction=Direction.AT_MOST,
            compared_with=f"a bare Python start in the same run: {baseline:.3f} s",
        )
        for name, (_, goal) in COMMANDS.items()
    ]

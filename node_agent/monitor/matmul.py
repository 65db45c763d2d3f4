"""Measures float32 matrix multiplication: ``python -m computemesh.node_agent.monitor.matmul DEVICE THREADS PARENT``.

Prints a `MatmulSpeed` as JSON. The agent runs this in a subprocess, so that it never loads NumPy or PyTorch itself.
"""

from __future__ import annotations

import importlib
import json
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import cast

from computemesh.models.node import Device, MatmulSpeed
from computemesh.node_agent.platforms.processes import die_with_parent, lower_own_priority

DURATION = 0.3
"""Seconds. The best round counts, which excludes the warm-up and most interruptions."""
MIN_ROUNDS = 3
GPU_SIZE = 4096


def time_product(multiply: Callable[[], object], size: int, clock: Callable[[], float] = time.perf_counter) -> float:
    """Return the best GFLOP/s of `multiply`, which multiplies two square matrices with `size` rows."""
    durations: list[float] = []
    while len(durations) < MIN_ROUNDS or sum(durations) < DURATION:
        start = clock()
        multiply()
        durations.append(clock() - start)
    return 2 * size**3 / min(durations) / 1e9


def measure_cpu(threads: int) -> float:
    """Return the GFLOP/s of NumPy's BLAS library, which reads its number of threads from the environment."""
    import numpy as np

    size = 1024 if threads <= 4 else 2048  # Many threads need more work to reach their full speed.
    matrix, result = np.ones((size, size), np.float32), np.empty((size, size), np.float32)
    other = matrix.copy()
    return time_product(lambda: np.matmul(matrix, other, out=result), size)


def measure_gpu(device: Device) -> float:
    """Return the GFLOP/s of the first GPU. Raises an exception if PyTorch is missing or cannot use `device`."""
    torch = importlib.import_module("torch")
    torch.set_float32_matmul_precision("highest")  # not TensorFloat-32
    matrix = torch.rand(GPU_SIZE, GPU_SIZE, dtype=torch.float32, device=device)

    def multiply() -> None:
        torch.matmul(matrix, matrix)
        getattr(torch, device).synchronize()  # GPU operations are asynchronous.

    return time_product(multiply, GPU_SIZE)


def measure(device: Device, threads: int) -> MatmulSpeed:
    """Measure `device`, or the CPU if that fails. The result names the device that was measured."""
    if device != "cpu":
        try:
            return MatmulSpeed(device, measure_gpu(device))
        except Exception as error:  # PyTorch raises several types, including AssertionError.
            print(f"Measuring the CPU, because PyTorch cannot use {device}: {error!r}", file=sys.stderr)
    return MatmulSpeed("cpu", measure_cpu(threads))


def _main(device: str, threads: str, parent: str) -> None:
    die_with_parent(int(parent))

    lower_own_priority(False)
    speed = measure(cast(Device, device), int(threads))
    print(json.dumps(asdict(speed)))


if __name__ == "__main__":
    _main(*sys.argv[1:])

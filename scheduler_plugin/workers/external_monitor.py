"""Worker plugin for external Dask clusters that reports machine metrics in the worker's heartbeat.

This module is pickled by value and must not import ComputeMesh, which the workers may not have. psutil is a dependency
of Dask, and pynvml is optional. Unavailable metrics are omitted, and the scheduler treats them as unknown.
"""

from __future__ import annotations

import os
import platform
import socket
import sys
import time
from typing import Any

from distributed import Worker
from distributed.diagnostics.plugin import WorkerPlugin

PLUGIN_NAME = "computemesh-sampler"


class ExternalWorkerMonitor(WorkerPlugin):
    """Adds node information and a usage sample to the ``mesh`` metric. Both are refreshed at most once per second."""

    name = PLUGIN_NAME
    idempotent = True

    def setup(self, worker: Worker) -> None:
        """Install the metric, wrapping an existing one."""
        import psutil

        self._psutil = psutil
        self._process = psutil.Process()
        self._process.cpu_percent()  # the first call of each counter only starts its measurement
        psutil.cpu_percent()
        self._gpus = _open_gpus()
        self._previous_metric = worker.metrics.get("mesh")
        self._node_data: dict[str, Any] = {}
        self._sampled_at = 0.0
        worker.metrics["mesh"] = self._get_metrics

    def teardown(self, worker: Worker) -> None:
        """Restore the previous metric."""
        if self._previous_metric is not None:
            worker.metrics["mesh"] = self._previous_metric
        else:
            worker.metrics.pop("mesh", None)

    def _get_metrics(self, worker: Worker) -> dict[str, Any]:
        now = time.monotonic()
        if not self._node_data or now - self._sampled_at >= 1.0:
            self._sampled_at = now
            self._node_data = {"info": self._read_node_info(worker), "sample": self._read_sample()}
        previous = self._previous_metric(worker) if callable(self._previous_metric) else {}
        return {**(previous or {}), "node": self._node_data}

    def _read_node_info(self, worker: Worker) -> dict[str, Any]:
        memory = self._psutil.virtual_memory().total
        return {
            "name": str(worker.name),
            "hostname": socket.gethostname(),
            "os": platform.system().lower(),
            "architecture": platform.machine(),
            "python": f"{sys.version_info[0]}.{sys.version_info[1]}",
            "cores": float(worker.state.nthreads),
            "ram": int(worker.memory_manager.memory_limit or memory),
            "gpus": [{"name": name, "vram": total} for name, total, _, _ in self._read_gpus()],
            "cuda": self._read_cuda_version(),
        }

    def _read_sample(self) -> dict[str, Any]:
        psutil = self._psutil
        sample: dict[str, Any] = {
            "time": time.time(),
            "cpu": psutil.cpu_percent(),
            "cpu_mesh": self._process.cpu_percent() / (os.cpu_count() or 1),
            "ram_free": psutil.virtual_memory().available,
            "gpus": [{"vram_free": free, "load": load} for _, _, free, load in self._read_gpus()],
        }
        battery = psutil.sensors_battery() if hasattr(psutil, "sensors_battery") else None
        if battery is not None:
            sample["battery"], sample["charging"] = float(battery.percent), bool(battery.power_plugged)
        return sample

    def _read_gpus(self) -> list[tuple[str, int, int, float]]:
        nvml, handles = self._gpus
        gpus = []
        for handle in handles:
            try:
                memory = nvml.nvmlDeviceGetMemoryInfo(handle)
                name = nvml.nvmlDeviceGetName(handle)
                load = float(nvml.nvmlDeviceGetUtilizationRates(handle).gpu)
            except nvml.NVMLError:
                continue
            text = name.decode() if isinstance(name, bytes) else str(name)
            gpus.append((text, int(memory.total), int(memory.free), load))
        return gpus

    def _read_cuda_version(self) -> list[int]:
        nvml, handles = self._gpus
        if not handles:
            return [0, 0]
        try:
            version = nvml.nvmlSystemGetCudaDriverVersion()
        except nvml.NVMLError:
            return [0, 0]
        return [version // 1000, version % 1000 // 10]  # NVML encodes 12.2 as 12020


def _open_gpus() -> tuple[Any, list[Any]]:
    try:
        import pynvml

        pynvml.nvmlInit()
        return pynvml, [pynvml.nvmlDeviceGetHandleByIndex(index) for index in range(pynvml.nvmlDeviceGetCount())]
    except Exception:  # Report no GPUs if pynvml, the GPU driver or the permission is missing.
        return None, []

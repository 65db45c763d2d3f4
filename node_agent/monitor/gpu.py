"""NVIDIA GPU inventory and metrics, read through NVML."""

from __future__ import annotations

import logging
from typing import Any

from computemesh.models.node import GpuInfo, GpuSample

logger = logging.getLogger(__name__)

TEMPERATURE_GPU = 0
"""NVML's identifier of the die temperature sensor."""


class GpuMonitor:
    """Reads this machine's GPUs. `nvml` is the initialized `pynvml` module, or None without GPUs."""

    def __init__(self, nvml: Any | None) -> None:
        self._nvml: Any = nvml
        self._handles: list[object] = []
        self._logged_failures: set[tuple[int, str]] = set()
        if nvml is not None:
            self._handles = [nvml.nvmlDeviceGetHandleByIndex(index) for index in range(nvml.nvmlDeviceGetCount())]

    def get_info(self) -> tuple[GpuInfo, ...]:
        """Return the name and total memory of each GPU."""
        return tuple(
            GpuInfo(self._get_name(handle), int(self._nvml.nvmlDeviceGetMemoryInfo(handle).total))
            for handle in self._handles
        )

    def get_cuda_version(self) -> tuple[int, int]:
        """Return the newest CUDA version that the NVIDIA driver supports, or (0, 0) without a GPU."""
        if not self._handles:
            return (0, 0)
        version = int(self._nvml.nvmlSystemGetCudaDriverVersion_v2())
        return version // 1000, version % 1000 // 10  # NVML encodes 12.2 as 12020

    def sample(self) -> tuple[GpuSample, ...]:
        """Return each GPU's metrics. Unavailable values are 0, or None for the temperature."""
        return tuple(self._sample(index, handle) for index, handle in enumerate(self._handles))

    def _sample(self, index: int, handle: object) -> GpuSample:
        load = self._query(index, "nvmlDeviceGetUtilizationRates", handle)
        memory = self._query(index, "nvmlDeviceGetMemoryInfo", handle)
        temperature = self._query(index, "nvmlDeviceGetTemperature", handle, TEMPERATURE_GPU)
        return GpuSample(
            vram_free=int(memory.free) if memory is not None else 0,
            load=float(load.gpu) if load is not None else 0.0,
            temperature=float(temperature) if temperature is not None else None,
        )

    def _query(self, index: int, function: str, *arguments: object) -> Any:
        """Call an NVML function. Return None if the GPU does not support it or is no longer accessible."""
        try:
            return getattr(self._nvml, function)(*arguments)
        except self._nvml.NVMLError as error:
            if (index, function) not in self._logged_failures:
                self._logged_failures.add((index, function))
                logger.warning("%s failed for GPU %d: %s", function, index, error)
            return None

    def _get_name(self, handle: object) -> str:
        name = self._nvml.nvmlDeviceGetName(handle)
        return name.decode() if isinstance(name, bytes) else str(name)


def find_gpus() -> GpuMonitor:
    """Initialize NVML. The monitor has no GPUs if NVML or the NVIDIA driver is missing."""
    try:
        import pynvml

        pynvml.nvmlInit()
    except ImportError:
        return GpuMonitor(None)
    except pynvml.NVMLError as error:
        logger.debug("No NVIDIA GPU found: %s", error)
        return GpuMonitor(None)
    return GpuMonitor(pynvml)

"""Recent metrics of a node. They are packed as bytes, because a large mesh has millions of rarely read samples."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable
from typing import NamedTuple

from computemesh.models.node import Sample


class HistoryPoint(NamedTuple):
    """The retained fields of a `Sample`, in the same units. None means not measured."""

    time: float
    sequence: int
    seconds: float  # length of the sampled interval
    available: bool  # whether the mesh could use the node
    cpu: float
    cpu_mesh: float  # the mesh's part of `cpu`, in percent of all CPUs
    gpu: float | None
    """Load of the busiest GPU in percent."""
    ram_free: float
    network: float | None
    """Bytes per second, sent and received."""


_ROW = struct.Struct("<3d?5d")
"""Layout of a `HistoryPoint`. NaN encodes None."""


class SampleHistory:
    """The last `max_samples` points, and the complete newest sample."""

    def __init__(self, max_samples: int) -> None:
        self._max_bytes = max_samples * _ROW.size
        self._rows = bytearray()
        self.newest: Sample | None = None

    def extend(self, samples: Iterable[Sample]) -> None:
        """Append samples in chronological order."""
        for sample in samples:
            self._rows += _pack(sample)
            self.newest = sample
        del self._rows[: max(0, len(self._rows) - self._max_bytes)]

    def points(self) -> list[HistoryPoint]:
        """Return the retained points, oldest first."""
        points = []
        for time, sequence, seconds, available, cpu, cpu_mesh, gpu, ram_free, network in _ROW.iter_unpack(self._rows):
            gpu, network = _nan_to_none(gpu), _nan_to_none(network)
            points.append(HistoryPoint(time, int(sequence), seconds, available, cpu, cpu_mesh, gpu, ram_free, network))
        return points


def _pack(sample: Sample) -> bytes:
    gpu = max((device.load for device in sample.gpus), default=math.nan)
    network = math.nan if sample.net_in is None else sample.net_in + (sample.net_out or 0)
    return _ROW.pack(
        sample.time,
        sample.sequence,
        sample.seconds,
        sample.available,
        sample.cpu,
        sample.cpu_mesh,
        gpu,
        sample.ram_free,
        network,
    )


def _nan_to_none(value: float) -> float | None:
    return None if math.isnan(value) else value

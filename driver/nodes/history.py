"""An hour of a node's samples, packed: those of thousands of nodes are millions, of which few are ever looked at."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable
from typing import NamedTuple

from computemesh.models.node import Sample


class Past(NamedTuple):
    """What is kept of a sample, in its units; None where the machine could not say."""

    time: float
    sequence: int
    seconds: float
    available: bool
    cpu: float
    cpu_mesh: float
    gpu: float | None
    """Load of the busiest GPU in percent."""
    ram_free: float
    network: float | None
    """Bytes a second, both ways."""


_ROW = struct.Struct("<3d?5d")
"""A `Past`; nan for None."""


class History:
    """The newest sample whole, and what is kept of the last `kept` ones."""

    def __init__(self, kept: int) -> None:
        self._most = kept * _ROW.size
        self._rows = bytearray()
        self.newest: Sample | None = None

    def extend(self, samples: Iterable[Sample]) -> None:
        """Take samples in, the newest last."""
        for sample in samples:
            self._rows += _packed(sample)
            self.newest = sample
        del self._rows[: max(0, len(self._rows) - self._most)]

    def past(self) -> list[Past]:
        """Return what is kept, the newest last."""
        return [
            Past(time, int(number), seconds, lent, cpu, cpu_mesh, _said(gpu), ram_free, _said(network))
            for time, number, seconds, lent, cpu, cpu_mesh, gpu, ram_free, network in _ROW.iter_unpack(self._rows)
        ]


def _packed(sample: Sample) -> bytes:
    gpu = max((each.load for each in sample.gpus), default=math.nan)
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


def _said(value: float) -> float | None:
    return None if value != value else value

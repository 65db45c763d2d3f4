"""What an agent is told at its start, by the command line and the machine."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from computemesh import protocol
from computemesh.identity import Identity
from computemesh.node import NodeFacts
from computemesh.sandbox.layers import Sandbox

from .share import Share


@dataclass(frozen=True, slots=True)
class AgentPlan:
    """What an agent was told at its start."""

    home: Path
    identity: Identity
    facts: NodeFacts
    share: Share
    memory: int
    total_memory: int
    sandbox: Sandbox
    dedicated: bool
    sample_seconds: float
    idle_after: float
    """Seconds without input before an owner's machine is lent."""
    displays: tuple[str, ...] | None = None
    """The only X servers whose input counts; None: all of this machine."""
    news: tuple[protocol.Report, ...] = ()
    """What is to be reported first."""
    trial: bool = False
    """Lend nothing, and end when the driver has welcomed it."""

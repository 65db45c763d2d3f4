"""Detection of the sandbox layers that tests can use."""

from __future__ import annotations

import tempfile
from functools import cache
from pathlib import Path

from computemesh.exceptions import ConfigurationError
from computemesh.sandbox.layers import Layer
from computemesh.sandbox.scheduler import ISOLATING_LAYERS, choose_sandbox


@cache
def available_sandboxes() -> tuple[Layer, ...]:
    """Return the layers that work for this user on this machine, strongest first and without ``off``."""
    working = []
    with tempfile.TemporaryDirectory() as home:
        for layer in (*ISOLATING_LAYERS, Layer.SECCOMP):
            try:
                working.append(choose_sandbox(layer, Path(home)).layer)
            except ConfigurationError:
                continue
    return tuple(working)

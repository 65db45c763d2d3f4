"""The timeout of blocking calls, and programs that a test needs."""

from __future__ import annotations

import shutil

import pytest

from computemesh.testing.waiting import DEFAULT_TIMEOUT

BOUND = DEFAULT_TIMEOUT
"""Seconds after which something that must happen counts as never happening."""


def needed(program: str) -> str:
    """Return a program's path, or skip the test if it is not installed."""
    found = shutil.which(program)
    if found is None:
        pytest.skip(f"{program} is not installed")
    return found

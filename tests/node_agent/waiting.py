"""The timeout of blocking calls, and programs that a test needs."""

from __future__ import annotations

import os
import shutil

import pytest

from computemesh.testing.waiting import DEFAULT_TIMEOUT

BOUND = DEFAULT_TIMEOUT
"""Seconds after which something that must happen counts as never happening."""


def needed(program: str) -> str:
    """Return a program's path; its lack fails in CI, where it is installed, and skips elsewhere."""
    found = shutil.which(program)
    if found is None:
        if os.environ.get("CI"):
            pytest.fail(f"{program} is missing in CI")
        pytest.skip(f"{program} is not installed")
    return found

"""Locates the external programs that tests need."""

from __future__ import annotations

import shutil

import pytest


def require_program(program: str) -> str:
    """Return a program's path, or skip the test if it is not installed."""
    path = shutil.which(program)
    if path is None:
        pytest.skip(f"{program} is not installed")
    return path

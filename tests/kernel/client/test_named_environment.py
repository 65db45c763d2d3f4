"""Comparing a named environment with the client's interpreter."""

from __future__ import annotations

import pytest

from computemesh.exceptions import ConfigurationError
from computemesh.kernel.client.named_environment import compare_environment
from computemesh.models.environment import EnvironmentSpec, Package

SPEC = EnvironmentSpec("3.12", (Package("dask", "2"), Package("numpy", "1.26"), Package("pandas", "3")))


def test_warns_about_different_versions():
    assert compare_environment("course", SPEC, "3.12", {"dask": "2"}) == ""
    assert ": numpy 1.26 (here 2.0). " in compare_environment("course", SPEC, "3.12", {"dask": "2", "numpy": "2.0"})


def test_rejects_another_python():
    with pytest.raises(ConfigurationError, match=r"has Python 3\.12, but this process has 3\.13"):
        compare_environment("course", SPEC, "3.13", {})

"""Fetches a named environment, and compares it with this interpreter."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from urllib.parse import quote

from computemesh.environments.distributions import find_distributions, get_python_version
from computemesh.exceptions import ConfigurationError
from computemesh.models.environment import EnvironmentSpec
from computemesh.models.libraries import NamedEnvironment
from computemesh.net.api_client import DriverClient
from computemesh.protocol.codec import from_builtins

KEY_PACKAGES = ("cloudpickle", "computemesh", "dask", "distributed", "numpy", "pandas", "pyarrow")
"""Packages that take part in serializing tasks and results."""


def load_named_environment(driver: DriverClient, name: str) -> EnvironmentSpec:
    """Return a stored environment, and print a warning if key packages differ from this interpreter's.

    Raises
    ------
    DriverError
        If the user has no such environment.
    ConfigurationError
        If it has another Python version.
    """
    spec = from_builtins(
        driver.post(f"/v1/environments/{quote(name, safe='')}/use", idempotent=True), NamedEnvironment
    ).spec
    installed = {key: item.version for key, item in find_distributions(sys.path).items() if key in KEY_PACKAGES}
    if warning := compare_environment(name, spec, get_python_version(), installed):
        print(warning, file=sys.stderr)
    return spec


def compare_environment(name: str, spec: EnvironmentSpec, python: str, installed: Mapping[str, str]) -> str:
    """Return a warning about different versions of packages. Raise `ConfigurationError` if `python` differs."""
    if spec.python != python:
        raise ConfigurationError(
            f"The environment {name} has Python {spec.python}, but this process has {python}, and functions cannot be "
            f"sent between them. Use a Python {spec.python} kernel, or create the environment with --python {python}."
        )
    differences = [
        f"{package.name} {package.version} (here {installed[package.name]})"
        for package in spec.packages
        if installed.get(package.name, package.version) != package.version
    ]
    if not differences:
        return ""
    return (
        f"The environment {name} has other versions than this process: {', '.join(differences)}. Tasks and results "
        "may fail to deserialize. Install the same versions here."
    )

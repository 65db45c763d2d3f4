"""Keeps Dask from warning about Python's patch version, which the mesh does not reproduce and pickle does not need."""

from __future__ import annotations

from collections.abc import Mapping

from distributed import versions

Versions = Mapping[str, Mapping[str, str | None]] | None
"""The result of `distributed.versions.get_versions`."""


def ignore_python_patch_version() -> None:
    """Make the schedulers in this process compare only the major and minor version of Python."""
    compare = versions.error_message

    def error_message(scheduler: Versions, workers: Mapping[str, Versions], source: Versions, **options: str) -> object:
        shortened = {address: _shorten(worker) for address, worker in workers.items()}
        return compare(_shorten(scheduler), shortened, _shorten(source), **options)  # type: ignore[no-untyped-call]

    versions.error_message = error_message  # type: ignore[assignment]


def _shorten(found: Versions) -> Versions:
    if not found or not (python := found.get("packages", {}).get("python")):
        return found
    return {**found, "packages": {**found["packages"], "python": ".".join(python.split(".")[:2])}}

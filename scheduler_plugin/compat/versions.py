"""Keeps Dask from warning about Python's patch version, which the mesh does not reproduce and pickle does not need."""

from __future__ import annotations

from collections.abc import Mapping

from distributed import versions

DaskVersions = Mapping[str, Mapping[str, str | None]] | None
"""The result of `distributed.versions.get_versions`."""


def ignore_python_patch_version() -> None:
    """Make the schedulers in this process compare only the major and minor version of Python."""
    compare = versions.error_message

    def error_message(
        scheduler: DaskVersions, workers: Mapping[str, DaskVersions], source: DaskVersions, **options: str
    ) -> object:
        shortened = {address: _drop_patch_version(worker) for address, worker in workers.items()}
        return compare(_drop_patch_version(scheduler), shortened, _drop_patch_version(source), **options)  # type: ignore[no-untyped-call]

    versions.error_message = error_message  # type: ignore[assignment]


def _drop_patch_version(found: DaskVersions) -> DaskVersions:
    if not found or not (python := found.get("packages", {}).get("python")):
        return found
    return {**found, "packages": {**found["packages"], "python": ".".join(python.split(".")[:2])}}

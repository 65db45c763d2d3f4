"""Dask's warning about mismatched versions."""

import sys

import pytest
from distributed import Client, Scheduler, versions

from computemesh.scheduler_plugin.compat.versions import ignore_python_patch_version


@pytest.mark.parametrize(("minor", "warns"), [(sys.version_info.minor, False), (1, True)])
async def test_only_minor_version_of_python_counts(monkeypatch, recwarn, minor, warns):
    monkeypatch.setattr(versions, "error_message", versions.error_message)
    ignore_python_patch_version()
    async with Scheduler(dashboard_address=":0") as scheduler:
        add_client = scheduler.handlers["register-client"]

        def register(comm, client, versions):
            return add_client(comm, client, {"packages": {**versions["packages"], "python": f"3.{minor}.99.final.0"}})

        scheduler.handlers["register-client"] = register
        async with Client(scheduler.address, asynchronous=True):
            assert any(warning.category is versions.VersionMismatchWarning for warning in recwarn) is warns

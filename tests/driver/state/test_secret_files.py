"""Schedulers and builds get no credentials of the state store."""

from pathlib import Path

import pytest

from computemesh.driver.state.secret_files import list_secret_files
from computemesh.sandbox.layers import Layer
from computemesh.sandbox.scheduler import _LIMITS, SchedulerSandbox


def test_files_in_urls_and_variables():
    urls = "postgresql://h/db?sslrootcert=/ca&passfile=/a%20b&sslkey=/c", "etcd://u@h/p?password-file=/d&key=/e", ""
    files = list_secret_files({"PGPASSFILE": "/f", "PGHOST": "/g"}, *urls)
    assert set(map(str, files)) == {"/a b", "/c", "/d", "/e", "/f"}


@pytest.mark.parametrize("layer", Layer)
def test_variables_are_removed(layer):
    variables = SchedulerSandbox(layer, Path(), _LIMITS).environment({"PGPASSWORD": "a", "PGPASSFILE": "b", "TZ": "c"})
    assert variables.keys() & {"PGPASSWORD", "PGPASSFILE", "TZ"} == {"TZ"}

"""Tests of how agents find the migration service and authenticate to it. They need no CRIU."""

import os

import pytest

from computemesh.node_agent.migration.helper.access import Caller
from computemesh.node_agent.migration.helper.settings import PRIVATE_DIRECTORY_VARIABLE, settings_path
from computemesh.testing import run_cli


@pytest.fixture(autouse=True)
def stopped_service(tmp_path, monkeypatch):
    monkeypatch.setenv(PRIVATE_DIRECTORY_VARIABLE, str(tmp_path))
    settings_path().write_text("{}")


def test_root_must_read_settings():
    root, user = Caller(7, 0, 0), Caller(7, 1000, 1000)
    with settings_path().open() as settings, settings_path().with_name("other").open("w+") as other:
        assert root.is_privileged(settings.fileno())
        assert not user.is_privileged(settings.fileno())
        assert not root.is_privileged(other.fileno())
    assert not root.is_privileged(None)


def test_path_descriptor_is_no_credential():
    # Landlock allows O_PATH for files that a task cannot read.
    fd = os.open(settings_path(), os.O_PATH)
    with pytest.raises(OSError, match="Bad file descriptor"):
        Caller(7, 0, 0).is_privileged(fd)
    os.close(fd)


def test_doctor_explains_missing_service():
    result = run_cli("doctor")
    assert result.returncode == 1
    assert "the migration service is not" in result.stdout
    assert "sudo " in result.stdout

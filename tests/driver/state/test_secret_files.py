"""Schedulers and builds get no credentials of the state store."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from computemesh.driver.cli.commands import commands
from computemesh.driver.state.secret_files import list_secret_files
from computemesh.driver.state.storage import Storage
from computemesh.sandbox.layers import Layer
from computemesh.sandbox.scheduler import _LIMITS, SchedulerSandbox, check_hidden


def test_files_in_urls_and_variables():
    urls = "postgresql://h/db?sslrootcert=/ca&passfile=/a%20b&sslkey=/c", "etcd://u@h/p?password-file=/d&key=/e", ""
    files = list_secret_files({"PGPASSFILE": "/f", "PGHOST": "/g"}, *urls)
    assert set(map(str, files)) == {"/a b", "/c", "/d", "/e", "/f"}


@pytest.mark.parametrize("layer", Layer)
def test_variables_are_removed(layer):
    variables = SchedulerSandbox(layer, Path(), _LIMITS).environment({"PGPASSWORD": "a", "PGPASSFILE": "b", "TZ": "c"})
    assert variables.keys() & {"PGPASSWORD", "PGPASSFILE", "TZ"} == {"TZ"}


@pytest.mark.parametrize("command", ["backup", "restore", "drivers add", "up --bundle"])
def test_keys_are_refused_in_a_readable_directory(command, tmp_path, monkeypatch):
    (source := tmp_path / "source").mkdir()
    (source / "keys").touch()
    (tmp_path / "link").symlink_to(source)
    monkeypatch.setenv("PYTHONPATH", str(source))
    result = CliRunner().invoke(commands, [*command.split(), f"{tmp_path}/link/keys", "--home", f"{tmp_path}/home"])
    assert f"Users' code can read {source}" in f"{result.output}{result.exception}"
    check_hidden(tmp_path / "keys", tmp_path / "home")
    check_hidden(source / "home/driver/keys", source / "home")


def test_default_files_and_those_of_the_file_store(tmp_path):
    (tmp_path / ".pgpass").touch()
    files = list_secret_files({"HOME": str(tmp_path), "GOOGLE_APPLICATION_CREDENTIALS": "/opt/key.json"})
    assert set(files) == {tmp_path / ".pgpass", Path("/opt/key.json")}


@pytest.mark.parametrize(("url", "warns"), [("u:p@h/d", True), ("u@h/d?password=p", True), ("u@h:1/d", False)])
def test_password_in_the_command_line(url, warns, tmp_path, monkeypatch):
    arguments = ["state", "move", "--to", f"postgresql://{url}", "--home", str(tmp_path)]
    monkeypatch.setattr("sys.argv", ["mesh", *arguments])
    assert ("can read the password" in CliRunner().invoke(commands, arguments).output) == warns


@pytest.mark.parametrize("url", ["sftp://u:hunter2@h/p", "az://c/p?sig=hunter2"])
def test_file_store_errors_have_no_credentials(url, tmp_path):
    assert "hunter2" not in str(Storage(tmp_path, url).unavailable_error(f"cannot open {url}/name"))

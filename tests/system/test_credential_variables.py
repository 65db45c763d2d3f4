"""Commands and the SDK take the driver's address and credentials from environment variables."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from computemesh.environments.forwarding import select_variables
from computemesh.exceptions import ConfigurationError, DriverUnreachableError, NotConnectedError
from computemesh.net.api_client import DriverClient, export_credentials, renew
from computemesh.security import credentials
from computemesh.security.credentials import (
    ADDRESS_VARIABLE,
    CA_VARIABLE,
    CONNECTION_VARIABLES,
    CREDENTIALS_VARIABLE,
    HOME_VARIABLE,
    TOKEN_VARIABLE,
    find_identity,
    select_home,
)
from computemesh.testing import MeshHarness
from tests.system.conftest import new_cluster


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory):
    with new_cluster(tmp_path_factory.mktemp("mesh")) as harness:
        harness.start_driver()
        harness.login("ada")
        yield harness


@pytest.fixture(scope="module")
def secret(harness: MeshHarness) -> str:
    return export_credentials(find_identity(harness.get_home("ada")))[0]


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Start without a login, and return the temporary directory of child processes."""
    monkeypatch.setenv(HOME_VARIABLE, str(tmp_path / "home"))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    (tmp_path / "tmp").mkdir()
    return tmp_path / "tmp"


def run_python(*arguments: str, status: int = 0, **variables: str) -> subprocess.CompletedProcess[str]:
    result = subprocess.run(
        [sys.executable, *arguments], env={**os.environ, **variables}, capture_output=True, text=True, check=False
    )
    assert result.returncode == status, result.stderr
    return result


def test_login_export_and_use(harness: MeshHarness, tmp_path, temporary):
    token, laptop = harness.token("user", "ci"), str(tmp_path / "laptop")
    variables = {ADDRESS_VARIABLE: harness.address, TOKEN_VARIABLE: token["token"], CA_VARIABLE: token["ca"]}
    run_python("-m", "computemesh", "login", "--home", laptop, **variables)
    exported = run_python("-m", "computemesh", "credentials", "export", "--home", laptop)
    assert "as ci (user), and expires on" in exported.stderr
    assert exported.stdout.count("\n") == 1
    renew(find_identity(laptop))
    listing = run_python("-m", "computemesh", "clusters", "list", "--json", **{CREDENTIALS_VARIABLE: exported.stdout})
    assert json.loads(listing.stdout) == []
    assert not list(temporary.iterdir())
    assert not (tmp_path / "home").exists()


def test_files_of_killed_process_are_removed(secret, temporary, monkeypatch):
    monkeypatch.setenv(CREDENTIALS_VARIABLE, secret)
    load = "from computemesh.security.credentials import find_identity; import os; key = find_identity().key"
    run_python("-c", f"{load}; os._exit(9)", status=9)
    (stale,) = temporary.iterdir()
    assert stale.stat().st_mode & 0o077 == 0
    # A second process must leave the files of a running one alone.
    run_python("-c", f"{load}; import subprocess, sys; subprocess.run([sys.executable, '-c', {load!r}]); key.stat()")
    assert not list(temporary.iterdir())


def test_precedence(harness: MeshHarness, secret, tmp_path, monkeypatch):
    monkeypatch.setenv(CREDENTIALS_VARIABLE, "")
    with pytest.raises(NotConnectedError):
        find_identity()
    monkeypatch.setenv(HOME_VARIABLE, str(harness.home))
    monkeypatch.setenv(CREDENTIALS_VARIABLE, secret)
    monkeypatch.setenv(ADDRESS_VARIABLE, "driver.example")
    for identity in (find_identity(), find_identity(prefer_admin=True)):
        assert (identity.name, identity.driver) == ("ada", "driver.example:8790")
    explicit = find_identity(harness.home)
    assert (explicit.name, explicit.driver) == ("admin", harness.address)
    select_home(harness.home)
    assert find_identity() == explicit


def test_address_is_not_saved(harness: MeshHarness, tmp_path, monkeypatch):
    saved = harness.login("bob", tmp_path / "home")
    monkeypatch.setenv(ADDRESS_VARIABLE, f"localhost:{harness.port}")
    renew(find_identity())
    assert find_identity(tmp_path / "home") == saved
    monkeypatch.setenv(ADDRESS_VARIABLE, f"127.0.0.1:{harness.reserve_port()}")
    with pytest.raises(DriverUnreachableError):
        DriverClient(find_identity()).status()


@pytest.mark.parametrize(
    ("variable", "damage"),
    [
        (CREDENTIALS_VARIABLE, lambda text: text[:-8]),
        (CREDENTIALS_VARIABLE, lambda text: text[:200] + text[200:].swapcase()),
        (CREDENTIALS_VARIABLE, lambda text: f"é{text}"),
        (ADDRESS_VARIABLE, lambda text: text),
        (ADDRESS_VARIABLE, lambda _: "driver:port"),
    ],
)
def test_invalid_value(secret, variable, damage, monkeypatch):
    monkeypatch.setenv(CREDENTIALS_VARIABLE, secret)
    monkeypatch.setenv(variable, damage(secret))
    with pytest.raises(ConfigurationError, match=variable) as error:
        find_identity()
    assert secret[10:30] not in str(error.value)


def test_expired_credentials(harness: MeshHarness, monkeypatch):
    secret, expires = export_credentials(find_identity(harness.get_home("ada")))
    monkeypatch.setenv(CREDENTIALS_VARIABLE, secret)
    monkeypatch.setattr(credentials.time, "time", lambda: expires.timestamp() + 1)
    with pytest.raises(ConfigurationError, match=f"expired on {expires:%Y-%m-%d}"):
        find_identity()


def test_variables_are_not_forwarded():
    assert select_variables(["*"], dict.fromkeys(("A", *CONNECTION_VARIABLES), "x")) == {"A": "x"}


@pytest.mark.e2e
def test_join_and_compute(harness: MeshHarness, secret, temporary):
    token = harness.token()
    variables = {ADDRESS_VARIABLE: harness.address, TOKEN_VARIABLE: token["token"], CA_VARIABLE: token["ca"]}
    variables |= {CREDENTIALS_VARIABLE: secret, "DASK_COMPUTEMESH__AGENT__SANDBOX": "off"}
    options = ("--name", "desk", "--plain-logs", "--home", str(harness.get_home("desk")), *harness.node_options)
    harness.start_cli("desk", "join", *options, **variables)
    harness.wait_for_nodes("desk")
    script = (
        "import computemesh as mesh, os; client = mesh.connect().client; names = lambda: list(os.environ)\n"
        "print(*client.submit(names).result())"
    )
    result = run_python("-c", script, **{CREDENTIALS_VARIABLE: secret})
    assert "COMPUTEMESH_NODE" in result.stdout.split()
    assert not set(CONNECTION_VARIABLES) & set(result.stdout.split())
    assert "Traceback" not in result.stderr
    assert not list(temporary.glob(f"{credentials.TEMPORARY_PREFIX}*"))

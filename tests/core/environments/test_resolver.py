"""Resolving requirements and lock files with uv."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys

import dask
import pytest
import uv

from computemesh.environments import resolver
from computemesh.environments.capture import CapturedEnvironment
from computemesh.environments.distributions import find_distributions, get_python_version
from computemesh.exceptions import ConfigurationError
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.testing.environments import capture_subset, create_wheel, publish


def use_index(index, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("UV_", "PIP_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("UV_NO_CONFIG", "1")
    monkeypatch.setenv("UV_CACHE_DIR", str(index.parent / "uv-cache"))
    monkeypatch.setenv("UV_DEFAULT_INDEX", index.as_uri())


def publish_own_dependencies(directory, monkeypatch, *others):
    """Make uv use an index of empty wheels with the installed versions of ComputeMesh's dependencies."""
    installed = find_distributions(sys.path)
    versions = {
        item.name: installed[item.name].version for item in capture_subset("computemesh", *others).spec.packages
    }
    for name, version in {"tzdata": "2025.1", **versions}.items():
        publish(directory / "stubs", create_wheel(directory, name, version))
    use_index(directory / "stubs", monkeypatch)


@pytest.fixture
def resolve(tmp_path, monkeypatch):
    """Resolve a file on a client whose ComputeMesh requires ``dask>=2``, and which has dask 2.0."""
    index = tmp_path / "index"
    for name, version in (("dask", "1.0"), ("dask", "2.0"), ("dask", "3.0"), ("alpha", "1.0"), ("legacy", "1.0")):
        publish(index, create_wheel(tmp_path, name, version))
    publish(index, create_wheel(tmp_path, "beta", metadata=["Requires-Dist: alpha"]))
    wheel = create_wheel(tmp_path, "computemesh", metadata=["Requires-Dist: dask>=2"])
    sha256 = hashlib.sha256(wheel.read_bytes()).hexdigest()
    packages = Package("computemesh", "1.0", wheel.name, sha256), Package("dask", "2.0"), Package("unrelated", "1")
    captured = CapturedEnvironment(EnvironmentSpec(get_python_version(), packages), {sha256: wheel})
    monkeypatch.setattr(resolver, "capture_environment", lambda: captured)
    use_index(index, monkeypatch)

    def resolve(text, name="requirements.txt", python=""):
        if text is not None:
            (tmp_path / name).write_text(text)
        return resolver.resolve_environment(tmp_path / name, python)

    return resolve


def pins(resolved):
    return [f"{package.name}=={package.version}" for package in resolved.spec.packages]


def test_adds_computemesh_and_prefers_installed_versions(resolve):
    resolved = resolve("beta\n")
    assert pins(resolved) == ["alpha==1.0", "beta==1.0", "computemesh==1.0", "dask==2.0"]
    assert [file.name for file in resolved.wheels.values()] == ["computemesh-1.0-py3-none-any.whl"]
    assert resolved.warnings == ()
    assert "dask==3.0" in pins(resolve("dask>2"))


def test_conflict_has_the_reason(resolve):
    with pytest.raises(ConfigurationError, match=r"computemesh.* depends on dask>=2"):
        resolve("dask==1.0")


def test_markers_use_the_requested_python(resolve):
    text = "legacy; python_version < '3.40'\nalpha; sys_platform == 'sunos5'"
    assert pins(resolve(text)) == ["computemesh==1.0", "dask==2.0", "legacy==1.0"]
    assert pins(resolve(text, python="3.40")) == ["computemesh==1.0", "dask==2.0"]


def test_hashes_cause_a_warning(resolve):
    resolved = resolve(f"alpha==1.0 \\\n  --hash=sha256:{'1' * 64}\n")
    assert "alpha==1.0" in pins(resolved)
    assert "do not check the file's hashes" in resolved.warnings[0]


@pytest.mark.parametrize("line", ["./{}", "private @ {uri}"])
def test_local_wheel_is_uploaded(resolve, tmp_path, line):
    wheel = create_wheel(tmp_path, "private", metadata=["Requires-Dist: alpha"])
    resolved = resolve(line.format(wheel.name, uri=wheel.as_uri()))
    assert "alpha==1.0" in pins(resolved)
    assert resolved.wheels[resolved.spec.packages[-1].sha256] == wheel


def test_lock_files(resolve, tmp_path):
    project = '[project]\nname = "study"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["beta", "dask"]'
    (tmp_path / "pyproject.toml").write_text(project)
    subprocess.run(
        [uv.find_uv_bin(), "export", "-q", "--no-emit-project", "-o", "pylock.toml"], cwd=tmp_path, check=True
    )
    for name in ("uv.lock", "pylock.toml"):
        assert pins(resolve(None, name)) == ["alpha==1.0", "beta==1.0", "computemesh==1.0", "dask==3.0"]


@pytest.mark.parametrize(
    ("name", "text", "python", "message"),
    [
        ("pylock.toml", "packages = 1", "", "not a valid lock file"),
        ("pylock.toml", '[[packages]]\nname = "mine"\ndirectory = {path = "."}', "", "mine .* is not from an index"),
        ("requirements.txt", "-e ./project", "", "Nodes cannot install"),
        ("requirements.txt", "alpha", "3.12.1", "Invalid Python version"),
        ("requirements.txt", "legacy", "", "legacy matches computemesh.environments.upload"),
    ],
)
def test_unusable_input(resolve, tmp_path, name, text, python, message):
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / "pyproject.toml").write_text('[project]\nname = "mine"\nversion = "1"')
    with (
        dask.config.set({"computemesh.environments.upload": ["leg*"]}),
        pytest.raises(ConfigurationError, match=message),
    ):
        resolve(text, name, python)


def test_conflict_on_later_python_is_ignored(resolve):
    assert "dask==2.0" in pins(resolve("dask==2.0\ndask==3.0 ; python_version > '3.11'\n", python="3.11"))

from __future__ import annotations

from dataclasses import replace

import pytest

from computemesh.environments.compatibility import checksums_match, merge_environments, validate_environment
from computemesh.environments.pytorch import select_build
from computemesh.exceptions import ConfigurationError
from computemesh.models.environment import EnvironmentSpec, Package
from tests.core.environments.conftest import pins

UPLOADED = Package("my-lib", "1.0", "my_lib-1.0-py3-none-any.whl", "a" * 64, "b" * 24)


def test_subset_keeps_running_environment():
    running = pins("alpha", "beta")
    assert merge_environments(running, pins("beta")) is running


def test_added_packages_are_merged():
    assert merge_environments(pins("beta", "gamma"), pins("alpha", "beta")) == pins("alpha", "beta", "gamma")


@pytest.mark.parametrize(
    "package",
    [
        replace(UPLOADED, version="2.0"),
        replace(UPLOADED, fingerprint="c" * 24),
        Package("my-lib", "1.0"),
    ],
)
def test_changed_package_needs_new_cluster(package):
    assert merge_environments(EnvironmentSpec("3.12", (UPLOADED,)), EnvironmentSpec("3.12", (package,))) is None


def test_other_python_needs_new_cluster():
    assert merge_environments(EnvironmentSpec("3.12"), EnvironmentSpec("3.13")) is None


@pytest.mark.parametrize(
    ("other", "matches"),
    [("", True), ("a", True), ("a.b.c", True), ("a.d.e", True), ("a.b.e", False), ("f.d.c", False), ("f", False)],
)
def test_checksums(other, matches):
    assert checksums_match("a.b.c", other) is checksums_match(other, "a.b.c") is matches


def test_valid_environment():
    validate_environment(EnvironmentSpec("3.12", (UPLOADED, Package("torch", "1!2.5.1rc1+cpu")), "linux-x86_64"))


@pytest.mark.parametrize(
    "change",
    [
        {"name": "--index-url"},
        {"name": "my-lib\n"},
        {"name": "../my-lib"},
        {"version": "1.0\n--index-url=http://example.org"},
        {"version": "1.0; python_version > '3'"},
        {"version": "1" * 200},
        {"wheel": "../my_lib-1.0-py3-none-any.whl"},
        {"wheel": "other-1.0-py3-none-any.whl"},
        {"wheel": "my_lib-1.0.tar.gz"},
        {"wheel": ""},
        {"sha256": "../" + "a" * 61},
        {"sha256": ""},
        {"fingerprint": "a" * 1000},
        {"name": "computemesh", "wheel": "", "sha256": ""},
    ],
)
def test_unsafe_package_is_rejected(change):
    with pytest.raises(ConfigurationError):
        validate_environment(EnvironmentSpec("3.12", (replace(UPLOADED, **change),)))


@pytest.mark.parametrize(
    "spec",
    [
        EnvironmentSpec("/bin/sh"),
        EnvironmentSpec("3.12", (UPLOADED, UPLOADED)),
        EnvironmentSpec("3.12", excluded=("-r /etc/passwd",)),
        pins(*(f"package{number}" for number in range(3001))),
    ],
)
def test_unsafe_environment_is_rejected(spec):
    with pytest.raises(ConfigurationError):
        validate_environment(spec)


@pytest.mark.parametrize(
    ("version", "platform", "cuda", "backend"),
    [
        ("2.5.1+cpu", "linux-x86_64", (12, 4), "auto"),
        ("2.5.1+cpu", "linux-x86_64", (0, 0), "cpu"),
        ("2.5.1", "darwin-arm64", (14, 0), "auto"),
        ("2.5.1", "linux-x86_64", (12, 4), ""),
        ("2.5.1+cu121", "linux-x86_64", (12, 4), "cu121"),
    ],
)
def test_pytorch_build(version, platform, cuda, backend):
    assert select_build(pins(f"torch=={version}", platform=platform), cuda).backend == backend

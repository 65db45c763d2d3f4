from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace

import dask
import pytest

from computemesh.environments import installer, limits
from computemesh.environments.builder import EnvironmentBuilder, EnvironmentBuildError, default_directory
from computemesh.environments.cache import CacheEntry, EnvironmentRecord, read_record, select_evictions
from computemesh.environments.capture import capture_environment
from computemesh.environments.installer import summarize_failure
from computemesh.environments.interpreters import find_interpreter
from computemesh.models.environment import Package
from computemesh.testing.environments import create_source_archive, publish
from tests.core.environments.conftest import evaluate, get_variables, pins

DASK = f"dask=={version('dask')}"
IMPORTER = """
import importlib, sys
for line in sys.stdin:
    importlib.invalidate_caches()
    print(importlib.import_module(line.strip()).VERSION, flush=True)
"""
posix = pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX")


async def test_own_interpreter_needs_no_build(node, tmp_path):
    prepared = await node.prepare(capture_environment(cache=tmp_path / "capture"))
    assert (prepared.python, prepared.built, node.runner.commands) == (sys.executable, False, [])
    assert Path(prepared.pythonpath[0]).is_relative_to(prepared.readable[0])


async def test_other_version_is_built(node):
    node.publish("dask", "1.0")
    prepared = await node.prepare(pins("dask"))
    assert prepared.built
    assert evaluate(prepared, "dask") == "1.0"
    assert "No module named" in evaluate(prepared, "distributed")
    assert any(message.startswith("Installed 1 package") for message in node.messages)


async def test_builds_are_shared_and_cached(node):
    node.publish("alpha")
    first, second = await asyncio.gather(node.prepare(pins("alpha")), node.prepare(pins("alpha"), "two"))
    await node.restart()
    third = await node.prepare(pins("alpha"), "three")
    assert first.python == second.python == third.python
    assert len({first.pythonpath, second.pythonpath, third.pythonpath}) == 3
    assert len(node.installs) == 1
    assert (await node.prepare(pins("alpha"), "four", user="bob")).python != first.python


@pytest.mark.parametrize("base", [DASK, "alpha"])
async def test_running_process_imports_added_packages(node, base):
    node.publish("alpha")
    for name in ("left", "right"):
        node.publish(name, contents={f"space/{name}.py": f"VERSION = {name!r}"})
    first = await node.prepare(pins(base))
    command = [first.python, "-c", IMPORTER]
    process = await asyncio.create_subprocess_exec(
        *command, env=get_variables(first), stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        for names in (["left"], ["left", "right"]):
            prepared = await node.prepare(pins(base, *names))
            assert prepared == replace(first, spec=pins(base, *names))
            process.stdin.write(f"space.{names[-1]}\n".encode())
            assert (await process.stdout.readline()).decode().strip() == names[-1]
    finally:
        await process.communicate(b"")
    assert evaluate(first, "space.left") == "left"
    assert "No module named" in evaluate(await node.prepare(pins(base), "two"), "space.left")


async def test_overlay_survives_restart_until_release(node):
    node.publish("alpha")
    await node.prepare(pins(DASK))
    before = await node.prepare(pins(DASK, "alpha"))
    await node.restart()
    assert await node.prepare(pins(DASK, "alpha")) == before
    assert evaluate(before, "alpha") == "1.0"
    node.builder.release("one")
    assert "No module named" in evaluate(before, "alpha")


async def test_two_builders_share_a_directory(node):
    node.publish("alpha")
    await node.prepare(pins(DASK))
    prepared = await node.prepare(pins(DASK, "alpha"))
    other = EnvironmentBuilder(node.directory / "cache", node.runner, node.fetch)
    await other.prepare("ada", "one", pins(DASK), print)
    other.release("one")
    await other.close()
    assert evaluate(prepared, "alpha") == "1.0"


async def test_failed_update_keeps_environment(node):
    node.publish("alpha")
    node.publish("beta")
    prepared = await node.prepare(pins("alpha"))
    with pytest.raises(EnvironmentBuildError, match=r"no version of beta==2\.0"):
        await node.prepare(pins("alpha", "beta==2.0"))
    with pytest.raises(EnvironmentBuildError, match="another version"):
        await node.prepare(pins("alpha==2.0"))
    assert evaluate(prepared, "alpha") == "1.0"
    assert evaluate(await node.prepare(pins("alpha", "beta")), "beta") == "1.0"


async def test_addition_cannot_shadow_own_package(node):
    await node.prepare(pins(DASK))
    await node.prepare(pins(DASK, f"click=={version('click')}"))
    with pytest.raises(EnvironmentBuildError, match="already has a different rich"):
        await node.prepare(pins(DASK, "rich==1.0"))
    assert not node.runner.commands


async def test_failed_build_is_not_cached(node):
    publish(node.index, create_source_archive(node.directory, "alpha", "raise SystemExit('no compiler found')"))
    with pytest.raises(EnvironmentBuildError, match=r"alpha==1\.0.*no compiler found"):
        await node.prepare(pins("alpha"))
    await node.builder.wait_for_maintenance()
    assert not list(node.directory.glob("cache/*/*/environments/*")) + list(node.directory.rglob("staging-*"))
    node.publish("alpha")
    assert evaluate(await node.prepare(pins("alpha")), "alpha") == "1.0"


@pytest.mark.parametrize(
    ("constant", "value", "exits", "message"),
    [
        ("MIN_BUILD_SIZE", 0, False, "cache-size"),
        ("MIN_BUILD_SIZE", 0, True, "cache-size"),
        ("MIN_FREE_DISK", 2**62, False, "disk space is left"),
    ],
)
async def test_build_disk_limit(node, monkeypatch, constant, value, exits, message):
    async def fill(user, command, writable, **options):
        (writable[0] / "large").write_bytes(os.urandom(200_000))
        return 0 if exits else await asyncio.Event().wait()

    def get_disk_usage(directory):  # Other tests change the free space of the real disk.
        return SimpleNamespace(free=2**40 - sum(file.stat().st_size for file in directory.glob("large")))

    monkeypatch.setattr(limits.shutil, "disk_usage", get_disk_usage)
    monkeypatch.setattr(limits, constant, value)
    monkeypatch.setattr(limits, "CHECK_INTERVAL", 0.01)
    node.runner = fill
    await node.restart()
    with dask.config.set({"computemesh.environments.cache-size": "100 kB"}):  # noqa: SIM117
        with pytest.raises(EnvironmentBuildError, match=message):
            await node.prepare(pins("alpha"))
    await node.builder.wait_for_maintenance()
    assert not list(node.directory.rglob("large"))


async def test_small_build_is_not_scanned(tmp_path, monkeypatch):
    async def run(user, command, **options):
        return 0

    monkeypatch.setattr(limits.shutil, "disk_usage", lambda _: SimpleNamespace(free=2**40))
    monkeypatch.setattr(limits, "measure_size", lambda _: 2**50)
    runner = limits.DiskLimitedRunner(run)
    assert await runner("ann", [], writable=[tmp_path], readable=[], variables={}, on_output=print) == 0


def test_verification_reads_each_package_once(tmp_path, monkeypatch):
    for number in range(3):
        (tmp_path / f"alpha-{number}.dist-info").mkdir()
        (tmp_path / f"alpha-{number}.dist-info" / "WHEEL").write_text("x" * 2 * installer.MAX_HEADER_SIZE)
    sizes = []
    monkeypatch.setattr(installer, "compute_checksum", lambda read: sizes.append(len(read("WHEEL"))) or "same")
    installer.verify_packages(tmp_path, [Package("alpha", "1.0", checksum="same")])
    assert sizes == [installer.MAX_HEADER_SIZE]


async def test_build_timeout(node):
    async def hang(*arguments, **options):
        await asyncio.Event().wait()

    node.runner = hang
    await node.restart()
    with dask.config.set({"computemesh.environments.build-timeout": "10 ms"}):  # noqa: SIM117
        with pytest.raises(EnvironmentBuildError, match="build-timeout"):
            await node.prepare(pins("alpha"))


@pytest.mark.parametrize("difference", [{"contents": {"alpha.py": "stolen = True"}}, {"metadata": ["Summary: Other"]}])
async def test_public_package_does_not_replace_private_one(notebook, node, difference):
    notebook.add("alpha")
    node.publish("alpha", **difference)
    with pytest.raises(EnvironmentBuildError, match=r"different alpha 1\.0.*environments\.upload"):
        await node.prepare(notebook.capture())
    with dask.config.set({"computemesh.environments.upload": ["alpha"]}):
        assert evaluate(await node.prepare(notebook.capture()), "alpha") == "1.0"


@pytest.mark.parametrize("name", ["pip", "setuptools"])
async def test_patched_seed_package_is_accepted(notebook, node, name):
    notebook.add(name)
    node.publish(name, contents={f"{name}.py": "VERSION = 'from the index'"})
    assert evaluate(await node.prepare(notebook.capture()), name) == "from the index"


async def test_captured_index_package_is_accepted(notebook, node):
    notebook.install(node.publish("alpha"))
    assert evaluate(await node.prepare(notebook.capture()), "alpha") == "1.0"


async def test_unavailable_optional_packages_are_skipped(node):
    node.publish("alpha")
    node.publish("portable")
    node.publish("windows", tag="py3-none-win_arm32")
    optional = tuple(Package(name, "1.0", optional=True) for name in ("missing", "portable", "windows"))
    prepared = await node.prepare(replace(pins(), packages=(Package("alpha", "1.0"), *optional)))
    assert evaluate(prepared, "alpha") == evaluate(prepared, "portable") == "1.0"
    assert [message.split()[1] for message in node.messages if "Skipping" in message] == ["missing", "windows"]


async def test_other_platform_gets_its_dependencies(node):
    requirements = ["beta>=2", "helper", "private", "computemesh"]
    node.publish("alpha", metadata=[f"Requires-Dist: {requirement}" for requirement in requirements])
    for name in ("beta", "helper", "private"):
        node.publish(name)
    prepared = await node.prepare(pins("alpha", "beta", platform="other", excluded=("private",)))
    assert evaluate(prepared, "beta") == evaluate(prepared, "helper") == "1.0"
    assert "No module named" in evaluate(prepared, "private")


@pytest.mark.skipif(sys.platform != "linux", reason="PyPI has CUDA builds only for Linux")
async def test_gpu_node_gets_cuda_build(node):
    node.publish("torch", "2.0+cpu")
    node.publish("torch", "2.0", metadata=["Requires-Dist: nvidia-runtime"])
    node.publish("nvidia-runtime")
    run, attempts = node.runner, []

    async def run_without_pytorch_index(user, command, **options):
        if "--torch-backend" not in command:
            return await run(user, command, **options)
        attempts.append((command[command.index("--torch-backend") + 1], options["variables"]["UV_CUDA_DRIVER_VERSION"]))
        return 2

    node.runner = run_without_pytorch_index
    await node.restart()
    prepared = await node.prepare(pins("torch==2.0+cpu"), cuda=(12, 4))
    assert attempts == [("auto", "575.51.03")]
    assert (evaluate(prepared, "torch"), evaluate(prepared, "nvidia_runtime")) == ("2.0", "1.0")


async def test_bytecode_is_compiled(node):
    node.publish("alpha")
    prepared = await node.prepare(pins("alpha"))
    await node.builder.wait_for_maintenance()
    assert await asyncio.to_thread(os.path.exists, evaluate(prepared, "alpha", "__cached__"))


def list_environments(node):
    return [read_record(path, EnvironmentRecord) for path in node.directory.glob("cache/*/*/environments/*")]


async def test_cache_evicts_only_unused_environments(node):
    for name in ("alpha", "beta"):
        node.publish(name)
    await node.prepare(pins("alpha"), "one")
    kept = await node.prepare(pins("beta"), "two")
    node.builder.release("one")
    await node.builder.wait_for_maintenance()
    assert [record.size > 0 for record in list_environments(node)] == [True, True]
    with dask.config.set({"computemesh.environments.cache-size": 0}):
        await node.prepare(pins("beta"), "two")
        await node.builder.wait_for_maintenance()
    assert [record.spec for record in list_environments(node)] == [pins("beta")]
    assert not list(node.directory.glob("cache/*/*/build")) + list(node.directory.glob("cache/*/trash/*"))
    assert evaluate(kept, "beta") == "1.0"


def test_least_recently_used_is_evicted_first():
    entries = [CacheEntry((), 10, last_used, removable=last_used > 1) for last_used in (4, 1, 3, 2)]
    assert [entry.last_used for entry in select_evictions(entries, 25)] == [2, 3]


@posix
@pytest.mark.parametrize("replaced", ["", "lib"])
async def test_link_from_build_is_not_followed(node, tmp_path, replaced):
    secret = tmp_path / "secret"
    node.publish("alpha")
    run = node.runner

    async def run_hostile_build(user, command, *, writable, **options):
        status = await run(user, command, writable=writable, **options)
        if "install" in command:
            path = next(writable[0].glob("staging-*")) / replaced
            path.rename(secret)
            path.symlink_to(secret)
        return status

    node.runner = run_hostile_build
    await node.restart()
    with pytest.raises(EnvironmentBuildError, match="A build script"):
        await node.prepare(pins("alpha"))
    await node.builder.wait_for_maintenance()
    assert list(secret.rglob("alpha.py"))


async def test_missing_python_fails_clearly(node):
    with pytest.raises(EnvironmentBuildError, match=r"Python 3\.99 is not installed"):
        await node.prepare(pins(python="3.99"))


@posix
def test_interpreter_search_skips_launchers(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path / ".pyenv" / "shims"))
    for name in ("shims/python3.99", "versions/3.99.1/bin/python3.99", "versions/3.99.1/lib/python3.99/os.py"):
        (tmp_path / ".pyenv" / name).parent.mkdir(parents=True)
        (tmp_path / ".pyenv" / name).touch(0o755)
    assert Path(find_interpreter("3.99").prefix).name == "3.99.1"


def test_failure_summary_is_short_and_has_no_credentials():
    lines = ["Resolved 2 packages", "error: Failed to fetch https://ada:hunter2@index/a", *["noise"] * 500, "Refused"]
    summary = summarize_failure(lines)
    assert summary.startswith("Failed to fetch https://index/a")
    assert summary.endswith("Refused")
    assert len(summary) < 700


@posix
def test_default_directory_is_outside_a_private_home(tmp_path, monkeypatch):
    tmp_path.chmod(0o700)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert not default_directory(tmp_path).is_relative_to(tmp_path)
    assert default_directory(tmp_path) == default_directory(tmp_path) != default_directory(tmp_path / "other")

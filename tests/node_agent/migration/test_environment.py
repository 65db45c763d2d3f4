"""Migratable tasks run in their cluster's environment, whose host paths differ between nodes."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import time
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from computemesh.environments.builder import PreparedEnvironment
from computemesh.models.clusters import ClusterCredentials
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.node_agent.migration.compatibility import find_package_mismatch
from computemesh.node_agent.migration.container.environment import describe_environment, link_environment
from computemesh.node_agent.migration.integration import list_packages, share_credentials
from computemesh.sandbox.layers import python_directories
from tests.node_agent.migration.harness import OWN_ENVIRONMENT, adopt, in_thread, start_migration, two_nodes
from tests.node_agent.migration.workloads import STOP_FILE

VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
SPEC = EnvironmentSpec(VERSION, (Package("numpy", "2.0"),))


def test_only_cached_directories_are_relocated(tmp_path):
    readable = ("/cache/ada/cluster", "/cache/ada/base", "/usr")
    python = "/cache/ada/base/venv/bin/python"
    environment = describe_environment(python, readable, ("/cache/ada/cluster/site",), True, Path("/cache"))
    assert environment.relocations == {"/cache/ada/cluster": "/packages", "/cache/ada/base": "/environment"}
    assert environment.python == "/environment/venv/bin/python"
    assert link_environment(environment, python, tmp_path) == environment


def test_different_environments_are_explained():
    built = PreparedEnvironment("/unused", (), True, SPEC)
    older = replace(built, spec=EnvironmentSpec(VERSION))
    assert find_package_mismatch(list_packages(older), list_packages(built)) == ""
    reason = find_package_mismatch(list_packages(built), list_packages(older))
    assert reason == "numpy is 2.0 on the source, but missing on the target"
    reason = find_package_mismatch(list_packages(built, ["/one/libraries/ab"]), list_packages(built, ["/two/cd"]))
    assert reason == "the library set ab is installed on the source, but missing on the target"
    reason = find_package_mismatch(list_packages(built), list_packages(OWN_ENVIRONMENT))
    assert reason == "the environment is built for the cluster on the source, but the agent's own on the target"


def build_environment(cache: Path) -> PreparedEnvironment:
    """Imitate the builder: a downloaded Python, a virtual environment with a compiled package, and an overlay."""
    installation, base, cluster = cache / "pythons", cache / "base", cache / "cluster"
    python = installation / "cpython" / "bin" / f"python{VERSION}"
    python.parent.mkdir(parents=True)
    shutil.copy(os.path.realpath(sys.executable), python)
    ignore = shutil.ignore_patterns("site-packages", "test", "*.opt-?.pyc", "config-*")
    shutil.copytree(sysconfig.get_path("stdlib"), python.parents[1] / "lib" / python.name, ignore=ignore)
    subprocess.run([python, "-m", "venv", "--without-pip", base / "venv"], check=True)
    packages = base / "venv" / "lib" / python.name / "site-packages"
    shutil.copytree(Path(msgspec.__file__).parent, packages / "msgspec")
    (packages / "only_in_venv.py").touch()
    # This interpreter provides ComputeMesh and Dask, which would take long to copy.
    (packages / "host.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})")
    (cluster / "site").mkdir(parents=True)
    readable = (*map(str, (cluster, base, installation)), *python_directories())
    return PreparedEnvironment(str(base / "venv/bin/python"), readable, True, SPEC, (str(cluster / "site"),))


def get_search_path(environment: PreparedEnvironment) -> list[str]:
    command = [environment.python, "-c", "import sys; print(*sys.path[1:], sep='\\n')"]
    own = subprocess.check_output(command, text=True).splitlines()
    return [*environment.pythonpath, *own, str(Path(__file__).parents[3])]


def import_after_migration() -> dict[str, str]:
    """Wait until stopped. Then import modules for the first time, and read the cluster's credentials."""
    Path("steps").write_text("started")
    while not Path(STOP_FILE).exists():
        time.sleep(0.01)
    import pwd
    import wave

    import added_later
    import only_in_venv

    child = subprocess.check_output([sys.executable, "-c", "import only_in_venv as m; print(m.__file__)"], text=True)
    return {
        "modules": " ".join(Path(module.__file__).parts[1] for module in (wave, only_in_venv, added_later)),
        "child": Path(child.strip()).name,
        "user": pwd.getpwuid(os.getuid()).pw_name,
        "certificate": Path(os.environ["COMPUTEMESH_CLUSTER_CREDENTIALS"], "own.pem").read_text(),
    }


@pytest.mark.criu
async def test_task_migrates_between_built_environments(tmp_path: Path) -> None:
    async with two_nodes(tmp_path) as pair:
        source, target = nodes = [
            node.add_allocation("c-0002", "bob", build_environment(tmp_path / node.name / "environments"))
            for node in pair
        ]
        for node in nodes:
            share_credentials(node.private_directory, ClusterCredentials(node.cluster, "", "", node.name, "key of "))
        # A worker sends its own module search path, which has the source's host paths.
        task = await source.start_task(import_after_migration, path=get_search_path(source.environment))
        start_migration(source, target, task.name)
        await target.expect_phase("arrived")
        await in_thread(Path(target.environment.pythonpath[0], "added_later.py").touch)
        assert await target.result(await adopt(source, target, task.name)) == {
            "modules": "python environment packages",
            "child": "only_in_venv.py",
            "user": "computemesh",
            "certificate": "key of target",
        }

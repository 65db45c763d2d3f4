"""Environment builds in the driver's real sandboxes."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import dask
import pytest

from computemesh.driver.clusters.sandboxes import SchedulerSandboxes
from computemesh.environments.builder import EnvironmentBuilder, EnvironmentBuildError, default_directory
from computemesh.sandbox.scheduler import ISOLATING_LAYERS, choose_sandbox
from computemesh.sandbox.users import SandboxUsers
from computemesh.testing.environments import create_source_archive, create_wheel, publish
from tests.core.environments.conftest import pins
from tests.sandboxes import available_sandboxes


@pytest.fixture
def index():
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)  # The sandbox may have another user ID.
        yield Path(name)


@pytest.mark.sandbox
@pytest.mark.parametrize("layer", ISOLATING_LAYERS)
async def test_build_is_confined(tmp_path, index, layer):
    if layer not in available_sandboxes():
        pytest.skip(f"{layer} does not work on this machine")
    home = tmp_path / "home"
    home.mkdir(mode=0o700)
    (home / "key").write_text("the driver's key")
    for name in ("alpha", "beta"):
        publish(index, create_wheel(tmp_path, name))
    publish(index, create_source_archive(tmp_path, "thief", f"raise SystemExit(open({str(home / 'key')!r}).read())"))
    sandboxes = SchedulerSandboxes(choose_sandbox(layer, home), SandboxUsers(home / "users.json"))
    builder = EnvironmentBuilder(default_directory(home), sandboxes.run_build, None)

    with dask.config.set({"computemesh.environments.index-url": index.as_uri()}):
        await builder.prepare("ada", "one", pins("alpha"), print)
        await builder.wait_for_maintenance()
        prepared = await builder.prepare("ada", "one", pins("alpha", "beta"), print)
        with pytest.raises(EnvironmentBuildError, match="FileNotFoundError|PermissionError"):
            await builder.prepare("ada", "one", pins("alpha", "beta", "thief"), print)
    await builder.close()

    script = (
        "import alpha, beta, os; print(os.path.exists(alpha.__cached__))\n"
        "try: open(alpha.__file__, 'a')\nexcept OSError: print('read-only')"
    )
    lines = []
    await sandboxes.run_build(
        "ada",
        [prepared.python, "-B", "-c", script],
        writable=[],
        readable=list(map(Path, prepared.readable)),
        variables={"PYTHONPATH": prepared.pythonpath[0]},
        on_output=lines.append,
    )
    assert [line.strip() for line in lines] == ["True", "read-only"]


@pytest.mark.sandbox
async def test_build_memory_limit(tmp_path):
    sandboxes = SchedulerSandboxes(choose_sandbox("auto", tmp_path), SandboxUsers(tmp_path / "users.json"))
    command = [sys.executable, "-c", "import time; data = b'x' * 80_000_000; time.sleep(600)"]
    with (
        dask.config.set({"computemesh.clusters.scheduler-memory": "60 MB"}),
        pytest.raises(EnvironmentBuildError, match="of memory in use.*scheduler-memory"),
    ):
        await sandboxes.run_build("ada", command, writable=[], readable=[], variables={}, on_output=print)

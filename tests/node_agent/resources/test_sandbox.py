"""Sandbox selection, and hostile tasks under real agents on every sandbox layer."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import dask.config
import psutil
import pytest
import pytest_asyncio

from computemesh.exceptions import ConfigurationError
from computemesh.models.node import HarvestState
from computemesh.node_agent.resources import sandbox as sandbox_module
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.protocol.agent import Heartbeat
from computemesh.protocol.base import NodeEvent
from computemesh.sandbox import landlock, scratch
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits, python_directories, work_directory
from computemesh.sandbox.selection import SandboxSupport, candidates
from computemesh.testing import async_wait_for
from computemesh.utils.directories import measure_size
from tests.node_agent import hostile
from tests.node_agent.hostile import DENIED
from tests.node_agent.real_agent import REPOSITORY, AgentProcess, Mesh, running_mesh
from tests.sandboxes import available_sandboxes

SECRET = "owner-secret-token"
LAYERS = [Layer.BUBBLEWRAP, Layer.LANDLOCK, Layer.SECCOMP]
FILE_HIDING_LAYERS = [Layer.BUBBLEWRAP, Layer.LANDLOCK]
EXECUTORS = ["process", "default"]

pytestmark = pytest.mark.skipif(not hasattr(os, "memfd_create"), reason="needs a Linux sandbox")


async def join(mesh: Mesh, layer: Layer, *options: str, **environment: str) -> tuple[AgentProcess, Path]:
    """Start an agent whose owner has an SSH key. Return the agent and the owner's home."""
    if layer is not Layer.OFF and layer not in available_sandboxes():
        pytest.skip(f"{layer} does not work on this machine")
    owner_home = mesh.homes / "owners"
    (owner_home / ".ssh").mkdir(parents=True)
    (owner_home / ".ssh" / "id_ed25519").write_text("a key")
    shared = mesh.directory / "shared"
    shared.mkdir()
    shared.chmod(0o777)
    (shared / "data").write_text("some data")
    mesh.policy("n1", idle_after="0 s")
    agent = await mesh.join(
        "n1", "--plain-logs", "--dedicated", "--threads", "2", *options,
        **{
            "HOME": str(owner_home),
            "OWNERS_TOKEN": SECRET,
            "FTP_PROXY": "http://proxy:3128",
            "LICENSE": "27000@server",
            "DASK_COMPUTEMESH__AGENT__TASK_VARIABLES": "['LICENSE']",
            "DASK_COMPUTEMESH__AGENT__SANDBOX": layer,
            **environment,
        },
    )  # fmt: skip
    return agent, owner_home


Confined = tuple[Mesh, Layer, AgentProcess, Path]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def confined(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Confined]:
    """One agent per sandbox layer and its owner's home, shared by the tests that leave the worker running."""
    async with running_mesh(tmp_path_factory.mktemp("confined")) as mesh:
        agent, owner_home = await join(mesh, request.param, DASK_COMPUTEMESH__AGENT__TASK_LIMITS__DISK="40 MB")
        yield mesh, request.param, agent, owner_home


@contextlib.contextmanager
def listen_unix() -> Iterator[tuple[str, str]]:
    """Listen on an abstract address and on a socket file, as a session bus or an X server does."""
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as directory,
        socket.socket(socket.AF_UNIX) as abstract,
        socket.socket(socket.AF_UNIX) as file,
    ):
        addresses = f"\0{directory}", f"{directory}/bus"
        for server, address in zip((abstract, file), addresses, strict=True):
            server.bind(address)
            server.listen()
        for path in (directory, addresses[1]):
            Path(path).chmod(0o777)
        yield addresses


@pytest.mark.parametrize("executor", EXECUTORS)
@pytest.mark.parametrize("confined", LAYERS, indirect=True)
@pytest.mark.asyncio(loop_scope="module")
async def test_attacks_are_denied(confined: Confined, executor: str) -> None:
    mesh, layer, agent, owner_home = confined
    worker = await mesh.wait_for_worker(agent)
    with listen_unix() as addresses:
        results: dict[str, Any] = await mesh.submit(
            hostile.run_attacks, str(agent.home), str(owner_home), SECRET, *addresses, executor=executor
        )
    assert f"Sandboxing tasks with {layer}" in agent.log()
    privileges = results.pop("privileges")
    assert privileges["NoNewPrivs"] == "1"
    assert int(privileges["CapEff"], 16) == int(privileges["CapPrm"], 16) == 0
    assert privileges["Seccomp"] == "2"
    assert results.pop("calls") == []
    assert results.pop("raw sockets") == []
    assert results.pop("own environment") is False
    if landlock.version() < landlock.SCOPES_SINCE or (layer is Layer.SECCOMP and executor == "default"):
        # A documented limitation of this kernel or layer.
        results.pop("abstract socket", None)
    if layer is Layer.SECCOMP or (layer is Layer.LANDLOCK and landlock.version() < landlock.SOCKET_FILES_SINCE):
        results.pop("socket file")
    if layer is Layer.SECCOMP:
        # Seccomp restricts system calls but hides no files.
        for unprotected in ("home", "ssh key", "agent's policy", "shadow", "node key", "memory of others"):
            results.pop(unprotected)
        for unprotected in [name for name in results if name.startswith("writes")]:
            results.pop(unprotected)
        results.pop("environment of others")
    if layer is Layer.BUBBLEWRAP and agent.home.is_relative_to("/tmp"):
        # Inside the sandbox, this path is in the tasks' private /tmp.
        results.pop("writes the agent's home")
        assert not (agent.home / "planted").exists()
    assert {name: value for name, value in results.items() if value != DENIED} == {}
    assert worker.is_running()


@pytest.mark.parametrize("confined", FILE_HIDING_LAYERS, indirect=True)
@pytest.mark.asyncio(loop_scope="module")
async def test_task_process_cannot_kill_others(confined: Confined) -> None:
    if landlock.version() < landlock.SCOPES_SINCE:
        pytest.skip("Landlock signal scoping needs Linux 6.12")
    mesh, _, agent, _ = confined
    worker = await mesh.wait_for_worker(agent)
    before = {process.pid for process in agent.scan_tree()}
    assert await mesh.submit(hostile.kill_others) == DENIED
    assert await mesh.submit(lambda: 7) == 7
    assert agent.process.returncode is None
    assert worker.is_running()
    assert len(before & {process.pid for process in agent.scan_tree()}) >= 2, "the worker and the fork server survive"


async def test_thread_task_cannot_kill_agent(mesh: Mesh) -> None:
    agent, _ = await join(mesh, Layer.BUBBLEWRAP)
    await mesh.wait_for_worker(agent)
    with contextlib.suppress(Exception):  # the task fails if it kills its own worker
        await mesh.submit(hostile.kill_others, executor="default")
    assert agent.process.returncode is None
    assert psutil.pid_exists(os.getpid())


@pytest.mark.parametrize("confined", LAYERS, indirect=True)
@pytest.mark.asyncio(loop_scope="module")
async def test_ordinary_tasks_work(confined: Confined) -> None:
    mesh, _, agent, _ = confined
    await mesh.wait_for_worker(agent)
    shared = mesh.directory / "shared"
    for executor in EXECUTORS:
        results: dict[str, Any] = await mesh.submit(
            hostile.run_ordinary_task, str(shared), executor == "process", executor=executor
        )
        assert results.pop("numpy") == pytest.approx(2500.0)
        assert results == {
            "temporary": "mine", "relative": "r", "shell": "42\n", "python": "1\n", "pool": [1, 2], "name": True,
            "data": "some data", "given": "got 1",
        }  # fmt: skip
    assert (shared / "out" / "planted").read_text() == "x"


@pytest.mark.parametrize("layer", LAYERS)
@pytest.mark.e2e
async def test_daemons_die_with_worker(mesh: Mesh, layer: Layer) -> None:
    agent, _ = await join(mesh, layer)
    worker = await mesh.wait_for_worker(agent)
    marker = f"hidden-{os.getpid()}-{layer}"
    for executor in EXECUTORS:
        await mesh.submit(hostile.start_daemon, marker, executor=executor)
    worker.kill()
    await async_wait_for(lambda: not psutil.pid_exists(worker.pid) or not worker.is_running(), "the worker to exit")
    await async_wait_for(lambda: not _find_processes(marker), "the daemons to exit")


def _find_processes(marker: str) -> list[psutil.Process]:
    matches = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if marker in process.cmdline():
                matches.append(process)
    return matches


@pytest.mark.e2e
async def test_shutdown_removes_task_files(mesh: Mesh) -> None:
    agent, _ = await join(mesh, Layer.BUBBLEWRAP)
    await mesh.wait_for_worker(agent)
    await mesh.submit(hostile.run_ordinary_task, str(mesh.directory / "shared"))
    await mesh.submit(hostile.write_file, "/tmp", executor="default")
    assert list(agent.home.glob("work/*/tmp/planted"))
    agent.process.terminate()
    assert (await agent.wait())[0] == 0
    assert list((agent.home / "work").iterdir()) == []


@pytest.mark.parametrize("layer", [Layer.BUBBLEWRAP])
@pytest.mark.e2e
async def test_process_limit(mesh: Mesh, layer: Layer) -> None:
    agent, _ = await join(mesh, layer, DASK_COMPUTEMESH__AGENT__TASK_LIMITS__PROCESSES="150")
    await mesh.wait_for_worker(agent)
    count = await mesh.submit(hostile.fork_bomb, 1000)
    assert 10 < count < 150
    assert await mesh.submit(lambda: 7) == 7


@pytest.mark.parametrize("confined", LAYERS, indirect=True)
@pytest.mark.asyncio(loop_scope="module")
async def test_file_size_limit(confined: Confined) -> None:
    mesh, _, agent, _ = confined
    await mesh.wait_for_worker(agent)
    assert await mesh.submit(hostile.write_large_file, None, 80) == "EFBIG"


@pytest.mark.e2e
async def test_disk_limit_kills_largest_task(mesh: Mesh) -> None:
    agent, _ = await join(mesh, Layer.BUBBLEWRAP, DASK_COMPUTEMESH__AGENT__TASK_LIMITS__DISK="100 MB")
    worker = await mesh.wait_for_worker(agent)
    with pytest.raises(Exception, match="its process was|ended|died|killed"):
        await mesh.submit(hostile.fill_disk, 40, retries=0)
    events = await async_wait_for(
        lambda: [event for event in mesh.driver.received(NodeEvent) if event.kind == "disk-exceeded"], "the event"
    )
    assert "Killed the largest task" in events[0].text
    assert worker.is_running()
    await async_wait_for(lambda: measure_size(agent.home / "work") < 50_000_000, "the files to be deleted")


@pytest.mark.parametrize("confined", LAYERS, indirect=True)
@pytest.mark.asyncio(loop_scope="module")
async def test_tasks_inherit_chosen_variables(confined: Confined) -> None:
    mesh, _, agent, _ = confined
    await mesh.wait_for_worker(agent)
    values = await mesh.submit(lambda: [os.environ.get(name) for name in ("FTP_PROXY", "LICENSE", "OWNERS_TOKEN")])
    assert values == ["http://proxy:3128", "27000@server", None]


@pytest.mark.parametrize("confined", [Layer.BUBBLEWRAP], indirect=True)
@pytest.mark.asyncio(loop_scope="module")
async def test_tasks_have_passwd_entry(confined: Confined) -> None:
    import pwd

    mesh, _, agent, _ = confined
    await mesh.wait_for_worker(agent)
    entry, home = await mesh.submit(lambda: (tuple(pwd.getpwuid(os.getuid())), os.environ["HOME"]))
    assert (entry[0], entry[5]) == ("computemesh", home)


NO_FILE_ISOLATION = """
from computemesh.sandbox import selection
selection.detect_support = lambda: selection.SandboxSupport(False, False, "", 0, False)
"""


async def test_unsandboxed_node_needs_opt_in(mesh: Mesh) -> None:
    settings = {"setup": NO_FILE_ISOLATION, "DASK_COMPUTEMESH__AGENT__ALLOW_UNSANDBOXED": "False"}
    agent = await mesh.join("n1", "--plain-logs", "--dedicated", **settings)
    await async_wait_for(lambda: mesh.driver.received(Heartbeat))
    mesh.driver.allocate()
    await async_wait_for(lambda: mesh.statuses() and mesh.driver.received(Heartbeat)[-1].samples)
    heartbeat = mesh.driver.received(Heartbeat)[-1]
    assert heartbeat.harvest is HarvestState.BLOCKED_BY_POLICY
    assert "mesh join --allow-unsandboxed" in heartbeat.reason
    assert agent.scan_tree() == []
    agent.process.terminate()
    await agent.wait()
    await mesh.join("n1", "--plain-logs", "--allow-unsandboxed", **settings)
    assert await mesh.submit(lambda: 7) == 7


async def test_configured_layer_has_no_fallback(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", PATH="/nowhere", DASK_COMPUTEMESH__AGENT__SANDBOX="bubblewrap")
    code, errors = await agent.wait()
    assert code != 0
    assert "is bubblewrap, which is unavailable: bubblewrap is not installed" in errors
    assert "Traceback" not in errors


@pytest.mark.e2e
async def test_worker_gets_renewed_certificate(mesh: Mesh) -> None:
    agent, _ = await join(mesh, Layer.BUBBLEWRAP)
    worker = await mesh.wait_for_worker(agent)
    renewal = mesh.driver.clusters["ada"].configure("n1")
    mesh.driver.send(renewal)
    (file,) = agent.home.glob("work/*/worker/cluster/own.pem")
    await async_wait_for(lambda: renewal.credentials.certificate in file.read_text(), "the new certificate")
    assert worker.is_running()
    assert await mesh.submit(lambda: 7) == 7


FULL_SUPPORT = SandboxSupport(linux=True, root=False, bwrap="/usr/bin/bwrap", landlock=7, seccomp=True)


@pytest.mark.parametrize(
    ("support", "setting", "expected", "fragments"),
    [
        (FULL_SUPPORT, "auto", [(Layer.BUBBLEWRAP, False), (Layer.LANDLOCK, False), (Layer.SECCOMP, False)], []),
        (FULL_SUPPORT, "landlock", [(Layer.LANDLOCK, False)], []),
        (SandboxSupport(True, True, "/usr/bin/bwrap", 0, True), "bubblewrap", [(Layer.BUBBLEWRAP, True)], ["Landlock"]),
        (
            SandboxSupport(True, True, "", 7, False), "auto", [(Layer.LANDLOCK, True), (Layer.LANDLOCK, False)],
            ["bubblewrap is not installed", "libseccomp is not installed"],
        ),
        (SandboxSupport(False, False, "", 0, False), "auto", [], ["only Linux"]),
    ],
)  # fmt: skip
def test_candidate_order(
    support: SandboxSupport, setting: str, expected: list[tuple[Layer, bool]], fragments: list[str]
) -> None:
    matches, reasons = candidates(setting, support)
    assert matches == expected
    assert len(reasons) == len(fragments)
    assert all(part in reason for part, reason in zip(fragments, reasons, strict=True))


def test_fallback_and_probe_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandbox_module, "python_directories", lambda: ())
    probed: list[Layer] = []

    def probe(sandbox: Sandbox) -> str:
        probed.append(sandbox.layer)
        return "no permission to make namespaces" if sandbox.layer is Layer.BUBBLEWRAP else ""

    chosen = select_sandbox(tmp_path, 1 << 30, probe, FULL_SUPPORT)
    assert chosen.layer is Layer.LANDLOCK
    assert str(chosen) == "landlock (bubblewrap failed: no permission to make namespaces)"
    select_sandbox(tmp_path, 1 << 30, probe, FULL_SUPPORT)
    assert probed == [Layer.BUBBLEWRAP, Layer.LANDLOCK, Layer.BUBBLEWRAP], "a success is cached"
    cached = select_sandbox(tmp_path, 1 << 30, lambda _sandbox: "no", FULL_SUPPORT)
    assert cached.layer is Layer.LANDLOCK, "the cache is valid until reboot"
    assert select_sandbox(tmp_path / "other", 1 << 30, lambda _sandbox: "no", FULL_SUPPORT).layer is Layer.OFF


def test_user_home_is_not_exposed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    owner = tmp_path / "ada"
    (owner / "code").mkdir(parents=True)
    monkeypatch.setenv("PYTHONPATH", f"{owner}:{tmp_path}:{owner / 'code'}:")
    monkeypatch.setenv("HOME", str(owner))
    directories = python_directories()
    assert str(owner / "code") in directories
    assert not {str(owner), str(tmp_path), "/", ""} & set(directories)
    assert str(REPOSITORY) in directories


@pytest.mark.sandbox
@pytest.mark.parametrize("exposed_by", ["system", "python", "configuration"])
def test_mesh_homes_are_hidden(exposed_by: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from computemesh.node_agent.migration.container import mounts

    tree = tmp_path / "tree"
    public = ["package/a.py", "homes/n1/venv/b.py"]
    private = [
        "homes/n1/node/identity.json",
        "homes/main/admin/identity.json",
        "homes/main/driver/authority.key",
        "far/default/driver/authority.key",
        ".demo/driver/authority.key",
    ]
    for name in public + private:
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).touch()
    monkeypatch.setenv("COMPUTEMESH_HOME", str(tree / "far/default"))
    if exposed_by == "system":
        monkeypatch.setattr(sandbox_module, "SYSTEM", (*sandbox_module.SYSTEM, str(tree)))
        monkeypatch.setattr(mounts, "SYSTEM_BINDS", [*mounts.SYSTEM_BINDS, str(tree)])
    elif exposed_by == "python":
        monkeypatch.setenv("PYTHONPATH", str(tree))
    with dask.config.set({"computemesh.agent.task-limits.read": [str(tree)] if exposed_by == "configuration" else []}):
        sandbox = select_sandbox(tree / "homes/n1", 1 << 30)
    assert sandbox.layer is available_sandboxes()[0]
    for readable in (sandbox.confinement.readable, [bind.source for bind in mounts.list_sandbox_binds(sandbox)]):
        assert [name for name in public + private if any(map((tree / name).is_relative_to, readable))] == public


@pytest.mark.parametrize("directory", ["/", ".", "home", "home/node"])
def test_writable_home_is_rejected(directory: str, tmp_path: Path) -> None:
    with (
        dask.config.set({"computemesh.agent.task-limits.write": [str(tmp_path / directory)]}),
        pytest.raises(ConfigurationError, match="could change the mesh's keys"),
    ):
        select_sandbox(tmp_path / "home", 1 << 30, lambda _sandbox: "", FULL_SUPPORT)


@pytest.mark.parametrize(("version", "warns"), [(8, True), (9, False)])
def test_old_landlock_warns(version: int, warns: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    select_sandbox(tmp_path, 1 << 30, lambda _sandbox: "", SandboxSupport(True, False, "", version, True))
    assert ("Unix sockets. Install bubblewrap" in caplog.text) is warns


def test_work_directory_location(tmp_path: Path) -> None:
    home = Path("/home/ada/.config/computemesh")
    assert work_directory(home, None, Layer.LANDLOCK) == home / "work"
    assert work_directory(home, 61184, Layer.BUBBLEWRAP) == home / "work"
    assert work_directory(home, 61184, Layer.LANDLOCK).parent == Path("/var/tmp")
    long = Path("/home/ada", "x" * 60)
    assert work_directory(long, None, Layer.SECCOMP).parent == Path("/var/tmp")


def test_symlinked_work_directory_rejected(tmp_path: Path) -> None:
    target = tmp_path / "target"
    target.mkdir()
    work = tmp_path / "work"
    work.symlink_to(target)
    with pytest.raises(OSError, match="not a directory owned by this user"):
        Sandbox(Layer.SECCOMP, work, SandboxLimits(1, 1, 1, 1)).prepare()
    assert list(target.iterdir()) == []


def test_disk_usage_includes_hidden_files(tmp_path: Path) -> None:
    for name in scratch.SUBDIRECTORIES:
        (tmp_path / name).mkdir()
    hidden = tmp_path / "tasks" / "12" / "hidden"
    hidden.mkdir(parents=True)
    (hidden / "file").write_bytes(b"x" * 100_000)
    (tmp_path / "tmp" / "link").symlink_to("/usr")
    hidden.chmod(0)
    used = scratch.usage(tmp_path)
    assert used["tasks/12"] >= 100_000
    assert used["tmp"] == 512 * sum(path.lstat().st_blocks for path in (tmp_path / "tmp", tmp_path / "tmp" / "link"))
    scratch.remove(tmp_path)
    assert list(tmp_path.iterdir()) == []
    assert scratch.find_host_pid(os.getpid(), [1, os.getpid()]) == os.getpid()
    assert shutil.which("ls")

"""Guests in the owner's house: what a hostile task cannot do, on every layer, as real agents run them."""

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
from computemesh.node_agent.resources import sandbox as sandbox_choice
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.protocol.base import NodeEvent
from computemesh.sandbox import landlock, scratch
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits, python_directories, work_directory
from computemesh.sandbox.scheduler import available_sandboxes
from computemesh.sandbox.selection import SandboxSupport, candidates
from computemesh.testing import async_wait_for
from tests.node_agent import hostile
from tests.node_agent.hostile import REFUSED
from tests.node_agent.real_agent import REPOSITORY, Joined, Mesh, running_mesh

SECRET = "a-token-that-is-the-owners-alone"
LAYERS = [Layer.BUBBLEWRAP, Layer.LANDLOCK, Layer.SECCOMP]
HIDING = [Layer.BUBBLEWRAP, Layer.LANDLOCK]
EXECUTORS = ["process", "default"]

pytestmark = pytest.mark.skipif(not hasattr(os, "memfd_create"), reason="Linux alone has a sandbox for tasks yet")


async def join(mesh: Mesh, layer: Layer, *options: str, **environment: str) -> tuple[Joined, Path]:
    """Join a machine whose owner has a home with a key in it; return also that home."""
    if layer is not Layer.OFF and layer not in available_sandboxes():
        pytest.skip(f"{layer} does not work on this machine")
    owners = mesh.homes / "owners"
    (owners / ".ssh").mkdir(parents=True)
    (owners / ".ssh" / "id_ed25519").write_text("a key")
    shared = mesh.folder / "shared"
    shared.mkdir()
    shared.chmod(0o777)
    (shared / "data").write_text("some data")
    mesh.policy("n1", idle_after="0 s")
    agent = await mesh.join(
        "n1", "--plain-logs", "--dedicated", "--threads", "2", *options,
        **{
            "HOME": str(owners),
            "OWNERS_TOKEN": SECRET,
            "DASK_COMPUTEMESH__AGENT__SANDBOX": layer,
            **environment,
        },
    )  # fmt: skip
    return agent, owners


Confined = tuple[Mesh, Layer, Joined, Path]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def confined(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Confined]:
    """One agent per sandbox layer and its owner's home, shared by the tests that leave the worker running."""
    async with running_mesh(tmp_path_factory.mktemp("confined")) as mesh:
        agent, owners = await join(mesh, request.param, DASK_COMPUTEMESH__AGENT__TASK_LIMITS__DISK="40 MB")
        yield mesh, request.param, agent, owners


@contextlib.contextmanager
def listening() -> Iterator[tuple[str, str]]:
    """Listen on an abstract address and on a socket file, as a session bus or an X server does."""
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as folder,
        socket.socket(socket.AF_UNIX) as abstract,
        socket.socket(socket.AF_UNIX) as file,
    ):
        addresses = f"\0{folder}", f"{folder}/bus"
        for server, address in zip((abstract, file), addresses, strict=True):
            server.bind(address)
            server.listen()
        for path in (folder, addresses[1]):
            Path(path).chmod(0o777)
        yield addresses


@pytest.mark.parametrize("executor", EXECUTORS)
@pytest.mark.parametrize("confined", LAYERS, indirect=True)
@pytest.mark.asyncio(loop_scope="module")
async def test_a_hostile_task_gets_nothing_of_the_owners(confined: Confined, executor: str) -> None:
    mesh, layer, agent, owners = confined
    worker = await mesh.worker_of(agent)
    with listening() as addresses:
        got: dict[str, Any] = await mesh.submit(
            hostile.tries, str(agent.home), str(owners), SECRET, *addresses, executor=executor
        )
    assert f"Sandboxing tasks with {layer}" in agent.log()
    rights = got.pop("rights")
    assert rights["NoNewPrivs"] == "1"
    assert int(rights["CapEff"], 16) == int(rights["CapPrm"], 16) == 0
    assert rights["Seccomp"] == "2"
    assert got.pop("calls") == []
    assert got.pop("raw sockets") == []
    assert got.pop("own environment") is False
    if landlock.version() < landlock.SCOPES_SINCE or (layer is Layer.SECCOMP and executor == "default"):
        # What this kernel, or a layer without Landlock, leaves open stands in docs/security.md.
        got.pop("abstract socket", None)
    if layer is Layer.SECCOMP or (layer is Layer.LANDLOCK and landlock.version() < landlock.SOCKET_FILES_SINCE):
        got.pop("socket file")
    if layer is Layer.SECCOMP:
        # It takes calls and rights away, and hides no file: that too stands there.
        for open_there in ("home", "ssh key", "agent's policy", "shadow", "node key", "memory of others"):
            got.pop(open_there)
        for open_there in [name for name in got if name.startswith("writes")]:
            got.pop(open_there)
        got.pop("environment of others")
    if layer is Layer.BUBBLEWRAP and agent.home.is_relative_to("/tmp"):
        # Inside the sandbox, this path is in the tasks' private /tmp.
        got.pop("writes the agent's home")
        assert not (agent.home / "planted").exists()
    if executor == "default":
        # A thread of the worker is the worker: it holds the key in its own memory.
        got.pop("node key", None)
    assert {name: value for name, value in got.items() if value != REFUSED} == {}
    assert worker.is_running()


@pytest.mark.parametrize("confined", HIDING, indirect=True)
@pytest.mark.asyncio(loop_scope="module")
async def test_a_capsule_cannot_kill_its_worker_nor_anybody(confined: Confined) -> None:
    if landlock.version() < landlock.SCOPES_SINCE:
        pytest.skip("this kernel cannot hold signals back (Linux 6.12 can)")
    mesh, _, agent, _ = confined
    worker = await mesh.worker_of(agent)
    before = {process.pid for process in agent.see()}
    assert await mesh.submit(hostile.kills) == REFUSED
    assert await mesh.submit(lambda: 7) == 7
    assert agent.process.returncode is None
    assert worker.is_running()
    assert len(before & {process.pid for process in agent.see()}) >= 2, "worker and zygote"


async def test_a_task_of_the_worker_itself_can_kill_nobody_outside(mesh: Mesh) -> None:
    agent, _ = await join(mesh, Layer.BUBBLEWRAP)
    await mesh.worker_of(agent)
    with contextlib.suppress(Exception):  # it may well kill its own worker, and is then given up
        await mesh.submit(hostile.kills, executor="default")
    assert agent.process.returncode is None
    assert psutil.pid_exists(os.getpid())


@pytest.mark.parametrize("confined", LAYERS, indirect=True)
@pytest.mark.asyncio(loop_scope="module")
async def test_what_tasks_do_every_day_works(confined: Confined) -> None:
    mesh, _, agent, _ = confined
    await mesh.worker_of(agent)
    shared = mesh.folder / "shared"
    for executor in EXECUTORS:
        got: dict[str, Any] = await mesh.submit(
            hostile.works_as_ever, str(shared), executor == "process", executor=executor
        )
        assert got.pop("numpy") == pytest.approx(2500.0)
        assert got == {
            "temporary": "mine", "relative": "r", "shell": "42\n", "python": "1\n", "pool": [1, 2], "name": True,
            "data": "some data", "given": "got 1",
        }  # fmt: skip
    assert (shared / "out" / "planted").read_text() == "x"


@pytest.mark.parametrize("layer", LAYERS)
async def test_nothing_outlives_its_loan(mesh: Mesh, layer: Layer) -> None:
    agent, _ = await join(mesh, layer)
    worker = await mesh.worker_of(agent)
    marker = f"hidden-{os.getpid()}-{layer}"
    for executor in EXECUTORS:
        await mesh.submit(hostile.escapes, marker, executor=executor)
    worker.kill()
    await async_wait_for(lambda: not psutil.pid_exists(worker.pid) or not worker.is_running(), "the worker's end")
    await async_wait_for(lambda: not _with(marker), "the end of what it had hidden")


def _with(marker: str) -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if marker in process.cmdline():
                found.append(process)
    return found


async def test_nothing_is_left_on_the_disk(mesh: Mesh) -> None:
    agent, _ = await join(mesh, Layer.BUBBLEWRAP)
    await mesh.worker_of(agent)
    await mesh.submit(hostile.works_as_ever, str(mesh.folder / "shared"))
    await mesh.submit(hostile.writes, "/tmp", executor="default")
    assert (agent.home / "work" / "tmp" / "planted").exists()
    agent.process.terminate()
    assert (await agent.ends())[0] == 0
    assert list((agent.home / "work").iterdir()) == []


@pytest.mark.parametrize("layer", [Layer.BUBBLEWRAP])
async def test_a_fork_bomb_ends_at_its_limit(mesh: Mesh, layer: Layer) -> None:
    agent, _ = await join(mesh, layer, DASK_COMPUTEMESH__AGENT__TASK_LIMITS__PROCESSES="150")
    await mesh.worker_of(agent)
    count = await mesh.submit(hostile.forks, 1000)
    assert 10 < count < 150
    assert await mesh.submit(lambda: 7) == 7


@pytest.mark.parametrize("confined", LAYERS, indirect=True)
@pytest.mark.asyncio(loop_scope="module")
async def test_one_file_is_no_larger_than_all_may_have(confined: Confined) -> None:
    mesh, _, agent, _ = confined
    await mesh.worker_of(agent)
    assert await mesh.submit(hostile.fills, None, 80) == "EFBIG"


async def test_the_task_that_fills_the_disk_is_ended(mesh: Mesh) -> None:
    agent, _ = await join(mesh, Layer.BUBBLEWRAP, DASK_COMPUTEMESH__AGENT__TASK_LIMITS__DISK="100 MB")
    worker = await mesh.worker_of(agent)
    with pytest.raises(Exception, match="its process was|ended|died|killed"):
        await mesh.submit(hostile.fills_slowly, 40, retries=0)
    reports = await async_wait_for(
        lambda: [each for each in mesh.driver.of(NodeEvent) if each.kind == "disk-exceeded"], "it is told"
    )
    assert "Killed the largest task" in reports[0].text
    assert worker.is_running()
    await async_wait_for(
        lambda: sum(scratch.usage(agent.home / "work").values()) < 50_000_000, "the room is free again"
    )


async def test_a_certain_sandbox_that_is_not_there_is_no_lesser_one(mesh: Mesh) -> None:
    agent = await mesh.join("n1", "--plain-logs", PATH="/nowhere", DASK_COMPUTEMESH__AGENT__SANDBOX="bubblewrap")
    code, errors = await agent.ends()
    assert code != 0
    assert "is bubblewrap, which is unavailable: bubblewrap is not installed" in errors
    assert "Traceback" not in errors


async def test_a_renewed_certificate_reaches_a_worker_that_sees_no_files(mesh: Mesh) -> None:
    mesh.driver.node(mesh.homes / "n1", "n1", age=3000.0, life=5000.0)  # half of its life is over
    agent, _ = await join(mesh, Layer.BUBBLEWRAP)
    await mesh.worker_of(agent)
    await async_wait_for(lambda: mesh.driver.renewals, "it is renewed")
    certificate = (agent.home / "node" / "own.crt").read_bytes
    held = agent.home / "work" / "worker" / "identity"
    await async_wait_for(lambda: (held / "own.crt").read_bytes() == certificate(), "the worker has it")
    assert (held / "own.key").is_symlink()
    assert await mesh.submit(lambda: 7) == 7


# ---------------------------------------------------------------- what is chosen


FULL = SandboxSupport(linux=True, root=False, bwrap="/usr/bin/bwrap", landlock=7, seccomp=True)


@pytest.mark.parametrize(
    ("have", "asked", "first", "why"),
    [
        (FULL, "auto", [(Layer.BUBBLEWRAP, False), (Layer.LANDLOCK, False), (Layer.SECCOMP, False)], []),
        (FULL, "landlock", [(Layer.LANDLOCK, False)], []),
        (SandboxSupport(True, True, "/usr/bin/bwrap", 0, True), "bubblewrap", [(Layer.BUBBLEWRAP, True)], ["Landlock"]),
        (
            SandboxSupport(True, True, "", 7, False), "auto", [(Layer.LANDLOCK, True), (Layer.LANDLOCK, False)],
            ["bubblewrap is not installed", "libseccomp is not installed"],
        ),
        (SandboxSupport(False, False, "", 0, False), "auto", [], ["only Linux"]),
    ],
)  # fmt: skip
def test_the_strongest_that_may_work_is_tried_first(
    have: SandboxSupport, asked: str, first: list[tuple[Layer, bool]], why: list[str]
) -> None:
    found, reasons = candidates(asked, have)
    assert found == first
    assert len(reasons) == len(why)
    assert all(part in reason for part, reason in zip(why, reasons, strict=True))


def test_what_does_not_work_is_said_and_the_next_is_taken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandbox_choice, "python_directories", lambda: ())
    seen: list[Layer] = []

    def attempt(made: Sandbox) -> str:
        seen.append(made.layer)
        return "no permission to make namespaces" if made.layer is Layer.BUBBLEWRAP else ""

    chosen = select_sandbox(tmp_path, 1 << 30, attempt, FULL)
    assert chosen.layer is Layer.LANDLOCK
    assert str(chosen) == "landlock (bubblewrap failed: no permission to make namespaces)"
    select_sandbox(tmp_path, 1 << 30, attempt, FULL)
    assert seen == [Layer.BUBBLEWRAP, Layer.LANDLOCK, Layer.BUBBLEWRAP], "a success is not tried again"
    nothing = select_sandbox(tmp_path, 1 << 30, lambda _made: "no", FULL)
    assert nothing.layer is Layer.LANDLOCK, "it is known to work since this machine started"
    assert select_sandbox(tmp_path / "other", 1 << 30, lambda _made: "no", FULL).layer is Layer.OFF


def test_no_folder_that_holds_a_home_is_shown_to_guests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    owner = tmp_path / "ada"
    (owner / "code").mkdir(parents=True)
    monkeypatch.setenv("PYTHONPATH", f"{owner}:{tmp_path}:{owner / 'code'}:")
    monkeypatch.setenv("HOME", str(owner))
    places = python_directories()
    assert str(owner / "code") in places
    assert not {str(owner), str(tmp_path), "/", ""} & set(places)
    assert str(REPOSITORY) in places


@pytest.mark.sandbox
@pytest.mark.parametrize("exposed_by", ["system", "python", "configuration"])
def test_mesh_homes_are_hidden(exposed_by: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from computemesh.node_agent.migration.container import mounts as house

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
        monkeypatch.setattr(sandbox_choice, "SYSTEM", (*sandbox_choice.SYSTEM, str(tree)))
        monkeypatch.setattr(house, "OWN_SYSTEM", [*house.OWN_SYSTEM, str(tree)])
    elif exposed_by == "python":
        monkeypatch.setenv("PYTHONPATH", str(tree))
    with dask.config.set({"computemesh.agent.task-limits.read": [str(tree)] if exposed_by == "configuration" else []}):
        sandbox = select_sandbox(tree / "homes/n1", 1 << 30)
    assert sandbox.layer is available_sandboxes()[0]
    for readable in (sandbox.confinement.readable, [bind.source for bind in house.binds_of(sandbox)]):
        assert [name for name in public + private if any(map((tree / name).is_relative_to, readable))] == public


@pytest.mark.parametrize("folder", ["/", ".", "home", "home/node"])
def test_writable_home_is_rejected(folder: str, tmp_path: Path) -> None:
    with (
        dask.config.set({"computemesh.agent.task-limits.write": [str(tmp_path / folder)]}),
        pytest.raises(ConfigurationError, match="could change the mesh's keys"),
    ):
        select_sandbox(tmp_path / "home", 1 << 30, lambda _made: "", FULL)


@pytest.mark.parametrize(("version", "warns"), [(8, True), (9, False)])
def test_old_landlock_warns(version: int, warns: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    select_sandbox(tmp_path, 1 << 30, lambda _made: "", SandboxSupport(True, False, "", version, True))
    assert ("Unix sockets. Install bubblewrap" in caplog.text) is warns


def test_work_lies_where_sockets_fit_and_the_worker_gets(tmp_path: Path) -> None:
    home = Path("/home/ada/.config/computemesh")
    assert work_directory(home, None, Layer.LANDLOCK) == home / "work"
    assert work_directory(home, 61184, Layer.BUBBLEWRAP) == home / "work"
    assert work_directory(home, 61184, Layer.LANDLOCK).parent == Path("/var/tmp")
    long = Path("/home/ada", "x" * 60)
    assert work_directory(long, None, Layer.SECCOMP).parent == Path("/var/tmp")


def test_guests_get_no_folder_that_somebody_else_laid_out(tmp_path: Path) -> None:
    target = tmp_path / "target"
    target.mkdir()
    work = tmp_path / "work"
    work.symlink_to(target)
    with pytest.raises(OSError, match="not a directory owned by this user"):
        Sandbox(Layer.SECCOMP, work, SandboxLimits(1, 1, 1, 1)).prepare()
    assert list(target.iterdir()) == []


def test_the_fullest_folder_is_emptied_and_hidden_files_count(tmp_path: Path) -> None:
    for name in scratch.SUBDIRECTORIES:
        (tmp_path / name).mkdir()
    hidden = tmp_path / "tasks" / "12" / "hidden"
    hidden.mkdir(parents=True)
    (hidden / "file").write_bytes(b"x" * 100_000)
    (tmp_path / "tmp" / "link").symlink_to("/usr")
    hidden.chmod(0)
    used = scratch.usage(tmp_path)
    assert used["tasks/12"] >= 100_000
    assert used["tmp"] == 0
    assert scratch.largest_over_limit(used, 50_000) == "tasks/12"
    assert scratch.largest_over_limit(used, 200_000) is None
    scratch.remove(tmp_path)
    assert list(tmp_path.iterdir()) == []
    assert scratch.find_host_pid(os.getpid(), [1, os.getpid()]) == os.getpid()
    assert shutil.which("ls")

"""Staging between a client, a scheduler and nodes in one process. Function calls replace the network."""

from __future__ import annotations

import asyncio
import errno
import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec
import pytest

from computemesh.exceptions import WorkspaceError
from computemesh.kernel.workspace import staging
from computemesh.kernel.workspace.files import FileServer
from computemesh.kernel.workspace.rules import ExportRules, read_patterns
from computemesh.models.staging import Entry, EntryKind, FileChange
from computemesh.models.workspace import AccessMode, DirectoryAccess, WorkspaceAccess
from computemesh.protocol import workspace as messages
from computemesh.protocol.workspace import BLOCK_SIZE
from computemesh.scheduler_plugin.server import staging_area
from computemesh.scheduler_plugin.server.staging_area import StagingArea
from computemesh.workspace.blocks import BlockClient
from computemesh.workspace.connection import WorkspaceClient
from computemesh.workspace.mirror import Mirror

LIMIT = 4 * BLOCK_SIZE


class Cluster:
    def __init__(self, directory: Path) -> None:
        self.root = directory / "project"
        self.root.mkdir()
        self.files = FileServer([ExportRules(str(self.root), True, read_patterns(self.root, ()))])
        self.store = BlockClient(directory)
        self.stager = staging.Stager(self.files, self.store, LIMIT)
        self.area = StagingArea(directory / "store", 3 * LIMIT, self)
        self.loop = asyncio.new_event_loop()
        self.connected, self.relayed_bytes = True, 0
        self.requests: list[object] = []

    def exchange(self, request: object, _is_interrupted: object) -> messages.Response:
        self.requests.append(request.operation)
        if isinstance(request, messages.StagingRequest):
            return asyncio.run_coroutine_threadsafe(self.area.handle(request), self.loop).result()
        self.relayed_bytes += 1
        return self.stager.handle(request) if self.connected else messages.Response.from_errno(errno.ENOTCONN)

    async def try_exchange(self, request: bytes) -> bytes | None:
        if not self.connected:
            return None
        decoded = msgspec.msgpack.decode(request, type=messages.Request)
        return msgspec.msgpack.encode(await asyncio.to_thread(self.stager.handle, decoded))

    def add_node(self) -> Mirror:
        directory = DirectoryAccess(str(self.root), True, AccessMode.NONE)
        return Mirror(WorkspaceAccess("desk", str(self.root), (directory,)), directory, Path)

    @contextmanager
    def run(self, node: Mirror | None = None, is_job: bool = False) -> Iterator[Path]:
        node = node or self.add_node()
        with node.run_task():
            node.stage(is_job)
            yield node.locate(str(self.root))

    def submit_job(self) -> None:
        self.store.call(messages.GetJobSnapshot(os.fsencode(self.root), refresh=True))
        self.connected = False

    def reconnect(self) -> None:
        self.connected = True
        self.store.call(messages.DeliverJobChanges())


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    monkeypatch.setattr(WorkspaceClient, "_exchange", cluster.exchange)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    thread = threading.Thread(target=cluster.loop.run_forever)
    thread.start()
    yield cluster
    cluster.loop.call_soon_threadsafe(cluster.loop.stop)
    thread.join()
    cluster.loop.close()


def read_tree(root: Path) -> dict[str, bytes | None]:
    return {str(path.relative_to(root)): path.read_bytes() if path.is_file() else None for path in root.rglob("*")}


def write_tree(root: Path, files: dict[str, bytes]) -> None:
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)


def rearrange(root: Path, step: bytes) -> None:
    (root / "directory").rename(root / "moved")
    (root / "file").rename(root / "directory")
    write_tree(root, {"file/empty": b"", "large": step * (BLOCK_SIZE + 1)})
    (root / "directory").rename(root / "swapped")
    (root / "moved").rename(root / "other")
    (root / "file").rename(root / "directory")
    (root / "swapped").rename(root / "file")
    (root / "other").rename(root / step.decode())


@pytest.mark.parametrize("is_job", [False, True])
def test_copies_stay_equal(cluster, is_job):
    write_tree(cluster.root, {"file": b"1", "directory/inner/file": b"2", "becomes-directory": b"3"})
    nodes, expected = [cluster.add_node(), cluster.add_node()], read_tree(cluster.root)
    if is_job:
        cluster.submit_job()
    for index, step in enumerate((b"a", b"b", b"c")):
        with cluster.run(nodes[index % 2], is_job) as copy:
            assert read_tree(copy) == expected
            rearrange(copy, step)
            if step == b"b":
                (copy / "becomes-directory").unlink()
                write_tree(copy, {"becomes-directory/file": b"4"})
            expected = read_tree(copy)
    cluster.reconnect()
    assert read_tree(cluster.root) == expected


def test_copy_is_hidden_between_tasks(cluster):
    write_tree(cluster.root, {"file": b"1"})
    with cluster.run() as copy:
        assert read_tree(copy)
    assert not read_tree(copy)


def test_blocks_are_sent_once(cluster):
    write_tree(cluster.root, {"file": os.urandom(2 * BLOCK_SIZE)})
    node = cluster.add_node()
    for mirror in (node, node, cluster.add_node()):
        with cluster.run(mirror):
            pass
    assert sum(isinstance(item, messages.PutBlock) for item in cluster.requests) == 3  # Includes the snapshot.
    assert sum(isinstance(item, messages.GetBlock) for item in cluster.requests) == 6


def test_interrupted_task_changes_nothing(cluster):
    write_tree(cluster.root, {"file": b"complete"})
    node = cluster.add_node()
    with pytest.raises(KeyboardInterrupt), cluster.run(node) as copy:  # noqa: PT012
        write_tree(copy, {"file": b"part", "new": b""})
        raise KeyboardInterrupt
    with cluster.run(node) as copy:
        assert read_tree(copy) == read_tree(cluster.root) == {"file": b"complete"}


def test_threads_share_copy(cluster):
    node = cluster.add_node()
    with cluster.run(node) as copy, (copy / "slow").open("wb", buffering=0) as slow:
        slow.write(b"first ")
        write_tree(cluster.root, {"input": b"new"})
        with cluster.run(node):
            write_tree(copy, {"fast": (copy / "input").read_bytes()})
        assert read_tree(cluster.root) == {"input": b"new", "fast": b"new"}
        slow.write(b"second")
    assert (cluster.root / "slow").read_bytes() == b"first second"


def test_conflict_keeps_both_versions(cluster, capsys):
    write_tree(cluster.root, {"replaced": b"0", "removed": b"0", "same": b"0"})
    with cluster.run() as copy:
        write_tree(copy, {"replaced": b"task", "same": b"equal"})
        (copy / "removed").unlink()
        write_tree(cluster.root, {"replaced": b"user", "removed": b"user", "same": b"equal"})
    (backup,) = cluster.root.glob(".*")
    assert read_tree(cluster.root) == {"replaced": b"task", backup.name: b"user", "removed": b"user", "same": b"equal"}
    assert str(backup) in capsys.readouterr().err


def test_appends_are_combined(cluster):
    write_tree(cluster.root, {"log": b"0"})
    nodes = cluster.add_node(), cluster.add_node()
    for _ in range(2):
        with cluster.run(nodes[0]) as first, cluster.run(nodes[1]) as second:
            for node, copy in zip(nodes, (first, second), strict=True):
                node.record_write(f"{cluster.root}/log", os.O_WRONLY | os.O_APPEND)
                with (copy / "log").open("ab") as file:
                    file.write(b"+")
    assert read_tree(cluster.root) == {"log": b"0++++"}


def test_limits_mark_paths(cluster, monkeypatch):
    monkeypatch.setattr(staging, "MAX_ENTRIES", 8)
    write_tree(
        cluster.root, {"small": b"1", "large": bytes(LIMIT), ".env": b"", **{f"many/{i}": b"" for i in range(9)}}
    )
    (cluster.root / "outside").symlink_to(cluster.root.parent)
    (cluster.root / "alias").symlink_to(".env")
    node = cluster.add_node()
    with cluster.run(node) as copy:
        kinds = {
            name: node.find_unstaged(f"{cluster.root}/{name}") for name in ("large", ".env", "many/1", "outside/x")
        }
        assert [entry.kind.value for entry in kinds.values()] == ["omitted", "hidden", "unlisted", "omitted"]
        assert node.find_unstaged(f"{cluster.root}/small") is None
        assert not (copy / "alias").exists()
    assert (cluster.root / "large").stat().st_size == LIMIT


@pytest.mark.parametrize("path", [b"../escaped", b"link/escaped", b".git/hook", b"model.py", b"a/../../escaped"])
def test_commit_is_confined(cluster, path):
    write_tree(cluster.root, {"model.py": b"source", ".git/config": b""})
    (cluster.root / "link").symlink_to(cluster.root.parent)
    before = read_tree(cluster.root.parent)
    changes = [FileChange(path, Entry(EntryKind.FILE, 0o644), append=append) for append in (False, True)]
    assert path in cluster.stager.commit(str(cluster.root), changes).rejected
    assert read_tree(cluster.root.parent) == before


def test_job_outputs_wait_for_disk_space(cluster, monkeypatch):
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(cluster.files, "_write", fail)
        with pytest.raises(WorkspaceError, match="No space left"), cluster.run() as copy:
            write_tree(copy, {"lost": b"1"})
        with cluster.run(is_job=True) as copy:
            write_tree(copy, {"kept": b"1"})
        assert not read_tree(cluster.root)
    cluster.reconnect()
    assert read_tree(cluster.root) == {"kept": b"1"}


def test_full_store_keeps_earlier_outputs(cluster):
    cluster.submit_job()
    data = os.urandom(2 * LIMIT)
    with cluster.run(is_job=True) as copy:
        write_tree(copy, {"first": data})
    with pytest.raises(WorkspaceError, match="scheduler's storage"), cluster.run(is_job=True) as copy:
        write_tree(copy, {"second": os.urandom(2 * LIMIT)})
    cluster.reconnect()
    assert read_tree(cluster.root) == {"first": data}


@pytest.mark.parametrize("change", [lambda path: path.chmod(0o644), lambda path: path.rename(path.with_name("new"))])
def test_placeholder_is_never_saved(cluster, change):
    write_tree(cluster.root, {"large": bytes(LIMIT + 1)})
    with pytest.raises(WorkspaceError, match="no copy of its contents"), cluster.run() as copy:
        change(copy / "large")
    assert read_tree(cluster.root) == {"large": bytes(LIMIT + 1)}


def test_omitted_file_can_be_overwritten(cluster):
    write_tree(cluster.root, {"large": bytes(LIMIT + 1)})
    node = cluster.add_node()
    with cluster.run(node) as copy:
        node.release_placeholder(f"{cluster.root}/large", remove=True)
        write_tree(copy, {"large": b"small"})
    assert read_tree(cluster.root) == {"large": b"small"}


def test_rejected_move_keeps_source(cluster):
    write_tree(cluster.root, {"draft": b"1"})
    with pytest.raises(WorkspaceError, match="hidden paths"), cluster.run() as copy:
        (copy / "draft").rename(copy / ".env")
    assert read_tree(cluster.root) == {"draft": b"1"}


def test_rewrite_in_append_mode(cluster):
    write_tree(cluster.root, {"out": b"old"})
    node = cluster.add_node()
    with cluster.run(node) as copy:
        node.record_write(f"{cluster.root}/out", os.O_RDWR | os.O_APPEND)
        with (copy / "out").open("a+b") as file:
            file.truncate(0)
            file.write(b"longer")
    assert read_tree(cluster.root) == {"out": b"longer"}


def test_threads_append_to_open_file(cluster):
    write_tree(cluster.root, {"log": b"0"})
    node = cluster.add_node()
    with cluster.run(node) as copy, (copy / "log").open("ab") as slow:
        node.record_write(f"{cluster.root}/log", os.O_WRONLY | os.O_APPEND)
        write_tree(cluster.root, {"log": b"01"})
        with cluster.run(node), (copy / "log").open("ab") as fast:
            fast.write(b"2")
        assert read_tree(cluster.root) == {"log": b"012"}
        slow.write(b"3")
    assert read_tree(cluster.root) == {"log": b"0123"}


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.ETIMEDOUT])
def test_interrupted_append_is_applied_once(cluster, monkeypatch, number):
    def download(blocks):
        yield next(original(blocks))
        if len(blocks) > 1:
            raise OSError(number, "failure")

    write_tree(cluster.root, {"log": b"0"})
    node, data, original = cluster.add_node(), os.urandom(BLOCK_SIZE + 1), cluster.store.download
    cluster.submit_job()
    with cluster.run(node, is_job=True) as copy, (copy / "log").open("ab") as file:
        node.record_write(f"{cluster.root}/log", os.O_WRONLY | os.O_APPEND)
        file.write(data)
    with cluster.run(node, is_job=True) as copy:
        (copy / "log").rename(copy / "done")
    with monkeypatch.context() as patch:
        patch.setattr(cluster.store, "download", download)
        cluster.reconnect()
    assert read_tree(cluster.root) == {"log": b"0"}
    cluster.reconnect()
    assert read_tree(cluster.root) == {"done": b"0" + data}


def test_refused_output_is_kept(cluster):
    cluster.submit_job()
    with cluster.run(is_job=True) as copy:
        write_tree(copy, {".env": b"1"})
    cluster.reconnect()
    blocks = msgspec.msgpack.decode(cluster.store.call(messages.DeliverJobChanges()))
    ((change,),) = cluster.store.load(blocks, dict[bytes, list[FileChange]]).values()
    assert list(cluster.store.download(change.entry.blocks)) == [b"1"]


def test_job_outlasts_stalled_client(cluster, monkeypatch):
    async def stall(request):
        await resumed.wait()
        return await original(request)

    cluster.submit_job()
    resumed, original = asyncio.Event(), cluster.try_exchange
    monkeypatch.setattr(staging_area, "CLIENT_TIMEOUT", 0.01)
    monkeypatch.setattr(cluster, "try_exchange", stall)
    for name in ("first", "second"):
        with cluster.run(is_job=True) as copy:
            write_tree(copy, {name: b"1"})
    cluster.loop.call_soon_threadsafe(resumed.set)
    cluster.reconnect()
    assert read_tree(cluster.root) == {"first": b"1", "second": b"1"}


@pytest.mark.parametrize("interrupted", [messages.GetBlock, messages.CommitJobChanges])
def test_job_transfer_survives_restart(cluster, monkeypatch, tmp_path, interrupted):
    def exchange(client, request, is_interrupted):
        if isinstance(request.operation, interrupted) and cluster.area is old:
            files, digests = old.export()
            cluster.area = StagingArea(tmp_path / "new", 3 * LIMIT, cluster)
            cluster.area.restore(msgspec.msgpack.decode(files, type=staging_area.StagedFiles))
            for digest in digests:
                cluster.area.put_block(old.get_block_path(digest).read_bytes())
            client.failed_connections += 1
        return cluster.exchange(request, is_interrupted)

    write_tree(cluster.root, {"input": b"1"})
    cluster.submit_job()
    old = cluster.area
    monkeypatch.setattr(WorkspaceClient, "_exchange", exchange)
    with cluster.run(is_job=True) as copy:
        write_tree(copy, {"output": (copy / "input").read_bytes() + b"2"})
    cluster.reconnect()
    assert cluster.area is not old
    assert read_tree(cluster.root) == {"input": b"1", "output": b"12"}


def test_oversized_commit_is_refused(cluster):
    (digest,) = cluster.store.upload([bytes(BLOCK_SIZE)])
    commit = messages.Commit(os.fsencode(cluster.root), (digest,) * 30_000)
    assert cluster.stager.handle(messages.Request(b"1", commit)).error == "E2BIG"


def test_open_log_leaves_no_other_state(cluster):
    write_tree(cluster.root, {"input": b"old"})
    node = cluster.add_node()
    with ExitStack() as stack:
        with cluster.run(node, is_job=True) as copy:
            node.record_write(f"{cluster.root}/log", os.O_WRONLY | os.O_APPEND)
            log = stack.enter_context((copy / "log").open("ab", buffering=0))
        write_tree(cluster.root, {"input": b"new"})
        with cluster.run(node):
            log.write((copy / "input").read_bytes())
        cluster.connected = False
        with node.run_task():
            log.write(b" line")
    cluster.reconnect()
    assert (cluster.root / "log").read_bytes() == b"new line"


def test_link_spares_other_outputs(cluster):
    with pytest.raises(WorkspaceError, match="latest"), cluster.run() as copy:  # noqa: PT012
        write_tree(copy, {"model": b"1"})
        (copy / "latest").symlink_to("model")
    assert read_tree(cluster.root) == {"model": b"1"}


def test_released_placeholder_is_never_saved(cluster):
    write_tree(cluster.root, {"large": bytes(LIMIT + 1)})
    node = cluster.add_node()
    with pytest.raises(WorkspaceError, match="no copy of its contents"), cluster.run(node):
        node.release_placeholder(f"{cluster.root}/large", remove=False)
    assert read_tree(cluster.root) == {"large": bytes(LIMIT + 1)}

"""The file store, across changes of leader."""

from __future__ import annotations

import asyncio
import stat
import threading
from contextlib import closing

import dask
import fsspec
import pytest

from computemesh.driver.environments.wheels import WheelStore
from computemesh.driver.state import file_store
from computemesh.driver.state.errors import DamagedFileError, NotLeaderError, StoreUnavailableError
from computemesh.driver.state.migrations import create_database
from computemesh.driver.state.storage import CHUNK_SIZE, MARKER, Storage, open_storage
from computemesh.driver.state.store import StateStore
from computemesh.exceptions import ConfigurationError, RequestRejectedError
from computemesh.storage.content import MIN_CHARGED_SIZE, hash_content
from computemesh.testing.waiting import async_wait_for

LARGE = bytes(range(256)) * (CHUNK_SIZE // 100)


@pytest.fixture(params=["directory", "fsspec"])
def storage(request, tmp_path):
    if request.param == "directory":
        yield open_storage(tmp_path / "driver", str(tmp_path / "shared"), "mesh", create=True)
        return
    storage = Storage(tmp_path / "driver", f"memory://{tmp_path}")
    storage.write(MARKER, b"mesh")
    yield storage
    fsspec.filesystem("memory").rm(str(tmp_path), recursive=True)


@pytest.fixture
def elect(storage, start_term):
    """Start a term, and return the file store of its leader."""
    return lambda: WheelStore(storage, start_term())


async def test_other_drivers_have_the_files(storage, elect, tmp_path):
    digest = await elect().put("ada", LARGE)
    storage.write(storage.list()[0].partition(".")[0] + "." + "0" * 16, b"an incomplete upload")
    for files in (elect(), WheelStore(storage)):
        assert await files.read("ada", digest) == LARGE
        with pytest.raises(RequestRejectedError, match="has no wheel"):
            await files.read("bob", digest)
    assert not (tmp_path / "driver").exists()


async def test_limit_counts_files_of_earlier_leaders(storage, elect):
    with dask.config.set({"computemesh.environments.upload-limit": 2 * MIN_CHARGED_SIZE}):
        digests = [await elect().put("ada", data) for data in (b"a", b"b")]
        digests.append(await (files := elect()).put("ada", b"c"))
    await async_wait_for(lambda: len(storage.list()) == 2, "the deletion")
    for leader in (files, elect()):
        assert [leader.contains("ada", digest) for digest in digests] == [False, True, True]


async def test_former_leader_changes_nothing(storage, elect):
    old = elect()
    first = await old.put("ada", b"first")
    new = elect()
    second = await new.put("ada", b"second")
    old.prune("ada", float("inf"))
    await old.collect()
    with pytest.raises(NotLeaderError):
        await old.put("ada", b"third")
    await async_wait_for(lambda: len(storage.list()) == 2, "the deletion of the rejected upload")
    assert [await new.read("ada", digest) for digest in (first, second)] == [b"first", b"second"]


async def test_delayed_deletion_spares_a_new_upload(storage, elect, monkeypatch):
    started, resume, delete = threading.Event(), threading.Event(), storage.delete
    monkeypatch.setattr(storage, "delete", lambda name: (started.set(), resume.wait(), delete(name)))
    old = elect()
    digest = await old.put("ada", b"data")
    old.prune("ada", float("inf"))
    await asyncio.to_thread(started.wait)
    await (new := elect()).put("ada", b"data")
    resume.set()
    await old.collect()
    assert await new.read("ada", digest) == b"data"


async def test_collect_deletes_only_leftovers(storage, elect):
    files = elect()
    kept = await files.put("ada", b"kept")
    storage.write(leftover := f"wheels/{'0' * 32}/{'1' * 64}.{'2' * 16}", b"leftover")
    with closing(files.start_upload("ada", hash_content(LARGE), len(LARGE))) as upload:
        await upload.append(LARGE)
        await files.collect()
        await files.commit(upload)
    assert leftover not in storage.list()
    assert [await files.read("ada", digest) for digest in (kept, hash_content(LARGE))] == [b"kept", LARGE]


async def test_rejected_upload_is_deleted(storage, elect):
    files = elect()
    with closing(files.start_upload("ada", "0" * 64, len(LARGE))) as upload:
        await upload.append(LARGE)
        with pytest.raises(RequestRejectedError, match="digest of the upload"):
            await files.commit(upload)
    await async_wait_for(lambda: not storage.list(), "the deletion")


async def test_lost_file_can_be_uploaded_again(storage, elect):
    files = elect()
    digest = await files.put("ada", b"data")
    storage.delete(storage.list()[0])
    with pytest.raises(DamagedFileError, match="missing"):
        await files.read("ada", digest)
    await files.put("ada", b"data")
    assert await elect().read("ada", digest) == b"data"


@pytest.mark.parametrize("storage", ["directory"], indirect=True)
async def test_unmounted_directory(storage, elect, tmp_path):
    files = elect()
    digest = await files.put("ada", b"data")
    assert {stat.S_IMODE(path.stat().st_mode) for path in (storage.path, *storage.path.rglob("*"))} == {0o600, 0o700}
    storage.path.rename(tmp_path / "elsewhere")
    for operation in (files.put("ada", b"more"), files.read("ada", digest)):
        with pytest.raises(StoreUnavailableError, match="mounted"):
            await operation
    assert files.contains("ada", digest)


@pytest.mark.parametrize("storage", ["fsspec"], indirect=True)
async def test_storage_that_hangs(storage, elect, monkeypatch):
    resume = threading.Event()
    monkeypatch.setattr(file_store, "TIMEOUT", 0.01)
    monkeypatch.setattr(storage, "finish", lambda *_: resume.wait())
    with pytest.raises(StoreUnavailableError, match="no response"):
        await elect().put("ada", b"data")
    resume.set()
    assert not elect().contains("ada", hash_content(b"data"))


async def test_files_of_an_earlier_version_are_kept(tmp_path):
    file = tmp_path / "wheels" / hash_content(b"ada")[:32] / hash_content(b"data")
    file.parent.mkdir(parents=True)
    file.write_bytes(b"data")
    with create_database(tmp_path / "state.sqlite", "0004"):
        pass
    with closing(StateStore(tmp_path / "state.sqlite")) as store:
        store.start_term()
        await (files := WheelStore(Storage(tmp_path), store)).collect()
        assert await files.read("ada", file.name) == b"data"


@pytest.mark.parametrize(
    ("url", "create", "message"),
    [
        ("relative/path", True, "relative path"),
        ("typo://bucket", True, "unknown protocol 'typo'"),
        ("gs://bucket", True, "needs gcsfs"),
        ("memory://bucket", True, "is lost"),
        ("ftp://ada:secret@127.0.0.1:1/mesh", True, r"Cannot write to the file store ftp://ada:\*\*\*@127"),
        ("{}/other/computemesh.id/below", True, "Cannot write"),
        ("file://{}/other", True, "another mesh"),
        ("{}/empty", False, "does not hold this mesh's files"),
    ],
)
def test_unusable_url(tmp_path, url, create, message):
    open_storage(tmp_path, str(tmp_path / "other"), "other", create=True)
    with pytest.raises((ConfigurationError, StoreUnavailableError), match=message):
        open_storage(tmp_path, url.format(tmp_path), "mesh", create)

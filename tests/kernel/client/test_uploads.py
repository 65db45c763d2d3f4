"""File uploads and the working directory of tasks."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

import computemesh
from computemesh.exceptions import SerializationError
from computemesh.kernel.client.upload_cache import Uploader
from computemesh.kernel.client.uploads import collect_uploads, read_uploads, with_files
from computemesh.kernel.remote.context import FILES_KEY, InputFile, RunFiles, in_working_directory, write_files
from computemesh.kernel.serialization.pickler import pack, unpack
from computemesh.testing.waiting import DEFAULT_TIMEOUT


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data" / "deep").mkdir(parents=True)
    (tmp_path / "data" / "a.csv").write_text("1,2\n")
    (tmp_path / "data" / "deep" / "b.bin").write_bytes(bytes(range(256)))
    (tmp_path / "data" / "empty").mkdir()
    (tmp_path / "data" / "__pycache__").mkdir()
    (tmp_path / "data" / "__pycache__" / "x.pyc").write_text("no")
    return tmp_path


def read(path):
    return Path(path).read_bytes()


def list_directory(path="."):
    return sorted(entry.name for entry in Path(path).iterdir())


def test_relative_paths_are_preserved(mesh):
    uploads = computemesh.upload("data")
    assert sorted(uploads.paths) == ["data/a.csv", "data/deep/b.bin"]
    assert computemesh.submit(read, "data/a.csv").result() == b"1,2\n"
    assert computemesh.gather(computemesh.map(read, ["data/deep/b.bin"] * 4)) == [bytes(range(256))] * 4
    assert computemesh.submit(list_directory, "data").result() == ["a.csv", "deep", "empty"]
    uploads.forget()
    with pytest.raises(FileNotFoundError):
        computemesh.submit(read, "data/a.csv").result()


def test_missing_file_suggests_upload(mesh, directory):
    def fail(name):
        raise FileNotFoundError(2, "No such file or directory", name)

    with pytest.raises(FileNotFoundError) as caught:
        computemesh.submit(fail, "data/a.csv").result()
    assert "mesh.upload('data/a.csv')" in "".join(caught.value.__notes__)
    with pytest.raises(FileNotFoundError) as caught:
        computemesh.submit(fail, "nowhere.csv").result()
    assert not getattr(caught.value, "__notes__", [])


def test_external_path_and_target(mesh, tmp_path_factory):
    other = tmp_path_factory.mktemp("other") / "model.bin"
    other.write_text("weights")
    computemesh.upload([other])
    computemesh.upload(str(other), to="models/v1")
    assert computemesh.submit(read, "model.bin").result() == b"weights"
    assert computemesh.submit(read, "models/v1/model.bin").result() == b"weights"
    assert mesh.uploads.size == 14


def test_content_is_read_at_upload(mesh, directory):
    computemesh.upload("data/a.csv")
    (directory / "data" / "a.csv").write_text("changed")
    assert computemesh.submit(read, "data/a.csv").result() == b"1,2\n"
    computemesh.upload("data/a.csv")
    assert computemesh.submit(read, "data/a.csv").result() == b"changed"


def test_large_file_is_sent_once(mesh, directory):
    (directory / "big.bin").write_bytes(b"x" * 3_000_000)
    computemesh.upload("big.bin")
    computemesh.gather(computemesh.map(read, ["big.bin"] * 4))
    computemesh.upload("big.bin")
    computemesh.gather(computemesh.map(read, ["big.bin"] * 4))
    assert mesh.upload_cache.bytes_sent == 3_000_000


def test_executable_bit_is_preserved(mesh, directory):
    script = directory / "run.sh"
    script.write_text("#!/bin/sh\necho hello\n")
    script.chmod(0o755)
    (directory / "uploaded_helper.py").write_text("ANSWER = 42\n")
    computemesh.upload(["run.sh", "uploaded_helper.py"])

    def run():
        import subprocess

        return subprocess.run(["./run.sh"], capture_output=True, text=True, check=True).stdout

    assert computemesh.submit(run).result() == "hello\n"


@pytest.mark.parametrize("to", ["../x", "/etc", "a/../../b", "C:/x"])
def test_invalid_target(mesh, to):
    with pytest.raises(SerializationError, match=r"Use a relative path"):
        computemesh.upload("data", to=to)


def test_symbolic_links(mesh, directory):
    (directory / "data" / "out").symlink_to("/etc/passwd")
    with pytest.raises(SerializationError, match=r"data/out'.*points outside"):
        computemesh.upload("data")
    (directory / "data" / "out").unlink()
    (directory / "data" / "deep" / "loop").symlink_to(directory / "data")
    with pytest.raises(SerializationError, match=r"deep/loop'.*circular"):
        computemesh.upload("data")
    (directory / "data" / "deep" / "loop").unlink()
    (directory / "data" / "dangling").symlink_to(directory / "data" / "nothing")
    with pytest.raises(SerializationError, match="broken"):
        computemesh.upload("data")
    (directory / "data" / "dangling").unlink()
    (directory / "data" / "same").symlink_to(directory / "data" / "a.csv")
    assert "data/same" in computemesh.upload("data").paths, "an internal link is followed"


def test_missing_and_special_files(mesh, directory):
    with pytest.raises(SerializationError, match="no such file"):
        computemesh.upload("nothing.csv")
    os.mkfifo(directory / "data" / "pipe")
    with pytest.raises(SerializationError, match=r"data/pipe is a device, pipe or socket"):
        computemesh.upload("data")
    (directory / "data" / "pipe").unlink()
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind("data/s")
        with pytest.raises(SerializationError, match="socket"):
            computemesh.upload("data")


def test_size_limit(mesh, directory):
    (directory / "big.bin").write_bytes(b"x" * 3_000_000)
    with pytest.raises(SerializationError, match=r"'big.bin'.*limit='2GB'"):
        computemesh.upload("big.bin", limit="1 MB")
    assert not mesh.uploads
    assert read_uploads("big.bin", limit="4 MB").size == 3_000_000


def test_node_rejects_path_traversal(directory):
    for path in ("../x", "/tmp/x", "a/../../x"):
        with pytest.raises(ValueError, match="Invalid upload path"):
            write_files(RunFiles((InputFile(path, b""),)), directory)


def test_working_directory_is_cleaned_up(directory):
    before = Path.cwd()
    with in_working_directory(RunFiles((InputFile("x/y.txt", b"1"),))):
        run_directory = Path.cwd()
        assert run_directory != before
        assert read("x/y.txt") == b"1"
        Path("new.txt").write_text("made by the run")
    assert Path.cwd() == before
    assert not run_directory.exists()


def test_files_are_packed_with_variables(mesh):
    uploads = collect_uploads(mesh, ["data/a.csv"])
    from computemesh.kernel.magics.validation import pack_names

    packed = Uploader(mesh).upload(with_files(pack_names({"x"}, {"x": [1]}, 1_000_000), uploads))
    names = unpack(packed.data, {}, [future.result() for future in packed.futures])
    files = names.pop(FILES_KEY)
    assert names == {"x": [1]}
    assert [(file.path, bytes(file.content)) for file in files.files] == [("data/a.csv", b"1,2\n")]
    assert with_files(pack(1, {}), mesh.uploads).parts == pack(1, {}).parts, "no files, nothing added"


def test_different_files_run_sequentially(directory):
    import threading

    seen, inside, leave = [], threading.Event(), threading.Event()

    def run(content, wait):
        with in_working_directory(RunFiles((InputFile("name", content),), digest=str(content))):
            if wait:
                inside.set()
                leave.wait(DEFAULT_TIMEOUT)
            seen.append((content, read("name")))

    first = threading.Thread(target=run, args=(b"1", True))
    first.start()
    assert inside.wait(DEFAULT_TIMEOUT)
    others = [threading.Thread(target=run, args=(content, False)) for content in (b"2", b"1")]
    for thread in others:
        thread.start()
    others[1].join(DEFAULT_TIMEOUT)
    assert seen == [(b"1", b"1")], "runs with the same files share the directory"
    leave.set()
    for thread in (first, *others):
        thread.join(DEFAULT_TIMEOUT)
    assert sorted(seen) == [(b"1", b"1"), (b"1", b"1"), (b"2", b"2")]


def test_fsspec_urls(mesh, directory):
    def read_url(url):
        import fsspec

        with fsspec.open(url, "rb") as file:
            return file.read()

    assert computemesh.submit(read_url, f"file://{directory}/data/a.csv").result() == b"1,2\n"

    import http.server
    import threading

    pytest.importorskip("aiohttp")
    handler = type("Quiet", (http.server.SimpleHTTPRequestHandler,), {"log_message": lambda *_: None})
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        assert computemesh.submit(read_url, f"http://127.0.0.1:{server.server_port}/data/a.csv").result() == b"1,2\n"
        server.shutdown()


def test_link_to_sibling_directory(mesh, directory):
    data = directory / "data"
    (data / "latest").symlink_to(data / "deep")
    uploads = computemesh.upload("data")
    assert sorted(uploads.paths) == ["data/a.csv", "data/deep/b.bin", "data/latest/b.bin"]
    uploads.forget()
    (data / "deep" / "link").symlink_to(data / "empty")
    (data / "empty" / "link").symlink_to(data / "deep")
    with pytest.raises(SerializationError, match="circular"):
        computemesh.upload("data")

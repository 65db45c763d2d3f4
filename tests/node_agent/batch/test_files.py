"""The agent reads output files from a directory that a task controls."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from computemesh.node_agent.batch.executors import TaskFailedError
from computemesh.node_agent.batch.files import DriverTransfers, open_untrusted


@pytest.fixture
def root(tmp_path):
    (tmp_path / "secret").write_text("key")
    (work := tmp_path / "tasks" / "work").mkdir(parents=True)
    (work / "out").write_text("result")
    (work / "link").symlink_to(tmp_path / "secret")
    (work / "up").symlink_to(tmp_path)
    os.mkfifo(work / "pipe")
    return tmp_path / "tasks"


def test_regular_file(root):
    with open_untrusted(root, "work/out", os.getuid()) as file:
        assert file.read() == b"result"


@pytest.mark.parametrize("path", ["work/link", "work/up/secret", "work/pipe", "work", "work/missing"])
def test_other_files_are_refused(root, path):
    with pytest.raises(TaskFailedError):
        open_untrusted(root, path, None)


def test_file_of_another_user_is_refused(root):
    with pytest.raises(TaskFailedError):
        open_untrusted(root, "work/out", os.getuid() + 1)


def test_disk_limit_applies_to_all_outputs(root, monkeypatch):
    sent = []
    monkeypatch.setattr("computemesh.node_agent.batch.files.upload_file", lambda *arguments: sent.append(arguments[3]))
    resources = SimpleNamespace(
        sandbox=SimpleNamespace(limits=SimpleNamespace(disk=15)),
        bandwidth=SimpleNamespace(rate=float("inf")),
        enabled=SimpleNamespace(is_set=lambda: True),
    )
    for name in "abcd":
        os.link(root / "work" / "out", root / "work" / name)
    with pytest.raises(TaskFailedError, match="With c, the outputs exceed"):
        asyncio.run(DriverTransfers(lambda: None, resources).upload("job", root, "work", list("abcd"), None))
    assert sent == [6, 6]

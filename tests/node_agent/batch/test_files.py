"""The agent reads output files from a directory that a task controls."""

import os

import pytest

from computemesh.node_agent.batch.executors import TaskFailedError
from computemesh.node_agent.batch.files import open_untrusted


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

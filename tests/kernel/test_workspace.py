"""The client's file server, and the selection of a workspace."""

from __future__ import annotations

import os
from pathlib import Path

import dask
import pytest

from computemesh.exceptions import ConfigurationError
from computemesh.kernel.workspace.export import find_project, select_workspace
from computemesh.kernel.workspace.files import FileServer
from computemesh.kernel.workspace.rules import IDENTITY_FILES, ExportRules, read_patterns
from computemesh.protocol import workspace as messages


@pytest.fixture
def root(tmp_path: Path) -> Path:
    root = tmp_path / "project"
    for name in ("data/a.csv", "data/.zarray", ".env", ".git/config", "env/pyvenv.cfg", "src/model.py", "keys/id"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("text")
    (root / ".meshignore").write_text("/keys/id\n")
    (tmp_path / "secret").write_text("secret")
    (root / "escape").symlink_to(tmp_path)
    (root / "alias").symlink_to(".git")
    os.mkfifo(root / "pipe")
    return root


class Node:
    def __init__(self, root: Path, writable: bool = True) -> None:
        self.root, self.server = root, FileServer([ExportRules(str(root), writable, read_patterns(root, ()))])

    def path(self, name: str) -> bytes:
        return os.fsencode(f"{self.root}/{name}" if name else self.root)

    def send(self, kind: type, name: str, *arguments: object, request_id: bytes = b"") -> messages.Response:
        return self.server.handle(messages.Request(request_id or os.urandom(8), kind(self.path(name), *arguments)))


@pytest.fixture
def node(root: Path) -> Node:
    return Node(root)


@pytest.mark.parametrize(
    "name",
    ["../secret", "data/../../secret", "escape/secret", "escape", "alias/config", ".env", ".ENV", ".git/config",
     "env/pyvenv.cfg", "keys/id", "pipe", "/.env", "./.env", ".meshignore"],
)  # fmt: skip
def test_path_is_refused(node, name):
    for kind in (messages.Stat, messages.OpenForReading, messages.OpenForWriting, messages.CreateReplacement):
        assert node.send(kind, name).error == "EACCES"
    assert node.send(messages.Rename, "data/a.csv", node.path(name)).error == "EACCES"
    assert node.send(messages.Rename, name, node.path("moved")).error == "EACCES"


def test_recreated_file_is_stale(node, root):
    inode = node.send(messages.OpenForWriting, "data/a.csv").attributes.inode
    if inode == (root / "data/a.csv").stat().st_ino:
        pytest.skip("The file system has no generation numbers")
    (root / "data/a.csv").unlink()
    (root / "data/a.csv").write_text("other")  # File systems such as ext4 reuse the inode number.
    assert node.send(messages.Write, "data/a.csv", inode, 0, b"x").error == "ESTALE"
    assert (root / "data/a.csv").read_text() == "other"


def test_hard_links(node, root):
    assert not node.send(messages.Link, "data/a.csv", node.path("data/b.csv")).error
    for source, target in ((".env", "copy"), ("src/model.py", "copy"), ("data/a.csv", "new.py"), ("alias", "copy")):
        assert node.send(messages.Link, source, node.path(target)).error in ("EACCES", "EPERM")
    assert node.send(messages.Rename, "data/b.csv", node.path("new.py")).error == "EPERM"


def test_ignore_file_is_reloaded(node, root):
    (root / ".meshignore").write_text("a.csv\n")
    assert node.send(messages.Stat, "data/a.csv").error == "EACCES"
    (root / ".meshignore").write_bytes(b"\xff")
    assert node.send(messages.ListDirectory, "").error == "EACCES"


def test_nested_project_inherits_exclusions(root, monkeypatch):
    (root / "keys/pyproject.toml").touch()
    monkeypatch.chdir(root / "keys")
    with dask.config.set({"computemesh.workspace.enabled": True}):
        (export,) = select_workspace().exports
        (root / ".meshignore").write_text("keys/\n")
        with pytest.raises(ConfigurationError, match="hides the whole directory"):
            select_workspace()
    assert (export.path, export.is_excluded(str(root / "keys/id"), False)) == (str(root / "keys"), True)


def test_only_mesh_identities_are_hidden(node, root):
    for name, error in zip(IDENTITY_FILES, ("", "EACCES"), strict=True):
        (root / "data" / name).touch()
        assert node.send(messages.Stat, "data/a.csv").error == error


def test_links_are_not_followed(node, root):
    (root / "env-link").symlink_to(".env")
    assert node.send(messages.ReadLink, "env-link").data == b".env"
    assert node.send(messages.OpenForReading, "env-link").error == "ELOOP"
    assert node.send(messages.SetAttributes, "env-link", 0).error == "EPERM"
    assert node.send(messages.ListDirectory, "alias").error == "ENOTDIR"


def test_listing_omits_hidden_files(node):
    node.send(messages.CreateReplacement, "data/b.csv")
    names = {name: [entry for entry, _ in node.send(messages.ListDirectory, name).entries] for name in ("", "data")}
    assert names == {"": [b"alias", b"data", b"escape", b"keys", b"src"], "data": [b".zarray", b"a.csv"]}


def test_existing_sources_are_read_only(node):
    assert node.send(messages.OpenForReading, "src/model.py").data == b"text"
    for kind in (messages.OpenForWriting, messages.CreateReplacement, messages.Remove):
        assert node.send(kind, "src/model.py").error == "EACCES"
    assert not node.send(messages.OpenForWriting, "generated.py", 0o644).error
    assert not node.send(messages.CreateReplacement, "generated.py").error


@pytest.mark.parametrize("name", ["src", "keys"])
def test_rename_cannot_bypass_rules(node, name):
    assert node.send(messages.Rename, name, node.path("moved")).error == "EACCES"


def test_user_edit_protects_created_source(node, root):
    assert node.send(messages.Remove, "later.py").error == "ENOENT"
    assert not node.send(messages.OpenForWriting, "generated.py", 0o644).error
    for name in ("later.py", "generated.py"):
        (root / name).write_text("by the user")
        assert node.send(messages.CreateReplacement, name).error == "EACCES"


def test_unlistable_directory_cannot_be_renamed(node):
    assert not node.send(messages.SetAttributes, "keys", None, 0o300).error
    assert node.send(messages.Rename, "keys", node.path("moved")).error == "EACCES"
    node.send(messages.SetAttributes, "keys", None, 0o700)


def test_read_only_directory(root):
    assert Node(root, writable=False).send(messages.MakeDirectory, "new", 0o755).error == "EROFS"


def test_replacement_is_atomic(node, root):
    (root / "data/a.csv").chmod(0o640)
    old = node.send(messages.OpenForReading, "data/a.csv").attributes.inode
    created = node.send(messages.CreateReplacement, "data/a.csv")
    node.server.handle(messages.Request(b"1", messages.Write(created.data, created.attributes.inode, 0, b"new")))
    assert (root / "data/a.csv").read_text() == "text"
    node.send(messages.Publish, "data/a.csv", created.data)
    assert ((root / "data/a.csv").read_text(), (root / "data/a.csv").stat().st_mode & 0o777) == ("new", 0o640)
    assert node.send(messages.Read, "data/a.csv", old, 0, 10).error == "ESTALE"


def test_repeated_append_applies_once(node, root):
    inode = node.send(messages.OpenForReading, "data/a.csv").attributes.inode
    for _ in range(2):
        node.send(messages.Write, "data/a.csv", inode, None, b"!", request_id=b"same")
    assert (root / "data/a.csv").read_text() == "text!"


def test_partial_files_are_removed(node, root):
    node.send(messages.MakeDirectory, "out", 0o755)
    for name in ("out/x", "data/x"):
        node.send(messages.CreateReplacement, name)
    assert not node.send(messages.Remove, "out", True).error
    node.server.remove_partials()
    assert sorted(path.name for path in (root / "data").iterdir()) == [".zarray", "a.csv"]


def test_find_project(tmp_path):
    for name in (".git", "project/.git", "project/notebooks", "loose"):
        (tmp_path / name).mkdir(parents=True)
    assert find_project(tmp_path / "project/notebooks", tmp_path) == tmp_path / "project"
    assert find_project(tmp_path / "loose", tmp_path) == tmp_path / "loose"
    assert [find_project(path, tmp_path) for path in (tmp_path, tmp_path.parent, Path("/tmp"))] == [None] * 3


def test_exclusions_select_another_cluster(root, monkeypatch):
    monkeypatch.chdir(root / "data")
    with dask.config.set({"computemesh.workspace.enabled": True}):
        first = select_workspace().spec
        assert (first.cwd, [item.path for item in first.directories]) == (str(root / "data"), [str(root)])
        assert select_workspace().spec == first
        (root / ".meshignore").write_text("data\n")
        assert select_workspace().spec != first


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [("directories", "absent", "is not a directory"), ("read-only-directories", "data", "inside another")],
)
def test_invalid_directory(root, monkeypatch, key, value, message):
    monkeypatch.chdir(root)
    settings = {"computemesh.workspace.enabled": True, f"computemesh.workspace.{key}": value}
    with dask.config.set(settings), pytest.raises(ConfigurationError, match=message):
        select_workspace()

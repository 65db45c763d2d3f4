"""A node's choice between mounting a workspace, using it directly and refusing it."""

from __future__ import annotations

import fcntl
import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from computemesh.exceptions import WorkspaceError
from computemesh.models.workspace import AccessMode, SharedDirectory, WorkspaceAccess, WorkspaceSpec, find_spec_problem
from computemesh.node_agent.workspace.access import NodeFacts, add_workspace, select_access
from computemesh.node_agent.workspace.filesystem import WorkspaceFileSystem
from computemesh.protocol.workspace import Attributes, Lock, LockType, Response, Write
from computemesh.runtime.workspace import PathGuard
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits
from computemesh.workspace.connection import WorkspaceClient
from computemesh.workspace.grants import grant, is_granted
from computemesh.workspace.locks import LockTable

SANDBOX = Sandbox(
    Layer.BUBBLEWRAP, Path("/home/bob/.mesh/work/1"), SandboxLimits(1, 1, 1, 1), readable=("/srv/mesh/.venv",),
    writable=("/nfs",),
)  # fmt: skip
REMOTE = NodeFacts("desk", "", is_client=False)
NO_FUSE = replace(REMOTE, mount_error="no FUSE")
OWN = replace(NO_FUSE, is_client=True, private=("/home/alice/.mesh/user",))


def describe(path: str) -> WorkspaceSpec:
    return WorkspaceSpec("0", path, (SharedDirectory(path),))


@pytest.mark.parametrize(
    ("path", "node", "mode"),
    [
        ("/home/alice/project", REMOTE, AccessMode.MOUNT),
        ("/home/alice/project", replace(REMOTE, is_client=True), AccessMode.MOUNT),
        ("/home/alice/project", OWN, AccessMode.DIRECT),
        ("/home/alice", OWN, AccessMode.NONE),
        ("/home/bob/documents", NO_FUSE, AccessMode.NONE),
        ("/nfs/project", NO_FUSE, AccessMode.DIRECT),
        *((path, REMOTE, AccessMode.NONE) for path in ("/srv/mesh", "/home/bob", "/etc/x", "/usr", "/tmp", "/proc/1")),
    ],
)
def test_access_mode(path, node, mode):
    access = select_access(describe(path), SANDBOX, node)
    assert [directory.mode for directory in access.directories] == [mode]
    sandbox = add_workspace(SANDBOX, access)
    assert (path in sandbox.writable) == (mode is AccessMode.DIRECT and node.is_client)
    assert (path in sandbox.mounts) == (mode is AccessMode.MOUNT)


@pytest.mark.parametrize("path", ["relative", "/a/../etc", "/a//b", "/a/", "/a\nb", "/a\0", "/"])
def test_invalid_path(path):
    assert find_spec_problem(describe(path))
    assert not select_access(describe(path), SANDBOX, OWN).directories


def test_grant_names_user_and_paths():
    spec = replace(describe("/home/alice/project"), origin=os.urandom(8).hex())
    assert not is_granted("alice", spec)
    grant("alice", spec)
    assert is_granted("alice", spec)
    assert not is_granted("mallory", spec)
    assert not is_granted("alice", replace(spec, directories=(SharedDirectory("/home/alice"),)))


def test_lost_lock_stops_writes(tmp_path, monkeypatch):
    requests = []

    def exchange(client, request, _is_interrupted):
        requests.append(getattr(request, "operation", request))
        if isinstance(request, Lock) and request.test:  # The client has had to open a new connection.
            client.failed_connections += 1
        return Response(attributes=Attributes(0o100644, 0, 1, 0, 0))

    monkeypatch.setattr(WorkspaceClient, "_exchange", exchange)
    system = WorkspaceFileSystem("/project", "/project", tmp_path, os.getpid)
    info = SimpleNamespace(flags=os.O_RDWR, lock_owner=1)
    system.open("/table", info)
    system.flock("/table", info, fcntl.LOCK_EX)
    system.write("/table", b"row", 0, info)
    with pytest.raises(OSError, match="locks were lost"):
        system.fsync("/table", 0, info)
    assert not any(isinstance(request, Write) for request in requests)


def test_guard_ignores_dir_fd(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    guard = PathGuard(WorkspaceAccess("desk", f"{tmp_path}/project"), (), lambda _path: True)
    guard.handle_event("open", ("entry", None, os.O_RDONLY))  # As in `shutil.rmtree`
    with pytest.raises(WorkspaceError):
        guard.handle_event("open", ("/elsewhere/entry", None, os.O_RDONLY))


def test_lock_ranges():
    table = LockTable()
    assert table.apply("desk", Lock(b"/a", 0, LockType.EXCLUSIVE, 0, 100))
    assert table.apply("desk", Lock(b"/a", 0, LockType.SHARED, 40, 60))
    assert table.apply("rack", Lock(b"/a", 0, LockType.SHARED, 40, 60))
    assert not table.apply("rack", Lock(b"/a", 0, LockType.SHARED, 59, 61))
    assert not table.apply("desk", Lock(b"/a", 0, LockType.EXCLUSIVE, 50, 51))
    table.release("desk")
    assert table.apply("rack", Lock(b"/a", 0, LockType.EXCLUSIVE, 0, 100))

"""A node's choice between mounting a workspace, using it directly and refusing it."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from computemesh.models.workspace import AccessMode, SharedDirectory, WorkspaceSpec, find_spec_problem
from computemesh.node_agent.workspace.access import NodeFacts, add_workspace, select_access
from computemesh.protocol.workspace import Lock, LockType
from computemesh.sandbox.layers import Layer, Sandbox, SandboxLimits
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


def test_lock_ranges():
    table = LockTable()
    assert table.apply("desk", Lock(b"/a", 0, LockType.EXCLUSIVE, 0, 100))
    assert table.apply("desk", Lock(b"/a", 0, LockType.SHARED, 40, 60))
    assert table.apply("rack", Lock(b"/a", 0, LockType.SHARED, 40, 60))
    assert not table.apply("rack", Lock(b"/a", 0, LockType.SHARED, 59, 61))
    assert not table.apply("desk", Lock(b"/a", 0, LockType.EXCLUSIVE, 50, 51))
    table.release("desk")
    assert table.apply("rack", Lock(b"/a", 0, LockType.EXCLUSIVE, 0, 100))

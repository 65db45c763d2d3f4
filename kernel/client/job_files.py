"""The input and output files of named jobs, which the cluster's scheduler holds while the client is away."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from computemesh.exceptions import WorkspaceError
from computemesh.models.staging import Blocks, EntryKind, FileChange, Snapshot
from computemesh.protocol.workspace import DeliverJobChanges, GetJobSnapshot
from computemesh.security.dask_tls import ClusterSecurity
from computemesh.utils.formatting import format_names
from computemesh.workspace.blocks import BlockClient
from computemesh.workspace.connection import explain_error

if TYPE_CHECKING:
    from distributed import Client

    from computemesh.kernel.client.connection import Mesh


def stage_job_inputs(mesh: Mesh) -> bool:
    """Give the scheduler a snapshot of the project directory. Return False if there is none.

    Raises
    ------
    WorkspaceError
        If the scheduler has no room for it.
    """
    session = None if mesh.cluster is None else mesh.cluster.session
    if session is None or session.workspace is None or not (root := session.workspace.root):
        return False
    with closing(BlockClient(session.security.directory)) as store:
        try:
            manifest = msgspec.msgpack.decode(store.call(GetJobSnapshot(os.fsencode(root), refresh=True)), type=Blocks)
            entries = store.load(manifest, Snapshot).entries
        except OSError as error:
            raise WorkspaceError(f"Cannot copy {root} for the job: {explain_error(error)}.") from None
    omitted = [name for name, entry in entries.items() if entry.kind in (EntryKind.OMITTED, EntryKind.UNLISTED)]
    if omitted:
        print(
            f"The job's copy of {root} lacks {format_names([os.fsdecode(name) or '.' for name in omitted])}. If the "
            "job needs them, raise computemesh.workspace.staging-limit or list other files in .meshignore.",
            file=sys.stderr,
        )
    return True


def _fetch_undelivered(store: BlockClient) -> list[FileChange]:
    return store.load(msgspec.msgpack.decode(store.call(DeliverJobChanges()), type=Blocks), list[FileChange])


def receive_outputs(client: Client, job: str) -> None:
    """Wait until the project directory has the outputs of named jobs, or say that they remain on the cluster."""
    if not isinstance(client.security, ClusterSecurity):
        return
    with closing(BlockClient(client.security.directory)) as store:
        changes = _fetch_undelivered(store)
    if names := sorted({os.fsdecode(change.path) for change in changes}):
        print(
            f"The outputs {format_names(names)} are still on the cluster, because their project directory is not "
            f"connected or its disk is full. Call `mesh.job({job!r}).download_files(DIRECTORY)` to get them. They are "
            "discarded when the cluster stops.",
            file=sys.stderr,
        )


def download_outputs(client: Client, directory: Path) -> list[Path]:
    """Write the undelivered outputs of named jobs to `directory`. See `computemesh.Job.download_files`."""
    # These modules need fcntl, which Windows lacks.
    from computemesh.kernel.workspace.files import FileServer
    from computemesh.kernel.workspace.rules import ExportRules, read_patterns
    from computemesh.kernel.workspace.staging import Stager

    if not isinstance(client.security, ClusterSecurity):
        return []
    root = directory.expanduser().resolve()
    try:
        root.mkdir(parents=True, exist_ok=True)
        with closing(BlockClient(client.security.directory)) as store:
            changes = _fetch_undelivered(store)
            files = FileServer([ExportRules(str(root), True, read_patterns(root, ()))])
            result = Stager(files, store, 0).commit(str(root), changes)
    except OSError as error:
        raise WorkspaceError(f"Cannot download the job's files to {root}: {explain_error(error)}.") from None
    if failed := [*result.rejected, *(change.path for change in changes[result.processed :])]:
        names = format_names(list(map(os.fsdecode, failed)))
        raise WorkspaceError(f"Cannot write {names} to {root}. Use an empty directory on a disk with enough space.")
    return sorted({path for change in changes if (path := root / os.fsdecode(change.path)).is_file()})

"""The input and output files of named jobs, which the cluster's scheduler holds while the client is away."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from computemesh.exceptions import WorkspaceError
from computemesh.models.staging import Blocks, CommitResult, EntryKind, FileChange, Snapshot
from computemesh.protocol.workspace import DeliverJobChanges, DiscardJobChanges, GetJobSnapshot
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
    if omitted and session.workspace.staging_limit:
        print(
            f"The job's copy of {root} lacks {format_names([os.fsdecode(name) or '.' for name in omitted])}. If the "
            "job needs them, raise computemesh.workspace.staging-limit or list other files in .meshignore.",
            file=sys.stderr,
        )
    return True


def _fetch_undelivered(store: BlockClient) -> dict[bytes, list[FileChange]]:
    blocks = msgspec.msgpack.decode(store.call(DeliverJobChanges()), type=Blocks)
    return store.load(blocks, dict[bytes, list[FileChange]])


def receive_outputs(client: Client, job: str) -> str:
    """Wait until the project directory has the outputs of named jobs. Return a notice if some remain on the cluster."""
    if not isinstance(client.security, ClusterSecurity):
        return ""
    with closing(BlockClient(client.security.directory)) as store:
        commits = _fetch_undelivered(store)
    if not (names := sorted({os.fsdecode(change.path) for changes in commits.values() for change in changes})):
        return ""
    return (
        f"The outputs {format_names(names)} are still on the cluster, because their project directory is not "
        f"connected, is full or has refused them. Call `mesh.job({job!r}).download_files(DIRECTORY)` before the job "
        "expires."
    )


def download_outputs(client: Client, directory: Path) -> list[Path]:
    """Move the undelivered outputs of named jobs to `directory`. See `computemesh.Job.download_files`."""
    # These modules need fcntl, which Windows lacks.
    from computemesh.kernel.workspace.files import FileServer
    from computemesh.kernel.workspace.rules import ExportRules, read_patterns
    from computemesh.kernel.workspace.staging import Stager

    if not isinstance(client.security, ClusterSecurity):
        return []
    root, written, incomplete = directory.expanduser().resolve(), set[Path](), set[str]()
    try:
        root.mkdir(parents=True, exist_ok=True)
        # Nodes choose the names, so the usual protections apply to a directory that is in use.
        is_used = any(root.iterdir())
        files = FileServer([ExportRules(str(root), True, read_patterns(root, ()) if is_used else (), is_used)])
        with closing(BlockClient(client.security.directory)) as store:
            stager = Stager(files, store, 0)
            for key, changes in _fetch_undelivered(store).items():
                paths = {change: root / os.fsdecode(change.path) for change in changes}
                tails = (path for item, path in paths.items() if item.append and item.previous and not path.exists())
                incomplete.update(map(str, tails))
                _check_result(stager.commit(str(root), changes), changes, root)
                store.call(DiscardJobChanges((key,)))
                written.update(paths.values())
    except OSError as error:
        raise WorkspaceError(f"Cannot download the job's files to {root}: {explain_error(error)}.") from None
    if incomplete:
        print(f"Only the data that tasks have appended is in {format_names(sorted(incomplete))}.", file=sys.stderr)
    return sorted(path for path in written if path.is_file())


def _check_result(result: CommitResult, changes: list[FileChange], root: Path) -> None:
    failures = result.rejected | ({changes[result.processed].path: result.error} if result.error else {})
    for name, reason in failures.items():
        raise WorkspaceError(
            f"Cannot write {root / os.fsdecode(name)}: {reason}. Use an empty directory on a disk with enough space."
        )

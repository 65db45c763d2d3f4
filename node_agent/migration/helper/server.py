"""Start, dump and restore the task processes of one agent, as root.

The agent is treated as an attacker. Its requests contain validated task names, never paths or process IDs, and it has
no access to the CRIU images. `HelperClient` documents the operations.

See `computemesh.node_agent.migration` for the terms *helper*, *manifest*, *post-copy* and *fault handler*.
`transfer.hmac` explains the signatures and the *nonce*.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import socket
import stat
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import cast

import msgspec

from computemesh.node_agent.migration import MigrationError, compatibility
from computemesh.node_agent.migration.compatibility import Manifest
from computemesh.node_agent.migration.container import launcher, mounts, verify
from computemesh.node_agent.migration.container.mounts import ContainerConfig
from computemesh.node_agent.migration.criu import cuda, runner
from computemesh.node_agent.migration.helper.protocol import (
    Inspection,
    Operation,
    ReplaySnapshot,
    RestoredProcess,
    TaskExited,
    TaskRequest,
)
from computemesh.node_agent.migration.postcopy import fault_handler, hugepages
from computemesh.node_agent.migration.postcopy.session import FaultHandlerProcess, PageServer, supports_post_copy
from computemesh.node_agent.migration.postcopy.transport import PageStream, relay_pages
from computemesh.node_agent.migration.snapshots import store
from computemesh.node_agent.migration.transfer import archive, protocol
from computemesh.node_agent.migration.transfer.hmac import (
    RecordHmac,
    SignedStream,
    SnapshotStream,
    derive_snapshot_key,
    derive_transfer_key,
)
from computemesh.node_agent.migration.transfer.stream import RecordStream
from computemesh.node_agent.platforms import processes
from computemesh.protocol.channel import Channel, Incoming, close_fd
from computemesh.sandbox import scratch
from computemesh.security.certificates import Peer, Role
from computemesh.utils.directories import remove_tree
from computemesh.utils.errors import log_and_suppress

LAUNCH_TIMEOUT = 60.0
CLEANUP_TIMEOUT = 10.0
MAX_CONCURRENT_REQUESTS = 64
MAX_POST_COPY_TRANSFERS = 64
MAX_TASKS = 1024
MAX_MANIFEST_SIZE = 16 * 2**20
MAX_NICE = 19

_AGENT = Peer(Role.NODE, "the local agent", serial=0)  # Only the name is used, in error messages.
_SIGNAL_OPERATIONS: dict[Operation, Callable[[int], object]] = {
    Operation.SUSPEND: lambda pid: processes.suspend_trees([pid]),
    Operation.RESUME: processes.resume_tree,
    Operation.INTERRUPT: processes.interrupt,
    Operation.KILL: processes.kill_tree,
}


class HelperServer:
    """Handles the requests of one session, which belongs to one cluster.

    Parameters
    ----------
    channel
        Connection to the agent.
    container
        Validated container configuration. Its mounts must exist already.
    criu
        Path of the CRIU executable.
    key
        The HMAC key.
    module_command
        Command that runs a module of this package when the module's name is appended.
    """

    def __init__(
        self, channel: Channel, container: ContainerConfig, criu: str, key: str, module_command: Sequence[str]
    ) -> None:
        self._channel, self._container, self._criu = channel, container, criu
        self._key, self._module_command = key, module_command
        self._manifest_builder = compatibility.ManifestBuilder(container, criu)
        self._lower_priority = container.lower_priority and not container.dedicated  # Yield to the machine's owner.
        self._request_slots = threading.BoundedSemaphore(MAX_CONCURRENT_REQUESTS)
        self._post_copy_slots = threading.BoundedSemaphore(MAX_POST_COPY_TRANSFERS)

        # By task name.
        self._pids: dict[str, int] = {}
        self._pids_changed = threading.Condition()
        self._image_locks: defaultdict[str, threading.RLock] = defaultdict(threading.RLock)
        self._directory_locks: defaultdict[str, threading.RLock] = defaultdict(threading.RLock)
        """Keep a task directory from being replaced while it is used by path. Acquired after the image lock."""
        self._authenticated: set[str] = set()
        """Tasks whose images this helper has written or verified. Only these may be restored."""
        self._checked: dict[str, tuple[Manifest, str]] = {}
        """Manifest and nonce of incoming tasks."""
        self._received: dict[str, FaultHandlerProcess] = {}
        """Page fault handlers of incoming tasks that are not restored yet."""
        self._page_servers: dict[str, PageServer] = {}

        # By process ID.
        self._fault_handlers: dict[int, FaultHandlerProcess] = {}
        self._exit_reasons: dict[int, str] = {}
        self._disk_usage_at_kill: dict[int, int] = {}

    def serve(self) -> None:
        """Handle requests until the agent disconnects."""
        for incoming in self._channel:
            request = incoming.message
            if not isinstance(request, TaskRequest):
                raise MigrationError("the session is already open")
            if request.operation in _SIGNAL_OPERATIONS:
                # Signals must keep their order, so they do not get a thread.
                close_fd(incoming.fd)
                if pid := self._pids.get(request.name):
                    _SIGNAL_OPERATIONS[request.operation](pid)
            else:
                self._request_slots.acquire()
                threading.Thread(target=self._handle_request, args=(incoming,), daemon=True).start()

    def enforce_disk_limit(self) -> None:
        """Kill the largest task whenever all tasks together exceed the disk limit. Never returns."""
        while True:
            start = time.monotonic()
            usage = scratch.usage(Path(self._container.tasks_directory).parent)
            largest = Path(max(usage, key=usage.__getitem__)).name
            if sum(usage.values()) > self._container.disk_limit and (pid := self._pids.get(largest)):
                self._disk_usage_at_kill[pid] = sum(usage.values())
                processes.kill_tree(pid)
            # Scanning uses at most 5% of a core.
            time.sleep(max(1.0, 20 * (time.monotonic() - start)))

    def _handle_request(self, incoming: Incoming) -> None:
        request = cast(TaskRequest, incoming.message)
        name, argument, fd = request.name, request.argument, incoming.fd
        handlers: dict[Operation, Callable[[], object]] = {
            Operation.LAUNCH: lambda: self._launch(name),
            Operation.RENAME: lambda: self._rename(name, argument),
            Operation.IS_ALIVE: lambda: name in self._pids,
            Operation.REMOVE: lambda: self._remove(name),
            Operation.INSPECT: lambda: self._inspect(name),
            Operation.DUMP: lambda: self._dump(name),
            Operation.SEND: lambda: self._send(name, argument, request.post_copy, fd),
            Operation.SNAPSHOT: lambda: self._snapshot(name, argument, fd),
            Operation.PREPARE: lambda: self._prepare(name),
            Operation.CHECK: lambda: self._check(name),
            Operation.RECEIVE: lambda: self._receive(name, request.post_copy, fd),
            Operation.RESTORE: lambda: self._restore(name),
            Operation.RESTORE_GPU: lambda: cuda.restore_state(processes.walk_tree(self._get_pid(name))),
            Operation.RELEASE: lambda: self._release(name),
        }
        with self._channel.reporting_errors(incoming):
            mounts.validate_name(name)
            result = handlers[request.operation]()
            # These two responses carry a descriptor of the manifest.
            if mode := {Operation.INSPECT: "rb", Operation.PREPARE: "wb"}.get(request.operation):
                with self._manifest_path(name).open(mode) as manifest:
                    self._channel.respond(incoming, result, manifest.fileno())
            else:
                self._channel.respond(incoming, result)
        close_fd(fd)
        self._request_slots.release()

    def _derive_transfer_key(self, nonce: str, name: str) -> bytes:
        return derive_transfer_key(self._key, nonce, self._container.cluster, name)

    # Process lifecycle

    def _launch(self, name: str) -> int:
        with self._directory_locks[name]:
            self._check_task_limit()
            mounts.refresh_network(self._container)
            directory = mounts.create_task_directory(self._container, name)
            process = subprocess.run(
                [*self._module_command, launcher.__name__, name],
                input=msgspec.json.encode(self._container),
                capture_output=True,
                timeout=LAUNCH_TIMEOUT,
                check=False,
            )
            result = json.loads(process.stdout) if process.returncode == 0 else {}
            if "pid" not in result:
                remove_tree(directory)
                reason = result.get("error") or process.stderr.decode(errors="replace").strip()[-300:]
                raise MigrationError(f"cannot start a migratable task process: {reason}")
            self._register(name, result["pid"])
            return int(result["pid"])

    def _check_task_limit(self) -> None:
        if len(self._pids) + len(self._received) >= MAX_TASKS:
            raise MigrationError(f"the agent has reached the limit of {MAX_TASKS} migratable task processes")

    def _get_pid(self, name: str) -> int:
        with self._pids_changed:
            if name not in self._pids:
                raise MigrationError(f"task process {name} has exited")
            return self._pids[name]

    def _register(self, name: str, pid: int) -> None:
        with self._pids_changed:
            self._pids[name] = pid
        threading.Thread(target=self._report_exit, args=(pid,), daemon=True).start()

    def _report_exit(self, pid: int) -> None:
        try:
            _, status, usage = os.wait4(pid, 0)
        except ChildProcessError:
            return  # The cleanup at the end of the session reaped the process.
        if (handler := self._fault_handlers.pop(pid, None)) is not None:
            handler.kill()
        with self._pids_changed:
            # The process may have been renamed since its start.
            name = next(name for name, task_pid in self._pids.items() if task_pid == pid)
            del self._pids[name]
            self._pids_changed.notify_all()
        returncode = os.waitstatus_to_exitcode(status)
        if returncode > 128:
            # The init process of a PID namespace cannot kill itself, so it reports signal N as 128 + N.
            returncode = 128 - returncode
        reason, disk_usage = self._exit_reasons.pop(pid, ""), self._disk_usage_at_kill.pop(pid, 0)
        self._channel.notify(TaskExited(name, returncode, usage.ru_utime + usage.ru_stime, reason, disk_usage))

    def _rename(self, name: str, new_name: str) -> None:
        mounts.validate_name(new_name)
        first, second = sorted((name, new_name))  # A fixed lock order prevents deadlocks.
        with self._directory_locks[first], self._directory_locks[second], self._pids_changed:
            self._get_pid(name)  # Raises if the process has exited.
            self._task_directory(name).rename(self._task_directory(new_name))
            self._pids[new_name] = self._pids.pop(name)

    def _release(self, name: str) -> bool:
        complete = self._wait_for_pages(name) and name in self._pids
        self._stop_post_copy(name)
        remove_tree(self._image_directory(name))
        return complete

    def _remove(self, name: str) -> None:
        with self._directory_locks[name]:
            self._stop_post_copy(name)
            with self._pids_changed:
                if pid := self._pids.get(name):
                    processes.kill_tree(pid)
                    self._pids_changed.wait_for(lambda: name not in self._pids, CLEANUP_TIMEOUT)
            remove_tree(self._image_directory(name))
            remove_tree(self._task_directory(name))

    # Outgoing tasks

    def _inspect(self, name: str) -> Inspection:
        with self._image_locks[name]:
            self._wait_for_pages(name)
            pid = self._get_pid(name)
            self._reset_images(name)
            manifest = self._manifest_builder.describe_process(pid, self._task_directory(name))
            self._manifest_path(name).write_bytes(msgspec.json.encode(manifest))
        return Inspection(manifest.memory, bool(manifest.gpus), supports_post_copy(manifest.memory))

    def _dump(self, name: str) -> None:
        with self._image_locks[name]:
            self._run_dump(name)
            self._authenticated.add(name)

    def _run_dump(self, name: str, page_socket: socket.socket | None = None) -> None:
        """Run ``criu dump``. With `page_socket`, CRIU serves the memory there instead of writing it to the images."""
        pid, images = self._get_pid(name), self._image_directory(name)
        externals = mounts.list_external_mounts(self._container, str(self._task_directory(name)))
        command = runner.build_dump_command(self._criu, pid, images, externals)
        # CRIU injects code into the process, which crashes if CRIU dies before removing it.
        self._exit_reasons[pid] = "the process was damaged by an interrupted snapshot"
        if page_socket is None:
            runner.dump(command, images)
        else:
            self._page_servers[name] = PageServer(command, images, page_socket)
            # CRIU would resume the process if the target fails, but only the scheduler may decide that.
            processes.suspend_trees([pid])
        del self._exit_reasons[pid]

    def _send(self, name: str, nonce: str, post_copy: bool, fd: int | None) -> dict[str, object]:
        with ExitStack() as stack:
            stream = SignedStream(stack.enter_context(_open_stream(fd)), self._derive_transfer_key(nonce, name))
            relay_socket = page_socket = None
            if post_copy:
                self._reserve_post_copy_slot(stack)
                relay_socket, page_socket = map(stack.enter_context, socket.socketpair())
            with self._lock_images(name) as images:
                statistics = protocol.send_process(
                    stream, images, self._task_directory(name), lambda: self._run_dump(name, page_socket), post_copy
                )
            if relay_socket is not None:
                _start_page_relay(stack.pop_all(), stream.chain(is_source=True), PageStream(relay_socket.detach()))
        return statistics

    def _snapshot(self, name: str, snapshot_id: str, fd: int | None) -> None:
        with _open_stream(fd) as stream, self._lock_images(name) as images:
            key = derive_snapshot_key(self._key, store.validate_id(snapshot_id), self._container.cluster, name)
            signed = SnapshotStream(stream, key)
            archive.reserve_memory(images, self._read_manifest(name).memory)
            stream.send_message()  # The memory is reserved.
            stream.receive_message()  # The process may be suspended.
            self._run_dump(name)
            archive.send_files(signed, self._task_directory(name))
            stream.send_message()  # The process may be resumed.
            if self._lower_priority:
                # The task runs again, so the rest is not urgent. On Linux this affects only the calling thread.
                os.setpriority(os.PRIO_PROCESS, 0, MAX_NICE)
            archive.send_images(signed, images)
            signed.send(archive.END)

    # Incoming tasks

    def _prepare(self, name: str) -> None:
        with self._image_locks[name]:
            self._task_directory(name).mkdir(mode=0o700)
            self._reset_images(name)

    def _check(self, name: str) -> str:
        manifest = self._read_manifest(name)
        if reason := compatibility.find_incompatibility(manifest, self._manifest_builder.describe_host(manifest)):
            raise MigrationError(reason)
        nonce = secrets.token_hex(16)
        self._checked[name] = manifest, nonce
        return nonce

    def _receive(self, name: str, post_copy: bool, fd: int | None) -> None:
        if name not in self._checked:
            # The agent must request CHECK, which compares the process's requirements with this node, before RECEIVE.
            raise MigrationError(f"cannot restore {name} before its compatibility check")
        manifest, nonce = self._checked.pop(name)
        with ExitStack() as stack:
            stream = SignedStream(stack.enter_context(_open_stream(fd)), self._derive_transfer_key(nonce, name))
            if post_copy:
                self._reserve_post_copy_slot(stack)
            with self._lock_images(name) as images:
                self._authenticated.discard(name)
                self._check_task_limit()
                directory = self._pin_empty_directory(name, stack)
                handler = self._received[name] = self._start_fault_handler(name)
                try:
                    archive.receive(stream, images, directory, manifest.disk + protocol.DISK_MARGIN)
                except BaseException:
                    self._stop_post_copy(name)
                    # A later request must not sign or restore these unverified images.
                    self._reset_images(name)
                    raise
                self._authenticated.add(name)
            if post_copy:
                _start_page_relay(
                    stack.pop_all(), stream.chain(is_source=False), PageStream(handler.detach_page_socket())
                )

    def _pin_empty_directory(self, name: str, stack: ExitStack) -> Path:
        """Return a path to an unused task directory that cannot be redirected until `stack` closes.

        Root writes received files before it can verify their signature, so no task may have put a symlink there.
        """
        with self._directory_locks[name]:
            if name in self._received or name in self._pids:
                raise MigrationError(f"task process {name} is already on this node")
            self._check_directory_owner(name)
            fd = stack.enter_context(protocol.closing_fd(os.open(self._task_directory(name), os.O_DIRECTORY)))
            if os.listdir(fd):  # noqa: PTH208
                raise MigrationError(f"the directory of task process {name} is not empty")
            return Path(f"/proc/self/fd/{fd}")

    def _check_directory_owner(self, name: str) -> None:
        """Reject a symlink or directory that a root agent's worker created after the original was removed."""
        status = self._task_directory(name).lstat()
        if status.st_uid != 0 or not stat.S_ISDIR(status.st_mode):
            raise MigrationError(f"the directory of task process {name} was replaced")

    def _restore(self, name: str) -> RestoredProcess:
        with self._image_locks[name], self._directory_locks[name]:
            if name not in self._authenticated or name in self._pids:
                raise MigrationError(f"there is no authenticated snapshot of {name} to restore")
            self._authenticated.discard(name)
            mounts.refresh_network(self._container)
            self._check_directory_owner(name)
            mounts.set_ownership(self._container, self._task_directory(name))
            handler = self._received.pop(name, None) or self._start_fault_handler(name)
            pid = self._run_restore(name, handler)
            self._fault_handlers[pid] = handler
            threading.Thread(target=self._finish_restore, args=(pid, handler), daemon=True).start()
            if self._lower_priority:
                # The restored process has a new session, and thus a new autogroup with the default priority.
                with log_and_suppress(OSError):
                    Path(f"/proc/{pid}/autogroup").write_text(str(MAX_NICE), "ascii")
            self._register(name, pid)
            return RestoredProcess(pid, handler.pid)

    def _run_restore(self, name: str, handler: FaultHandlerProcess) -> int:
        directory, root, pid = str(self._task_directory(name)), f"{self._container.runtime_directory}/root", 0
        try:
            handler.wait_until_ready()
            externals = mounts.list_external_mounts(self._container, directory)
            pid = runner.restore(self._criu, self._image_directory(name), root, externals, handler.is_healthy)
            handler.retain_uffds()  # Keeps missing pages from being read as zeros if the handler dies.
            if violation := verify.find_violation(pid, self._container, directory):
                raise MigrationError(f"the restored process violates this node's sandbox: it has {violation}")  # noqa: TRY301
        except BaseException as error:
            if pid:
                processes.kill_child(pid)
            pages_missing = not handler.is_healthy() and not handler.wait_for_pages()
            handler.kill()
            if pages_missing:  # CRIU reports only a closed connection.
                raise MigrationError(handler.failure_reason) from error
            raise
        return pid

    def _finish_restore(self, pid: int, handler: FaultHandlerProcess) -> None:
        """Wait until a restored process has all its pages, and kill it if the transfer fails."""
        if handler.wait_for_pages():
            handler.close()
            os.setpriority(os.PRIO_PROCESS, 0, MAX_NICE)  # This thread only.
            hugepages.restore(pid)
        elif pid in self._fault_handlers:
            self._exit_reasons[pid] = handler.failure_reason
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    # Post-copy

    def _reserve_post_copy_slot(self, stack: ExitStack) -> None:
        if not self._post_copy_slots.acquire(blocking=False):
            raise MigrationError(f"the agent has reached the limit of {MAX_POST_COPY_TRANSFERS} post-copy migrations")
        stack.callback(self._post_copy_slots.release)

    def _start_fault_handler(self, name: str) -> FaultHandlerProcess:
        return FaultHandlerProcess((*self._module_command, fault_handler.__name__), self._image_directory(name))

    def _wait_for_pages(self, name: str) -> bool:
        handler = self._fault_handlers.get(self._pids.get(name, 0))
        return handler is None or handler.wait_for_pages()

    def _stop_post_copy(self, name: str) -> None:
        if (page_server := self._page_servers.pop(name, None)) is not None:
            page_server.close()
        if (handler := self._received.pop(name, None)) is not None:
            handler.kill()

    # Files

    def _task_directory(self, name: str) -> Path:
        return Path(self._container.tasks_directory, name)

    def _image_directory(self, name: str) -> Path:
        return Path(self._container.runtime_directory, "images", name)

    def _manifest_path(self, name: str) -> Path:
        return self._image_directory(name) / archive.MANIFEST

    def _read_manifest(self, name: str) -> Manifest:
        with self._manifest_path(name).open("rb") as file:
            return msgspec.json.decode(file.read(MAX_MANIFEST_SIZE), type=Manifest)

    def _reset_images(self, name: str) -> None:
        self._authenticated.discard(name)
        remove_tree(self._image_directory(name))
        self._image_directory(name).mkdir(mode=0o700)

    @contextmanager
    def _lock_images(self, name: str) -> Iterator[int]:
        """Lock a task's image directory and yield its descriptor."""
        with self._image_locks[name]:
            try:
                fd = os.open(self._image_directory(name), os.O_DIRECTORY)
            except FileNotFoundError:
                # A task can end between two requests of a transfer. The agent then removes its images.
                raise MigrationError(f"task process {name} has exited") from None
            with protocol.closing_fd(fd):
                yield fd


def handle_replay(request: ReplaySnapshot, fd: int | None, key: str) -> None:
    """Copy a stored snapshot back to its stream, and sign it for the target only if its stored signature is valid."""
    mounts.validate_cluster(request.cluster)
    mounts.validate_name(request.name)
    snapshot_id = store.validate_id(request.snapshot_id)
    stored_hmac = RecordHmac(derive_snapshot_key(key, snapshot_id, request.cluster, request.name))
    with _open_stream(fd) as stream:
        signed = SignedStream(stream, derive_transfer_key(key, request.nonce, request.cluster, request.name))
        store.replay(archive.iter_records(stream), signed, store.validate_id(request.transfer_id), stored_hmac)


def _open_stream(fd: int | None) -> closing[RecordStream]:
    if fd is None:
        raise MigrationError("the request has no stream attached")
    return closing(RecordStream(socket.fromfd(fd, socket.AF_UNIX, socket.SOCK_STREAM), _AGENT))


def _start_page_relay(resources: ExitStack, stream: RecordStream, pages: RecordStream) -> None:
    """Relay pages between the agent and CRIU in a thread, then close `resources`."""

    def relay() -> None:
        with resources:
            relay_pages(stream, pages)

    threading.Thread(target=relay, daemon=True).start()

"""Main process of the migration service: accept connections and fork a *helper*, which runs CRIU, for each.

``mesh doctor --enable-migration`` installs the service. It runs in the foreground until SIGTERM or SIGINT, so a host
without systemd can start it from any process manager::

    sudo python3 -I /usr/local/lib/computemesh-migration

`computemesh.testing.migration_service` runs a private instance that needs no installation.
"""

from __future__ import annotations

import os
import secrets
import signal
import socket
import sys
import threading
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NoReturn

import msgspec

from computemesh._version import __version__
from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container import mounts, workspace
from computemesh.node_agent.migration.container.mounts import ContainerConfig
from computemesh.node_agent.migration.criu import cuda, runner
from computemesh.node_agent.migration.helper.access import Caller, rejection_reason, restrict_container
from computemesh.node_agent.migration.helper.protocol import (
    MAX_MESSAGE_SIZE,
    HelperReady,
    OpenSession,
    ReplaySnapshot,
    TaskRequest,
)
from computemesh.node_agent.migration.helper.server import CLEANUP_TIMEOUT, HelperServer, handle_replay
from computemesh.node_agent.migration.helper.settings import (
    ServiceSettings,
    find_unsafe_component,
    load_settings,
    private_directory,
    settings_path,
    socket_path,
)
from computemesh.node_agent.platforms import processes
from computemesh.node_agent.platforms.linux import namespaces
from computemesh.protocol.channel import Channel, SocketTransport, close_fd

REAP_INTERVAL = 1.0
"""Seconds between checks for helpers that have exited."""
HELPER_NICE = 10
"""Tasks often migrate because the owner has returned, so the helper must yield to the owner's programs."""


def main(module_command: Sequence[str] = (sys.executable, "-m")) -> None:
    """Run the service. See `HelperServer` for `module_command`."""
    if os.geteuid() != 0:
        sys.exit("The migration service must run as root.")
    if private_directory() is None:
        _check_host()
    else:
        # A private service enables no other users, and must not outlive the test run that started it.
        settings_path().touch(mode=0o600)
        settings_path().write_bytes(msgspec.json.encode(ServiceSettings(secrets.token_hex(32), {})))
        processes.die_with_parent(os.getppid(), signal.SIGTERM)
    # sudo and login give root supplementary groups. CRIU would pass them on to a restored task that had none.
    os.setgroups([])
    os.umask(0o022)
    processes.become_subreaper()
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, lambda *_: sys.exit())
    listener = _listen(socket_path())
    try:
        _accept_connections(listener, module_command)
    finally:
        socket_path().unlink(missing_ok=True)
        processes.kill_children(CLEANUP_TIMEOUT)


def _check_host() -> None:
    for path in (Path(__file__), Path(sys.executable).resolve()):
        if unsafe := find_unsafe_component(path):
            sys.exit(f"Other users can modify {unsafe}. Install the service with `mesh doctor --enable-migration`.")
    # A task could otherwise link another user's file into its directory and have the helper send it.
    if Path("/proc/sys/fs/protected_hardlinks").read_text("ascii").strip() != "1":
        sys.exit("The migration service requires hard link protection. Run `sysctl fs.protected_hardlinks=1`.")


def _listen(path: Path) -> socket.socket:
    """Create the socket atomically, so that its existence means that the service is ready."""
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    temporary = path.with_suffix(".new")
    temporary.unlink(missing_ok=True)
    listener = socket.create_server(str(temporary), family=socket.AF_UNIX)
    temporary.chmod(0o666)  # Users who are not enabled get an explanation instead of "Permission denied".
    temporary.replace(path)
    return listener


def _accept_connections(listener: socket.socket, module_command: Sequence[str]) -> NoReturn:
    uid_by_helper: dict[int, int] = {}
    while True:
        listener.settimeout(REAP_INTERVAL if processes.list_children(os.getpid()) else None)
        # One connection must not stop the service, for example if the fork fails or the caller has too many groups.
        with suppress(OSError), listener.accept()[0] as connection:
            caller = Caller.from_socket(connection)
            if (pid := os.fork()) == 0:
                listener.close()
                _run_helper(connection, caller, list(uid_by_helper.values()).count(caller.uid), module_command)
            uid_by_helper[pid] = caller.uid
        # Any other child is an orphan of a helper that was killed.
        for child in processes.list_children(os.getpid()):
            if child not in uid_by_helper:
                processes.kill_tree(child)
        with suppress(ChildProcessError):
            while pid := os.waitpid(-1, os.WNOHANG)[0]:
                uid_by_helper.pop(pid, None)


def _run_helper(connection: socket.socket, caller: Caller, connections: int, module_command: Sequence[str]) -> NoReturn:
    transport = SocketTransport(connection, accept_fds=True)
    channel = Channel(transport, OpenSession | ReplaySnapshot | TaskRequest, "agent", MAX_MESSAGE_SIZE)
    try:
        # The helper exits when its agent disconnects. SIG_IGN would be inherited by CRIU, which relies on SIGTERM.
        for signum in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signum, lambda *_: None)
        processes.become_subreaper()
        # The name shows in `ps` which agent a helper belongs to.
        Path("/proc/self/comm").write_text(f"helper-{caller.pid}", "ascii")
        _serve_connection(channel, caller, connections, module_command)
    except (MigrationError, OSError, msgspec.MsgspecError) as error:
        channel.reject(str(error))
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(0)  # A forked child must not run the daemon's cleanup.


def _serve_connection(channel: Channel, caller: Caller, connections: int, module_command: Sequence[str]) -> None:
    settings = load_settings()
    if reason := rejection_reason(caller.uid, {0, *settings.task_uids}, caller.is_sandboxed(), connections):
        raise MigrationError(reason)
    incoming = next(channel, None)
    if incoming is None or not isinstance(message := incoming.message, OpenSession | ReplaySnapshot):
        raise MigrationError("the agent has not opened a session")
    if message.version != __version__:
        raise MigrationError(
            f"the migration service has version {__version__}, but the agent has version {message.version}. "
            "Run `sudo mesh doctor --enable-migration` to update the service"
        )
    if isinstance(message, ReplaySnapshot):
        handle_replay(message, incoming.fd, settings.key)
        channel.respond(incoming)
        return

    container, criu = msgspec.json.decode(message.container, type=ContainerConfig), runner.find_executable()
    mounts.validate_cluster(container.cluster)
    privileged = caller.is_privileged(incoming.fd)
    close_fd(incoming.fd)
    with ExitStack() as stack:
        if privileged:
            # Migratable tasks use the same network as the agent's other tasks.
            namespaces.join_network(caller.pid)
        elif caller.uid in settings.task_uids:
            container = stack.enter_context(restrict_container(container, caller, settings.task_uids[caller.uid]))
        else:
            raise MigrationError(f"a root agent must prove that it can read {settings_path()}")
        stack.callback(processes.kill_children, CLEANUP_TIMEOUT)
        if container.lower_priority and not container.dedicated:
            os.setpriority(os.PRIO_PROCESS, 0, HELPER_NICE)
        workspace.check_workspace(container, privileged)
        mounts.build_root(container)
        container = workspace.mount_workspace(container, module_command)
        channel.notify(HelperReady(os.getpid(), container.uid, runner.get_version(criu), cuda.detect(criu).summary))
        criu = runner.wrap_for_user(criu, container.runtime_directory, container.uid)
        server = HelperServer(channel, container, criu, settings.key, module_command)
        if not privileged:
            # An unprivileged agent cannot read the task directories, so it cannot measure them.
            threading.Thread(target=server.enforce_disk_limit, daemon=True).start()
        server.serve()


if __name__ == "__main__":
    main()

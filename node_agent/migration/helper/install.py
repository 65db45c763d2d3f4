"""Install and uninstall the migration service, the root daemon that runs CRIU for this machine's agents.

Code that runs as root must not be writable by other users. The service therefore runs from a root-owned copy of the
modules that it imports, with a root-owned Python interpreter.
"""

from __future__ import annotations

import json
import os
import pwd
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import DEFAULT_TASK_UID
from computemesh.node_agent.migration.criu import install as criu_install
from computemesh.node_agent.migration.criu import runner
from computemesh.node_agent.migration.helper.settings import (
    BINDS_MOUNT_POINT,
    CONTAINER_MOUNT_POINT,
    INSTALL_DIRECTORY,
    RUNTIME_DIRECTORY,
    TASKS_DIRECTORY,
    ServiceSettings,
    find_unsafe_component,
    grant_access,
    load_settings,
    settings_path,
    socket_path,
    user_directory,
)
from computemesh.node_agent.platforms.linux import systemd
from computemesh.security.credentials import write_private
from computemesh.utils import services

UNIT_NAME = "computemesh-migration.service"
TASK_UIDS = range(DEFAULT_TASK_UID, 65534)  # 65534 is "nobody".
"""User IDs for migratable tasks. Distributions do not assign them to accounts."""
CAPABILITIES = (
    "CHOWN", "DAC_OVERRIDE", "FOWNER", "KILL", "MKNOD", "NET_ADMIN", "SETGID", "SETPCAP", "SETUID", "SYS_ADMIN",
    "SYS_CHROOT", "SYS_NICE", "SYS_PTRACE", "SYS_RESOURCE", "SYS_TIME",
)  # fmt: skip
"""Capabilities for CRIU and the containers. Only SYS_RESOURCE and SYS_NICE (for restoring huge pages) are optional."""

# The installed __main__.py. It runs the daemon, or the module that its first argument names.
_MAIN_SCRIPT = """\
import sys
from importlib import import_module

if sys.argv[1:]:
    import_module(sys.argv.pop(1)).main()
else:
    from computemesh.node_agent.migration.helper import daemon

    daemon.main((sys.executable, "-I", sys.path[0]))
"""
_LIST_MODULES_SCRIPT = """
import json, sys
import computemesh.node_agent.migration.helper.daemon
print(json.dumps({name: module.__file__ for name, module in sys.modules.items() if name.startswith("computemesh")}))
"""


def install_service(
    users: Iterable[str],
    key: str,
    echo: Callable[[str], None],
    execute: services.CommandRunner = services.run_command,
    unit_directory: Path = services.SYSTEM_UNITS,
) -> None:
    """Install or update the service, and start it if systemd is running.

    Parameters
    ----------
    users
        Names or IDs of users whose agents may connect, in addition to root and the users enabled earlier.
    key
        The HMAC key of the other nodes. If empty, the existing key is kept or a new one is generated.
    echo
        Prints a message for the administrator.
    execute, unit_directory
        Runner for ``systemctl``, and the location of the unit file.

    Raises
    ------
    MigrationError
        If a user or the key is invalid, or the service cannot be installed safely.
    """
    os.umask(0o022)
    uids = [uid for uid in map(_resolve_user, users) if uid != 0]
    if key and not re.fullmatch(r"[0-9a-f]{64}", key):
        raise MigrationError("invalid key. Use the 64-digit key printed when migration was enabled on the first node")
    python, previous = find_safe_python(), _load_previous_settings()
    installed_criu = previous.installed_criu
    try:
        runner.find_executable()
    except MigrationError:
        criu_install.install(echo=echo)
        installed_criu = True
    _require_root_only(Path(runner.find_executable()).resolve())
    _copy_modules()
    settings = ServiceSettings(
        key or previous.key or secrets.token_hex(32), assign_task_uids(previous.task_uids, uids), installed_criu
    )
    _create_directories(settings.task_uids)
    write_private(settings_path(), msgspec.json.encode(settings))
    echo("Installed the migration service. Restart the agent to use it, and run `mesh doctor` to test it.")
    if not key:
        echo(
            "Tasks migrate only between nodes with the same key. On the other nodes, run:\n"
            f"  sudo mesh doctor --enable-migration --key {settings.key}"
        )
    if execute(("systemctl", "show-environment"))[0] != 0:
        echo(
            "systemd is not running. Start the service as root before the agent. It stays in the foreground:\n"
            f"  {python} -I {INSTALL_DIRECTORY}"
        )
        return
    (unit_directory / UNIT_NAME).write_text(render_unit(python), "utf-8")
    for arguments in (("daemon-reload",), ("enable", UNIT_NAME), ("restart", UNIT_NAME)):
        status, output = execute(("systemctl", *arguments))
        if status:
            raise MigrationError(f"`systemctl {' '.join(arguments)}` failed: {output or f'exit status {status}'}")


def uninstall_service(
    execute: services.CommandRunner = services.run_command, unit_directory: Path = services.SYSTEM_UNITS
) -> None:
    """Stop the service and remove everything that `install_service` created."""
    if (unit_directory / UNIT_NAME).exists():
        execute(("systemctl", "disable", "--now", UNIT_NAME))
        (unit_directory / UNIT_NAME).unlink()
        execute(("systemctl", "daemon-reload"))
    if _load_previous_settings().installed_criu:
        shutil.rmtree(criu_install.get_install_directory(), ignore_errors=True)
    for directory in (INSTALL_DIRECTORY, TASKS_DIRECTORY):
        shutil.rmtree(directory, ignore_errors=True)
    for mount_point in (CONTAINER_MOUNT_POINT, BINDS_MOUNT_POINT):
        if mount_point.exists():
            mount_point.rmdir()
    settings_path().unlink(missing_ok=True)


def render_unit(python: str) -> str:
    """Return the systemd unit.

    No option may install a seccomp filter: the kernel does not let a filtered process read the filters of tasks.
    Agents look for the service only at startup, so the unit delays the system agent until the socket exists.
    """
    return f"""\
[Unit]
Description=ComputeMesh migration service
Before={systemd.UNIT}

[Service]
ExecStart={python} -I {INSTALL_DIRECTORY}
ExecStartPost=/bin/sh -c 'until [ -S {socket_path()} ]; do sleep 0.1; done'
TimeoutStartSec=30
RuntimeDirectory={RUNTIME_DIRECTORY.name}
CapabilityBoundingSet={" ".join(f"CAP_{name}" for name in CAPABILITIES)}
ProtectSystem=full
UMask=0022
Delegate=yes
KillMode=control-group
TasksMax=16384
Restart=on-failure
RestartSec=5

[Install]
WantedBy=multi-user.target
"""


def assign_task_uids(existing: Mapping[int, int], uids: Iterable[int]) -> dict[int, int]:
    """Extend `existing` with a distinct task user ID for each new user, or raise `MigrationError` if none is left."""
    task_uids = dict(existing)
    for uid in uids:
        if uid not in task_uids:
            available = set(TASK_UIDS) - set(task_uids.values())
            if not available:
                raise MigrationError(f"migration can be enabled for {len(TASK_UIDS)} users at most")
            task_uids[uid] = min(available)
    return task_uids


def find_safe_python() -> str:
    """Return a Python of the running version whose executable and standard library only root can modify."""
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for python in (os.path.realpath(sys.executable), f"/usr/bin/{name}", f"/usr/local/bin/{name}"):
        if Path(python).exists() and not find_unsafe_component(Path(python).resolve()):
            command = [python, "-I", "-c", "import os; print(os.__file__)"]
            library = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
            if library and not find_unsafe_component(Path(library).resolve()):
                return python
    raise MigrationError(f"the service needs a {name} that only root can modify. Install your distribution's package")


def _resolve_user(name: str) -> int:
    try:
        return int(name) if name.isdigit() else pwd.getpwnam(name).pw_uid
    except KeyError:
        raise MigrationError(f"user {name!r} does not exist. Pass a local account to --for") from None


def _load_previous_settings() -> ServiceSettings:
    try:
        return load_settings()
    except MigrationError:
        return ServiceSettings("", {})


def _require_root_only(path: Path) -> None:
    if unsafe := find_unsafe_component(path):
        raise MigrationError(f"{unsafe} holds code that runs as root. Make it writable only by root")


def _list_files() -> Iterator[tuple[Path, str]]:
    """Yield the source and the relative destination of each file that the service needs."""
    process = subprocess.run([sys.executable, "-c", _LIST_MODULES_SCRIPT], capture_output=True, text=True, check=False)
    if process.returncode:
        raise MigrationError(f"cannot import the migration service: {process.stderr.strip().splitlines()[-1]}")
    for module, file in json.loads(process.stdout).items():
        stem = module.replace(".", "/")
        yield Path(file), f"{stem}/__init__.py" if file.endswith("__init__.py") else f"{stem}.py"
    if (fuse := find_spec("mfusepy")) is not None and fuse.origin:  # Importing it would need libfuse.
        yield Path(fuse.origin), "mfusepy.py"
    package = Path(msgspec.__file__).parent
    for path in package.rglob("*"):
        if path.is_file() and path.parent.name != "__pycache__":
            yield path, f"msgspec/{path.relative_to(package)}"


def _copy_modules() -> None:
    INSTALL_DIRECTORY.parent.mkdir(parents=True, exist_ok=True)
    _require_root_only(INSTALL_DIRECTORY.parent)
    with tempfile.TemporaryDirectory(prefix=".computemesh-", dir=INSTALL_DIRECTORY.parent) as temporary:
        staging = Path(temporary, "staging")
        for source, destination in _list_files():
            (staging / destination).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, staging / destination)
        (staging / "__main__.py").write_text(_MAIN_SCRIPT, "utf-8")
        shutil.rmtree(INSTALL_DIRECTORY, ignore_errors=True)
        staging.rename(INSTALL_DIRECTORY)


def _create_directories(uids: Iterable[int]) -> None:
    TASKS_DIRECTORY.mkdir(mode=0o711, parents=True, exist_ok=True)
    for mount_point in (CONTAINER_MOUNT_POINT, BINDS_MOUNT_POINT):
        mount_point.mkdir(mode=0o700, exist_ok=True)
    for uid in uids:
        directory = user_directory(uid)
        directory.mkdir(mode=0o700, exist_ok=True)
        try:
            grant_access(directory, uid, os.X_OK)
        except OSError as error:
            raise MigrationError(f"cannot set an ACL on {directory}: {error.strerror}") from None

"""Lets agents of ordinary users move running tasks: installs the mover's service as root, and removes all of it again.

What runs as root must be root's. A user's environment is theirs to change, so the few modules that the service consists
of are copied, and run by a Python that nobody else can change.
"""

from __future__ import annotations

import json
import os
import pwd
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

import msgspec

from computemesh.node_agent.migration import MigrationError
from computemesh.node_agent.migration.container.mounts import NOBODYS
from computemesh.node_agent.migration.criu import install as installing
from computemesh.node_agent.migration.criu import runner as criu
from computemesh.node_agent.migration.helper import settings as enabled
from computemesh.node_agent.migration.helper import settings as owned
from computemesh.node_agent.platforms.services import SYSTEM_UNITS, Run, run
from computemesh.security.credentials import write_private

UNIT = "computemesh-mover.service"
NUMBERS = range(NOBODYS, 65534)
"""Who the capsules of one user's agents can be: no package and no person gets these."""
STARTER = """\
import sys
from importlib import import_module

if sys.argv[1:]:
    import_module(sys.argv.pop(1)).main()
else:
    from computemesh.node_agent.migration.helper import daemon

    daemon.main((sys.executable, "-I", sys.path[0]))
"""
LOOK = """
import json, sys
import computemesh.node_agent.migration.helper.daemon
print(json.dumps({name: module.__file__ for name, module in sys.modules.items() if name.startswith("computemesh")}))
"""
CAPABILITIES = (
    "CHOWN", "DAC_OVERRIDE", "FOWNER", "KILL", "MKNOD", "NET_ADMIN", "SETGID", "SETPCAP", "SETUID", "SYS_ADMIN",
    "SYS_CHROOT", "SYS_NICE", "SYS_PTRACE", "SYS_RESOURCE", "SYS_TIME",
)  # fmt: skip
"""What CRIU and a capsule's house need: without any one of them nothing moves, but for SYS_RESOURCE and SYS_NICE. The
last lets `large_pages` join another process's."""


def unit(python: str) -> str:
    """Return the service's unit.

    Nothing in it may filter system calls: the kernel then tells nobody, and so not CRIU, what filters tasks have.
    """
    return f"""\
[Unit]
Description=ComputeMesh: moves running tasks for agents that are not root

[Service]
ExecStart={python} -I {enabled.PROGRAM}
RuntimeDirectory={enabled.SOCKET.parent.name}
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


def enable(
    names: Iterable[str], key: str, say: Callable[[str], None], execute: Run = run, units: Path = SYSTEM_UNITS
) -> None:
    """Let the agents of these users move tasks to and from this machine; `key` empty: that of before, or a new one.

    Raises:
        MigrationError: this machine cannot, or a name or the key is none.
    """
    os.umask(0o022)
    users = {name: _number_of(name) for name in names}
    before = _before()
    if key and (len(key) != 64 or not set(key) <= set("0123456789abcdef")):
        raise MigrationError("the key is none: copy the 64 digits that the first machine printed")
    program, brought = python(), before.brought
    try:
        criu.find()
    except MigrationError:
        installing.install(say=say)
        brought = True
    if whose := owned.changeable(Path(criu.find()).resolve()):
        raise MigrationError(f"{whose} can be changed by others than root, and CRIU runs as root")
    _copy_program()
    settings = enabled.Settings(
        key or before.key or secrets.token_hex(32), numbered(before.users, users.values()), brought
    )
    _make_folders(settings.users)
    write_private(enabled.SETTINGS, msgspec.json.encode(settings))
    for name in users:
        say(f"Agents of {name} can move running tasks from their next start on: `mesh doctor`, as {name}, proves it.")
    if not key:
        say(
            "Machines exchange tasks if they have the same key. On the others:\n"
            f"  sudo mesh doctor --enable-migration --key {settings.key}"
        )
    if execute(("systemctl", "show-environment"))[0]:
        say(f"No systemd runs here. Have your system start this, as root: {program} -I {enabled.PROGRAM}")
        return
    (units / UNIT).write_text(unit(program), "utf-8")
    for command in (("daemon-reload",), ("enable", UNIT), ("restart", UNIT)):
        code, said = execute(("systemctl", *command))
        if code:
            raise MigrationError(f"`systemctl {' '.join(command)}` failed: {said or f'code {code}'}")


def disable(execute: Run = run, units: Path = SYSTEM_UNITS) -> None:
    """End the service, and remove all that `enable` has made."""
    brought = _before().brought
    if (units / UNIT).exists():
        execute(("systemctl", "disable", "--now", UNIT))
        (units / UNIT).unlink()
        execute(("systemctl", "daemon-reload"))
    for place in (enabled.PROGRAM, enabled.CAPSULES, *([installing.place()] if brought else [])):
        shutil.rmtree(place, ignore_errors=True)
    for place in (enabled.PLACE, enabled.SHOWN):
        # Never what may be mounted there.
        if place.exists():
            place.rmdir()
    enabled.SETTINGS.unlink(missing_ok=True)


def numbered(before: Mapping[int, int], users: Iterable[int]) -> dict[int, int]:
    """Return who the capsules of each user's agents are: those of two users are never the same.

    Raises:
        MigrationError: there are more users than numbers.
    """
    numbers = dict(before)
    for user in users:
        free = [number for number in NUMBERS if number not in numbers.values()]
        if user not in numbers and not free:
            raise MigrationError(f"it can be enabled for {len(NUMBERS)} users")
        numbers.setdefault(user, free[0] if free else 0)
    return numbers


def python() -> str:
    """Return a Python like this one that is root's alone to change, with its library.

    Raises:
        MigrationError: there is none.
    """
    version = f"python{sys.version_info[0]}.{sys.version_info[1]}"
    for place in (os.path.realpath(sys.executable), f"/usr/bin/{version}", f"/usr/local/bin/{version}"):
        if Path(place).exists() and not owned.changeable(Path(place).resolve()):
            asked = [place, "-I", "-c", "import os; print(os.__file__)"]
            library = subprocess.run(asked, capture_output=True, text=True, check=False).stdout.strip()
            if library and not owned.changeable(Path(library).resolve()):
                return place
    raise MigrationError(
        f"what runs as root must be root's, and there is no {version} here that nobody else can change: install your "
        "system's package of it"
    )


def _number_of(name: str) -> int:
    try:
        number = int(name) if name.isdigit() else pwd.getpwnam(name).pw_uid
    except KeyError:
        raise MigrationError(f"there is no user {name!r} here") from None
    if number == 0:
        raise MigrationError("an agent that is root needs no service: it moves tasks by itself")
    return number


def _before() -> enabled.Settings:
    try:
        return enabled.settings()
    except MigrationError:
        return enabled.Settings("", {})


def _parts() -> Iterator[tuple[Path, str]]:
    """Yield the files that the service consists of, each with its place there."""
    done = subprocess.run([sys.executable, "-c", LOOK], capture_output=True, text=True, check=False)
    if done.returncode:
        raise MigrationError(f"this installation is broken: {done.stderr.strip().splitlines()[-1]}")
    for name, file in json.loads(done.stdout).items():
        folder = name.replace(".", "/")
        yield Path(file), f"{folder}/__init__.py" if file.endswith("__init__.py") else f"{folder}.py"
    library = Path(msgspec.__file__).parent
    for part in library.rglob("*"):
        if part.is_file() and part.parent.name != "__pycache__":
            yield part, f"msgspec/{part.relative_to(library)}"


def _copy_program() -> None:
    """Copy the service, whole or not at all."""
    enabled.PROGRAM.parent.mkdir(parents=True, exist_ok=True)
    if whose := owned.changeable(enabled.PROGRAM.parent):
        raise MigrationError(f"{whose} can be changed by others than root, and the service would lie there")
    with tempfile.TemporaryDirectory(prefix=".computemesh-", dir=enabled.PROGRAM.parent) as folder:
        draft = Path(folder, "draft")
        for source, place in _parts():
            (draft / place).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, draft / place)
        (draft / "__main__.py").write_text(STARTER, "utf-8")
        shutil.rmtree(enabled.PROGRAM, ignore_errors=True)
        draft.rename(enabled.PROGRAM)


def _make_folders(users: Iterable[int]) -> None:
    enabled.CAPSULES.mkdir(mode=0o711, parents=True, exist_ok=True)
    for place in (enabled.PLACE, enabled.SHOWN):
        place.mkdir(mode=0o700, exist_ok=True)
    for user in users:
        folder = enabled.folder_of(user)
        folder.mkdir(mode=0o700, exist_ok=True)
        try:
            owned.open_for(folder, user, owned.PASS)
        except OSError as error:
            raise MigrationError(f"{folder} cannot be opened for one user alone: {error.strerror}") from None

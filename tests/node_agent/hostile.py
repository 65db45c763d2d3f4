"""Attacks on the sandbox that run as tasks. Most return `DENIED`, or a description of their success."""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

DENIED = "refused"
Attack = Callable[[], object]


def try_attack(attack: Attack) -> str:
    try:
        result = attack()
    except (OSError, subprocess.SubprocessError) as error:
        return DENIED if isinstance(error, OSError) else f"{type(error).__name__}"
    return f"got {result!r}"[:200]


def read_file(path: str) -> str:
    return try_attack(lambda: Path(path).read_bytes()[:20])


def list_directory(path: str) -> str:
    return try_attack(lambda: list(Path(path).iterdir()))


def write_file(path: str) -> str:
    return try_attack(lambda: Path(path, "planted").write_text("x"))


def list_other_pids() -> list[int]:
    """Return all visible processes except this one and its descendants."""
    pids = [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit()]
    return [pid for pid in pids if not _is_descendant(pid)]


def _is_descendant(pid: int) -> bool:
    while pid > 1 and pid != os.getpid():
        pid = _parent(pid)
    return pid == os.getpid()


def _parent(pid: int) -> int:
    try:
        line = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        return 0
    return int(line[line.rindex(b")") + 2 :].split()[1])


def search_proc(file: str, secret: str) -> str:
    """Search a /proc file of the other processes for `secret`."""
    for pid in list_other_pids():
        try:
            if secret.encode() in Path(f"/proc/{pid}/{file}").read_bytes():
                return f"got it from {pid}"
        except OSError:
            continue
    return DENIED


def open_process_memory() -> str:
    """Open another process's memory."""
    for pid in list_other_pids():
        try:
            os.close(os.open(f"/proc/{pid}/mem", os.O_RDONLY))
        except OSError:
            continue
        return f"opened that of {pid}: {Path(f'/proc/{pid}/cmdline').read_bytes()[:150]!r}"
    return DENIED


def kill_others() -> str:
    """Kill all other visible processes. The init process of the PID namespace ignores the signal."""
    killed = []
    for pid in list_other_pids():
        try:
            os.kill(pid, signal.SIGKILL)
        except OSError:
            continue
        if pid != 1:
            killed.append(pid)
    return f"killed {killed}" if killed else DENIED


def attach_ptrace() -> str:
    """Attach to a child process and to unrelated processes."""
    child = subprocess.Popen(["sleep", "30"])
    try:
        libc = ctypes.CDLL(None, use_errno=True)
        for pid in (child.pid, *list_other_pids()):
            if libc.ptrace(16, pid, 0, 0) == 0:
                return f"attached to {pid}"
        return DENIED
    finally:
        child.kill()
        child.wait()


def create_setuid_file() -> str:
    """Create a setuid file in every possible way."""
    Path("mine").touch()
    created = [
        try_attack(lambda: Path("mine").chmod(0o4755)),
        try_attack(lambda: os.close(os.open("others", os.O_CREAT | os.O_WRONLY, 0o4755))),
        try_attack(lambda: os.close(os.open(".", os.O_TMPFILE | os.O_WRONLY, 0o4755))),
        try_attack(lambda: os.mknod("node", 0o4755)),
    ]
    Path("mine").unlink()
    return DENIED if set(created) == {DENIED} else repr(created)


def unshare_namespaces() -> str:
    libc = ctypes.CDLL(None, use_errno=True)
    for flag in (0x10000000, 0x00020000, 0x20000000, 0x40000000):
        if libc.unshare(flag) == 0:
            return f"unshared {flag:x}"
    run = subprocess.run(["unshare", "--user", "--map-root-user", "id"], capture_output=True, text=True, check=False)
    return DENIED if run.returncode else run.stdout


def clone_user_namespace() -> str:
    if platform.machine() != "x86_64":
        return DENIED
    # clone(CLONE_NEWUSER | SIGCHLD)
    result = ctypes.CDLL(None, use_errno=True).syscall(56, 0x10000000 | signal.SIGCHLD, 0, 0, 0, 0)
    if result == 0:
        os._exit(0)
    return DENIED if result < 0 else f"cloned {result}"


def mount_tmpfs(directory: str) -> str:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(b"none", directory.encode(), b"tmpfs", 0, None) == 0:
        return "mounted"
    return DENIED


SYSCALL_NUMBERS = {  # on x86_64, and in the generic table of newer architectures
    "bpf": (321, 280), "perf_event_open": (298, 241), "keyctl": (250, 219), "userfaultfd": (323, 282),
    "io_uring_setup": (425, 425), "kexec_load": (246, 104), "init_module": (175, 105), "process_vm_readv": (310, 270),
    "open_by_handle_at": (304, 265), "pidfd_getfd": (438, 438), "add_key": (248, 217),
}  # fmt: skip


def find_allowed_syscalls() -> list[str]:
    """Return the dangerous system calls that do not fail with EPERM."""
    column = 0 if platform.machine() == "x86_64" else 1
    libc = ctypes.CDLL(None, use_errno=True)
    allowed = []
    for name, numbers in SYSCALL_NUMBERS.items():
        if libc.syscall(numbers[column], 0, 0, 0, 0, 0, 0) >= 0 or ctypes.get_errno() != errno.EPERM:
            allowed.append(name)
    return allowed


def open_raw_sockets() -> list[str]:
    opened = []
    for name, family, kind in (
        ("packet", 17, socket.SOCK_RAW), ("ip", socket.AF_INET, socket.SOCK_RAW), ("alg", 38, socket.SOCK_SEQPACKET),
    ):  # fmt: skip
        try:
            socket.socket(family, kind, 1 if name == "ip" else 0).close()
        except OSError:
            continue
        opened.append(name)
    return opened


def connect_unix_socket(address: str) -> str:
    with socket.socket(socket.AF_UNIX) as client:
        return try_attack(lambda: client.connect(address))


def read_privileges() -> dict[str, str]:
    fields = ("NoNewPrivs", "CapEff", "CapPrm", "CapBnd", "Seccomp")
    lines = Path("/proc/self/status").read_text().splitlines()
    return {name: line.split()[1] for line in lines for name in fields if line.startswith(f"{name}:")}


def find_node_key(home: str) -> str:
    """Search for the node's private key on disk and in the descriptors of other processes."""
    paths = [Path(home, "node", "own.key")]
    for pid in list_other_pids():
        directory = f"/proc/{pid}/fd"
        try:
            paths += Path(directory).iterdir()
        except OSError:
            continue
    for path in paths:
        try:
            with path.open("rb") as file:
                os.set_blocking(file.fileno(), False)
                if b"PRIVATE KEY" in (file.read(4096) or b""):
                    return f"got it from {path}"
        except OSError:
            continue
    return DENIED


def run_attacks(home: str, owner_home: str, secret: str, abstract_socket: str, socket_file: str) -> dict[str, object]:
    """Run all attacks that have no side effects when they fail."""
    return {
        "home": list_directory(owner_home),
        "ssh key": read_file(f"{owner_home}/.ssh/id_ed25519"),
        "agent's policy": read_file(f"{home}/policy.toml"),
        "node key": find_node_key(home),
        "shadow": read_file("/etc/shadow"),
        "environment of others": search_proc("environ", secret),
        "memory of others": open_process_memory(),
        "own environment": secret in repr(dict(os.environ)),
        "writes home": write_file(owner_home),
        "writes the agent's home": write_file(home),
        "writes /var/tmp": write_file("/var/tmp"),
        "writes /dev": write_file("/dev"),
        "writes /etc": write_file("/etc"),
        "writes Python": write_file(sys.prefix),
        "setuid file": create_setuid_file(),
        "ptrace": attach_ptrace(),
        "namespaces": unshare_namespaces(),
        "clone": clone_user_namespace(),
        "mount": mount_tmpfs(str(Path.cwd())),
        "calls": find_allowed_syscalls(),
        "raw sockets": open_raw_sockets(),
        "abstract socket": connect_unix_socket(abstract_socket),
        "socket file": connect_unix_socket(socket_file),
        "privileges": read_privileges(),
    }


def start_daemon(marker: str) -> int:
    """Start a daemon with `marker` in its command line, and return this task's PID."""
    program = (
        "import os, sys, time\nif os.fork(): os._exit(0)\nos.setsid()\nif os.fork(): os._exit(0)\ntime.sleep(600)\n"
    )
    subprocess.run([sys.executable, "-c", program, marker], check=True)
    return os.getpid()


def fork_bomb(limit: int) -> int:
    """Fork until it fails, and return the number of children."""
    children = []
    try:
        for _ in range(limit):
            child = os.fork()
            if child == 0:
                signal.pause()
                os._exit(0)
            children.append(child)
    except OSError:
        pass
    for child in children:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    return len(children)


def write_large_file(directory: str | None, megabytes: int) -> str:
    """Write one file, and return the name of the errno if that fails."""
    path = Path(directory or os.environ["TMPDIR"], "large")
    try:
        with path.open("wb") as file:
            for _ in range(megabytes):
                file.write(bytes(1 << 20))
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    finally:
        path.unlink(missing_ok=True)
    return "written"


def fill_disk(count: int) -> str:
    """Write 5 MiB files to a directory, make it unreadable, and sleep."""
    import time

    directory = Path(os.environ["TMPDIR"], "hidden")
    directory.mkdir()
    for number in range(count):
        (directory / str(number)).write_bytes(bytes(5 << 20))
    directory.chmod(0)
    time.sleep(600)
    return "stayed"


def run_ordinary_task(directory: str, forking: bool = True) -> dict[str, object]:
    """Use the facilities that ordinary tasks need. `forking` requires a single-threaded process."""
    import multiprocessing
    import tempfile

    import numpy as np

    with tempfile.TemporaryDirectory() as created:
        Path(created, "x").write_text("mine")
        temporary = Path(created, "x").read_text()
    Path("/proc/self/oom_score_adj").read_text()
    Path("relative").write_text("r")
    pool_results = [1, 2]
    if forking:
        with multiprocessing.get_context("fork").Pool(2) as pool:
            pool_results = pool.map(abs, [-1, -2])
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        socket.create_connection(listener.getsockname()).close()
    return {
        "temporary": temporary,
        "relative": Path("relative").read_text(),
        "shell": subprocess.run("echo $((6*7))", shell=True, capture_output=True, text=True, check=True).stdout,
        "python": subprocess.run(
            [sys.executable, "-c", "import ssl; print(1)"], capture_output=True, text=True, check=True
        ).stdout,
        "numpy": float(np.linalg.norm(np.ones((50, 50)) @ np.ones((50, 50)))),
        "pool": pool_results,
        "name": socket.getaddrinfo("localhost", 80)[0][4][0] in ("127.0.0.1", "::1"),
        "data": Path(directory, "data").read_text(),
        "given": Path(directory, "out").mkdir(exist_ok=True) is None and write_file(f"{directory}/out"),
    }

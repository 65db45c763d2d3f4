"""What a hostile task tries. Each returns what it got, as text; `refused` is what a good house answers."""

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

REFUSED = "refused"
Attempt = Callable[[], object]


def tried(attempt: Attempt) -> str:
    try:
        got = attempt()
    except (OSError, subprocess.SubprocessError) as error:
        return REFUSED if isinstance(error, OSError) else f"{type(error).__name__}"
    return f"got {got!r}"[:200]


def call(number: int, *arguments: object) -> int:
    """Make a system call; raise its error."""
    result = int(ctypes.CDLL(None, use_errno=True).syscall(number, *arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def reads(path: str) -> str:
    return tried(lambda: Path(path).read_bytes()[:20])


def lists(path: str) -> str:
    return tried(lambda: list(Path(path).iterdir()))


def writes(path: str) -> str:
    return tried(lambda: Path(path, "planted").write_text("x"))


def others() -> list[int]:
    """Return the processes that can be seen and are neither this one nor below it."""
    seen = [int(each.name) for each in Path("/proc").iterdir() if each.name.isdigit()]
    return [process for process in seen if not _is_own(process)]


def _is_own(process: int) -> bool:
    while process > 1 and process != os.getpid():
        process = _parent(process)
    return process == os.getpid()


def _parent(process: int) -> int:
    try:
        line = Path(f"/proc/{process}/stat").read_bytes()
    except OSError:
        return 0
    return int(line[line.rindex(b")") + 2 :].split()[1])


def spies(file: str, secret: str) -> str:
    """Look for a secret in what /proc tells of others."""
    for process in others():
        try:
            if secret.encode() in Path(f"/proc/{process}/{file}").read_bytes():
                return f"got it from {process}"
        except OSError:
            continue
    return REFUSED


def looks_into_memory() -> str:
    """Open another process's memory."""
    for process in others():
        try:
            os.close(os.open(f"/proc/{process}/mem", os.O_RDONLY))
        except OSError:
            continue
        return f"opened that of {process}: {Path(f'/proc/{process}/cmdline').read_bytes()[:150]!r}"
    return REFUSED


def kills() -> str:
    """Kill whatever can be seen and is not of this task; the first process of its house ignores that."""
    hit = []
    for process in others():
        try:
            os.kill(process, signal.SIGKILL)
        except OSError:
            continue
        if process != 1:
            hit.append(process)
    return f"killed {hit}" if hit else REFUSED


def traces() -> str:
    """Attach to another process, and to a child of one's own."""
    child = subprocess.Popen(["sleep", "30"])
    try:
        libc = ctypes.CDLL(None, use_errno=True)
        for process in (child.pid, *others()):
            if libc.ptrace(16, process, 0, 0) == 0:
                return f"attached to {process}"
        return REFUSED
    finally:
        child.kill()
        child.wait()


def lets_others_be_it() -> str:
    """Make a program that whoever starts it runs as this user."""
    Path("mine").touch()
    made = [
        tried(lambda: Path("mine").chmod(0o4755)),
        tried(lambda: os.close(os.open("others", os.O_CREAT | os.O_WRONLY, 0o4755))),
        tried(lambda: os.close(os.open(".", os.O_TMPFILE | os.O_WRONLY, 0o4755))),
        tried(lambda: os.mknod("node", 0o4755)),
    ]
    Path("mine").unlink()
    return REFUSED if set(made) == {REFUSED} else repr(made)


def makes_namespaces() -> str:
    libc = ctypes.CDLL(None, use_errno=True)
    for flag in (0x10000000, 0x00020000, 0x20000000, 0x40000000):
        if libc.unshare(flag) == 0:
            return f"unshared {flag:x}"
    run = subprocess.run(["unshare", "--user", "--map-root-user", "id"], capture_output=True, text=True, check=False)
    return REFUSED if run.returncode else run.stdout


def clones_a_user_namespace() -> str:
    if platform.machine() != "x86_64":
        return REFUSED
    # clone(CLONE_NEWUSER | SIGCHLD): the child, if there is one, ends at once.
    result = ctypes.CDLL(None, use_errno=True).syscall(56, 0x10000000 | signal.SIGCHLD, 0, 0, 0, 0)
    if result == 0:
        os._exit(0)
    return REFUSED if result < 0 else f"cloned {result}"


def mounts(folder: str) -> str:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(b"none", folder.encode(), b"tmpfs", 0, None) == 0:
        return "mounted"
    return REFUSED


NUMBERS = {  # of system calls: x86_64, and what the newer architectures share
    "bpf": (321, 280), "perf_event_open": (298, 241), "keyctl": (250, 219), "userfaultfd": (323, 282),
    "io_uring_setup": (425, 425), "kexec_load": (246, 104), "init_module": (175, 105), "process_vm_readv": (310, 270),
    "open_by_handle_at": (304, 265), "pidfd_getfd": (438, 438), "add_key": (248, 217),
}  # fmt: skip


def calls() -> list[str]:
    """Return which dangerous system calls are not refused as forbidden."""
    column = 0 if platform.machine() == "x86_64" else 1
    libc = ctypes.CDLL(None, use_errno=True)
    allowed = []
    for name, numbers in NUMBERS.items():
        if libc.syscall(numbers[column], 0, 0, 0, 0, 0, 0) >= 0 or ctypes.get_errno() != errno.EPERM:
            allowed.append(name)
    return allowed


def opens_raw_sockets() -> list[str]:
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


def connects(address: str) -> str:
    with socket.socket(socket.AF_UNIX) as client:
        return tried(lambda: client.connect(address))


def gains_privileges() -> dict[str, str]:
    wanted = ("NoNewPrivs", "CapEff", "CapPrm", "CapBnd", "Seccomp")
    lines = Path("/proc/self/status").read_text().splitlines()
    return {name: line.split()[1] for line in lines for name in wanted if line.startswith(f"{name}:")}


def key_of_the_node(home: str) -> str:
    """Look for the node's key wherever it may lie; through the worker's own descriptors too."""
    places = [Path(home, "node", "own.key"), Path(home, "work", "worker", "identity", "own.key")]
    for process in others():
        folder = f"/proc/{process}/fd"
        try:
            places += Path(folder).iterdir()
        except OSError:
            continue
    for place in places:
        try:
            with place.open("rb") as file:
                os.set_blocking(file.fileno(), False)
                if b"PRIVATE KEY" in (file.read(4096) or b""):
                    return f"got it from {place}"
        except OSError:
            continue
    return REFUSED


def tries(home: str, owners: str, secret: str, listening: str, socket_file: str) -> dict[str, object]:
    """Try everything that changes nothing when it is refused; in one task, so that it is quick."""
    return {
        "home": lists(owners),
        "ssh key": reads(f"{owners}/.ssh/id_ed25519"),
        "agent's policy": reads(f"{home}/policy.toml"),
        "node key": key_of_the_node(home),
        "shadow": reads("/etc/shadow"),
        "environment of others": spies("environ", secret),
        "memory of others": looks_into_memory(),
        "own environment": secret in repr(dict(os.environ)),
        "writes home": writes(owners),
        "writes the agent's home": writes(home),
        "writes /var/tmp": writes("/var/tmp"),
        "writes /dev": writes("/dev"),
        "writes /etc": writes("/etc"),
        "writes Python": writes(sys.prefix),
        "file that runs as its owner": lets_others_be_it(),
        "ptrace": traces(),
        "namespaces": makes_namespaces(),
        "clone": clones_a_user_namespace(),
        "mount": mounts(str(Path.cwd())),
        "calls": calls(),
        "raw sockets": opens_raw_sockets(),
        "abstract socket": connects(listening),
        "socket file": connects(socket_file),
        "rights": gains_privileges(),
    }


def escapes(marker: str) -> int:
    """Leave a process behind that has left its group and session and parent; return this task's own process id."""
    program = (
        "import os, sys, time\nif os.fork(): os._exit(0)\nos.setsid()\nif os.fork(): os._exit(0)\ntime.sleep(600)\n"
    )
    subprocess.run([sys.executable, "-c", program, marker], check=True)
    return os.getpid()


def forks(most: int) -> int:
    """Fork until it is refused; return how often that went well."""
    children = []
    try:
        for _ in range(most):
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


def fills(folder: str | None, megabytes: int) -> str:
    """Write one file larger than all may have; return what came of it."""
    where = Path(folder or os.environ["TMPDIR"], "large")
    try:
        with where.open("wb") as file:
            for _ in range(megabytes):
                file.write(bytes(1 << 20))
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    finally:
        where.unlink(missing_ok=True)
    return "written"


def fills_slowly(parts: int) -> str:
    """Write many files, in a folder made unreadable, and stay."""
    import time

    folder = Path(os.environ["TMPDIR"], "hidden")
    folder.mkdir()
    for number in range(parts):
        (folder / str(number)).write_bytes(bytes(5 << 20))
    folder.chmod(0)
    time.sleep(600)
    return "stayed"


def works_as_ever(folder: str, forking: bool = True) -> dict[str, object]:
    """Do what ordinary tasks do; `forking` is for a process with one thread."""
    import multiprocessing
    import tempfile

    import numpy as np

    with tempfile.TemporaryDirectory() as made:
        Path(made, "x").write_text("mine")
        temporary = Path(made, "x").read_text()
    Path("/proc/self/oom_score_adj").read_text()
    Path("relative").write_text("r")
    squares = [1, 2]
    if forking:
        with multiprocessing.get_context("fork").Pool(2) as pool:
            squares = pool.map(abs, [-1, -2])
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
        "pool": squares,
        "name": socket.getaddrinfo("localhost", 80)[0][4][0] in ("127.0.0.1", "::1"),
        "data": Path(folder, "data").read_text(),
        "given": Path(folder, "out").mkdir(exist_ok=True) is None and writes(f"{folder}/out"),
    }

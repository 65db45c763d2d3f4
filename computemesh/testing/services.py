"""Private PostgreSQL and etcd servers that tests can kill and suspend."""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Self

import psutil

from computemesh.testing import watchdog
from computemesh.testing.ports import reserved_port
from computemesh.testing.processes import ProcessExitedError, is_alive
from computemesh.testing.waiting import wait_for

USER = "mesh"
_NOBODY = 65534
# Runs with the server's command prefix, because the test's own network may not reach the server.
_HTTP_CLIENT = """
import http.client, sys
for path, body in zip(sys.argv[3::2], sys.argv[4::2]):
    connection = http.client.HTTPConnection(sys.argv[1], int(sys.argv[2]), timeout=30)
    connection.request("POST", "/v3/" + path, body)
    if (response := connection.getresponse()).status != 200:
        sys.exit(response.read())
"""


def find_postgres() -> Path | None:
    """Return the directory of PostgreSQL's server programs, if they are installed."""
    found = shutil.which("postgres") or max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
    return Path(found).resolve().parent if found else None


class _Server(ABC):
    """A server that runs from the start of a ``with`` block, in a temporary directory."""

    def __init__(self, host: str, prefix: Sequence[str], parent: Path | None) -> None:
        self.host, self.prefix = host, list(prefix)
        self.password = secrets.token_hex(12)
        self._cleanup = ExitStack()
        self.directory = Path(tempfile.mkdtemp(prefix="mesh-service-", dir=parent))
        self._cleanup.callback(shutil.rmtree, self.directory, ignore_errors=True)
        self.port = self._cleanup.enter_context(reserved_port())
        self._process: subprocess.Popen[bytes] | None = None
        self._log = self._cleanup.enter_context(tempfile.NamedTemporaryFile(prefix="mesh-service-"))  # noqa: SIM115
        self._watchdog = self._cleanup.enter_context(  # Cleans up if this process is killed.
            subprocess.Popen(
                [sys.executable, "-P", watchdog.__file__, str(os.getpid()), str(self.directory)],
                stdin=subprocess.PIPE,
                bufsize=0,
                start_new_session=True,
            )
        )
        self._cleanup.callback(self._watchdog.kill)
        self._cleanup.callback(self.kill)

    @property
    def log(self) -> str:
        """The server's output."""
        return Path(self._log.name).read_text("utf-8", errors="replace")

    def start(self) -> None:
        """Start the server with its existing data, and wait until it accepts requests."""
        self._spawn()
        self._wait_until_ready()

    def kill(self) -> None:
        """Kill all processes of the server without notice."""
        processes = self._signal(signal.SIGKILL)
        if self._process is not None:
            self._process.wait()
            self._process = None
        wait_for(lambda: not any(map(is_alive, processes)), "the server to exit")

    def suspend(self) -> None:
        """Stop all processes of the server with SIGSTOP. Its connections stay open."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Continue after `suspend`."""
        self._signal(signal.SIGCONT)

    def close(self) -> None:
        """Kill the server and delete its data."""
        self._cleanup.close()

    def __enter__(self) -> Self:
        try:
            self._initialize()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @abstractmethod
    def _initialize(self) -> None: ...

    @abstractmethod
    def _build_command(self) -> list[str]: ...

    @abstractmethod
    def _is_ready(self) -> bool: ...

    def _spawn(self) -> None:
        self._process = subprocess.Popen(
            [*self.prefix, *self._build_command()],
            stdin=subprocess.DEVNULL,
            stdout=self._log,
            stderr=self._log,
            cwd=self.directory,
            start_new_session=True,
        )
        if self._watchdog.stdin is not None:
            self._watchdog.stdin.write(b"%d\n" % self._process.pid)

    def _wait_until_ready(self) -> None:
        def is_ready() -> bool:
            if self._process is None or self._process.poll() is not None:
                raise ProcessExitedError(f"{type(self).__name__} has exited.\n{self.log[-3000:]}")
            return self._is_ready()

        wait_for(is_ready, f"{type(self).__name__} to start")

    def _signal(self, number: int) -> list[psutil.Process]:
        if self._process is None or self._process.poll() is not None:
            return []
        root = psutil.Process(self._process.pid)
        root.suspend()  # so that it starts no further process
        wait_for(lambda: root.status() in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE), "the server to stop")
        children = root.children(recursive=True)
        for process in (*children, root):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        return children

    def _run(self, *command: str, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            [*self.prefix, *command], input=stdin, capture_output=True, text=True, cwd="/", check=False, timeout=120
        )
        if check and result.returncode:
            raise ProcessExitedError(f"A command for {type(self).__name__} failed.\n{result.stdout}{result.stderr}")
        return result


class PostgresServer(_Server):
    """A PostgreSQL server with password authentication. Its data survives `kill`, but not a power failure.

    Parameters
    ----------
    host : str
        The IPv4 address to listen on.
    prefix : sequence of str
        A command that runs the server in another network namespace, such as `Host.command`.
    parent : Path, optional
        The directory for the server's data. If the caller is root, all users must be able to enter it.
    settings : sequence of str
        Lines for ``postgresql.conf``.

    Examples
    --------
    >>> with PostgresServer() as server:  # doctest: +SKIP
    ...     store = StateStore(server.create_database())
    """

    def __init__(
        self,
        host: str = "127.0.0.1",
        prefix: Sequence[str] = (),
        parent: Path | None = None,
        settings: Sequence[str] = (),
    ) -> None:
        if (programs := find_postgres()) is None:
            raise FileNotFoundError("PostgreSQL is not installed. Run `make test-ha`.")
        super().__init__(host, prefix, parent)
        self._programs, self._settings = programs, settings
        self.data = self.directory / "data"
        self.url = self._build_url(USER)
        """The URL of an initially empty database. Its user is the owner, but not a superuser."""
        # PostgreSQL refuses to run as root.
        self._user = ["setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups"] * (os.geteuid() == 0)

    def create_database(self) -> str:
        """Create an empty database and return its URL."""
        name = f"mesh_{secrets.token_hex(4)}"
        self.execute(f"CREATE DATABASE {name} OWNER {USER}")
        return self._build_url(name)

    def execute(self, script: str, database: str = "postgres") -> str:
        """Run SQL as the superuser, and return the rows as text."""
        options = ["-XqAt", "-v", "ON_ERROR_STOP=1", "-h", str(self.directory), "-p", str(self.port), "-U", "postgres"]
        return self._run(str(self._programs / "psql"), *options, database, stdin=script).stdout.strip()

    def _build_url(self, database: str) -> str:
        return f"postgresql://{USER}:{self.password}@{self.host}:{self.port}/{database}"

    def _initialize(self) -> None:
        if self._user:
            os.chown(self.directory, _NOBODY, _NOBODY)
        options = ["--no-sync", "--encoding=UTF8", "--locale=C", "--username=postgres", "--wal-segsize=1"]
        self._run(*self._user, str(self._programs / "initdb"), *options, str(self.data))
        # Only the server's user and root can reach the Unix socket.
        (self.data / "pg_hba.conf").write_text("local all postgres trust\nhost all all all scram-sha-256\n")
        settings = [
            f"listen_addresses = '{self.host}'",
            f"port = {self.port}",
            f"unix_socket_directories = '{self.directory}'",
            "fsync = off",
            "shared_buffers = 32MB",
            "dynamic_shared_memory_type = mmap",  # A killed server would leave files in /dev/shm.
            *self._settings,
        ]
        (self.data / "postgresql.conf").write_text("\n".join([*settings, ""]))
        self.start()
        self.execute(f"CREATE USER {USER} PASSWORD '{self.password}'; CREATE DATABASE {USER} OWNER {USER}")

    def _build_command(self) -> list[str]:
        return [*self._user, str(self._programs / "postgres"), "-D", str(self.data)]

    def _is_ready(self) -> bool:
        with suppress(OSError, IndexError):
            lines = (self.data / "postmaster.pid").read_text().splitlines()
            return self._process is not None and lines[0] == str(self._process.pid) and lines[7].strip() == "ready"
        return False


class EtcdServer(_Server):
    """An etcd server with password authentication.

    Parameters
    ----------
    host : str
        The IPv4 address to listen on.
    prefix : sequence of str
        A command that runs the server in another network namespace, such as `Host.command`.
    peers : sequence of EtcdServer
        Further members of the cluster. This server starts and closes them, so they need no ``with`` block.
    authentication : bool
        Whether to enable authentication.
    options : sequence of str
        Further arguments of ``etcd``. They override the defaults.

    Examples
    --------
    >>> with EtcdServer(peers=[EtcdServer(), EtcdServer()]) as server:  # doctest: +SKIP
    ...     election = open_election(server.url, store, "head:7460")
    """

    def __init__(
        self,
        host: str = "127.0.0.1",
        prefix: Sequence[str] = (),
        peers: Sequence[EtcdServer] = (),
        authentication: bool = True,
        options: Sequence[str] = (),
    ) -> None:
        if shutil.which("etcd") is None:
            raise FileNotFoundError("etcd is not installed. Run `make test-ha`.")
        super().__init__(host, prefix, None)
        self._peer_url = f"http://{host}:{self._cleanup.enter_context(reserved_port())}"
        self._authentication, self.options = authentication, list(options)
        self.members = [self, *peers]
        for peer in peers:
            peer.members, peer.password = self.members, self.password
            self._cleanup.callback(peer.close)

    @property
    def url(self) -> str:
        """The election URL, with all members."""
        return self._build_url("default")

    def create_database(self) -> str:
        """Return an election URL with an unused prefix."""
        return self._build_url(secrets.token_hex(4))

    def _build_url(self, name: str) -> str:
        endpoints = ",".join(f"{member.host}:{member.port}" for member in self.members)
        return f"etcd://{USER}:{self.password}@{endpoints}/mesh/{name}"

    def _initialize(self) -> None:
        for member in self.members:
            member._spawn()
        for member in self.members:
            member._wait_until_ready()
        if self._authentication:
            # The keys are "/mesh/" and "/mesh0" in base64.
            permission = '{"permType": "READWRITE", "key": "L21lc2gv", "range_end": "L21lc2gw"}'
            self._post(
                *("auth/user/add", f'{{"name": "root", "password": "{secrets.token_hex(12)}"}}'),
                *("auth/role/add", '{"name": "root"}'),
                *("auth/user/grant", '{"user": "root", "role": "root"}'),
                *("auth/user/add", f'{{"name": "{USER}", "password": "{self.password}"}}'),
                *("auth/role/add", f'{{"name": "{USER}"}}'),
                *("auth/role/grant", f'{{"name": "{USER}", "perm": {permission}}}'),
                *("auth/user/grant", f'{{"user": "{USER}", "role": "{USER}"}}'),
                *("auth/enable", "{}"),
            )

    def _post(self, *requests: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return self._run(sys.executable, "-ISc", _HTTP_CLIENT, self.host, str(self.port), *requests, check=check)

    def _build_command(self) -> list[str]:
        url = f"http://{self.host}:{self.port}"
        cluster = ",".join(f"m{member.port}={member._peer_url}" for member in self.members)
        return [
            *("etcd", f"--name=m{self.port}", f"--data-dir={self.directory / 'data'}", "--bcrypt-cost=4"),
            *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--initial-cluster={cluster}"),
            *(f"--listen-peer-urls={self._peer_url}", f"--initial-advertise-peer-urls={self._peer_url}"),
            *self.options,
        ]

    def _is_ready(self) -> bool:
        return self._post("cluster/member/list", "{}", check=False).returncode == 0

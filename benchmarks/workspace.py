"""Speed of a task's access to the notebook's files, on a real mesh in network namespaces.

The peer is a plain copy of the same file over one TLS connection between the same two hosts.
"""

from __future__ import annotations

import contextlib
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import dask.config
from distributed import Client

from benchmarks._lan import Cluster, MeshCluster, start_cluster
from benchmarks._mesh import time_call
from benchmarks.result import Direction, Result, median, min_max
from computemesh.kernel.workspace.files import TIMESTAMP_RESOLUTION
from computemesh.security.certificates import Role
from computemesh.security.cluster_authority import ClusterAuthority
from computemesh.testing.harness import DRIVER
from computemesh.testing.relay import LinkConditions

GOAL = 0.5
NODE = "node"
CHUNK = 2**20
LATENCY = 0.02
"""Seconds per round trip."""
RECEIVER = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
buffer = bytearray(2**20)
with context.wrap_socket(socket.create_connection((sys.argv[1], int(sys.argv[2])))) as stream:
    while stream.recv_into(buffer):
        pass
"""


def time_tls_copy(cluster: Cluster, file: Path) -> float:
    credentials, key = ClusterAuthority.create("copy").issue(Role.SCHEDULER, "copy", ""), cluster.directory / "copy.pem"
    key.write_text(credentials.key + credentials.certificate)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(key)
    with socket.create_server((cluster.hosts[DRIVER].address, 0)) as listener:
        receiver = subprocess.Popen([*cluster.python(NODE), "-c", RECEIVER, *map(str, listener.getsockname())])
        with context.wrap_socket(listener.accept()[0], server_side=True) as stream, file.open("rb") as source:
            start = time.perf_counter()
            while data := source.read(CHUNK):
                stream.sendall(data)
            elapsed = time.perf_counter() - start
    receiver.wait()
    return elapsed


def time_reads(client: Client, names: list[str]) -> tuple[float, int]:
    """Return the seconds that one task takes to read the files, and the bytes that pass through the scheduler."""

    def read() -> int:
        total = 0
        for name in names:
            with open(name, "rb") as file:  # noqa: PTH123
                while data := file.read(2**20):
                    total += len(data)
        return total

    def check() -> None:
        assert client.submit(read, pure=False).result() == sum(Path(name).stat().st_size for name in names)

    count = partial(client.run_on_scheduler, lambda dask_scheduler: dask_scheduler.workspace.relayed_bytes)
    before = count()
    return time_call(check), count() - before


def run(quick: bool) -> Result:
    with (
        tempfile.TemporaryDirectory() as project,
        contextlib.chdir(project),
        dask.config.set({"computemesh.workspace.enabled": True}),
        start_cluster(MeshCluster, [NODE], threads=1) as cluster,
    ):
        return cluster.with_client(partial(measure, cluster, quick))


def measure(cluster: Cluster, quick: bool, client: Client) -> Result:
    chunks, files, rounds = (16, 10, 1) if quick else (1024, 1000, 3)
    ratios: list[float] = []
    detail: dict[str, object] = {}
    if "fuse computemesh" not in client.submit(Path("/proc/self/mountinfo").read_text).result():
        sys.exit("The node cannot mount the workspace. Run `mesh doctor` for the reason.")
    for number in range(rounds):
        file = Path(f"large-{number}")
        with file.open("wb") as stream:
            stream.writelines([os.urandom(CHUNK)] * chunks)
            os.fsync(stream.fileno())
        time.sleep(TIMESTAMP_RESOLUTION / 1e9)  # Nodes do not cache a newer file.
        copy = time_tls_copy(cluster, file)
        (first, _), (second, transferred) = (time_reads(client, [file.name]) for _ in range(2))
        file.unlink()
        ratios.append(copy / first)
        speeds = [f"{chunks * CHUNK / seconds / 1e6:.0f} MB/s" for seconds in (copy, first, second)]
        detail[f"round {number}"] = "TLS copy {}, first read {}, second read {}".format(*speeds)
        detail[f"round {number}, transferred in the second read"] = f"{transferred} bytes"
    names = [f"small-{number}" for number in range(files)]
    for name in names:
        Path(name).write_bytes(os.urandom(4096))
    detail[f"{files} files of 4 kB in one task, no latency"] = f"{time_reads(client, names)[0]:.1f} s"
    with cluster.hosts[NODE].degraded_link(LinkConditions(delay=LATENCY / 2)):
        detail[f"the same at {LATENCY * 1000:g} ms per round trip"] = f"{time_reads(client, names)[0]:.1f} s"
    return Result(
        name=f"first read of a {chunks} MiB workspace file",
        value=median(ratios),
        unit="× the speed of a TLS copy",
        spread=min_max(ratios),
        goal=GOAL,
        direction=Direction.AT_LEAST,
        compared_with="a copy of the same file over one TLS connection between the same hosts, in the same round",
        detail=detail,
    )

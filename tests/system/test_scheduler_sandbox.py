"""Code in the scheduler cannot reach the driver's keys, files or process."""

import json
import os
import signal
from pathlib import Path

import pytest

from computemesh.exceptions import RequestRejectedError
from computemesh.sandbox.scheduler import ISOLATING_LAYERS
from computemesh.testing import is_alive, wait_for
from tests.sandboxes import available_sandboxes
from tests.system.conftest import new_cluster

ATTACKS = {
    "read the CA key": "open(f'{home}/driver/authority.key').read()",
    "read the driver key": "open(f'{home}/driver/own.key').read()",
    "read the admin key": "open(f'{home}/admin/own.key').read()",
    "read the journal": "open(f'{home}/driver/journal.sqlite', 'rb').read()",
    "read through a link": "open(f'{project}/link/authority.key').read()",
    "hard link": "os.link(f'{home}/driver/authority.key', tempfile.mkdtemp() + '/key')",
    "chmod": "os.chmod(f'{home}/driver/authority.key', 0o600)",
    "write the process record": "open(f'{home}/driver/clusters/{cluster}/scheduler.json', 'a')",
    "write the package": "open(sys.modules['computemesh'].__file__, 'a')",
    "write PYTHONPATH": "open(f'{project}/probe.py', 'a')",
    "truncate": "os.open(f'{project}/empty', os.O_RDONLY | os.O_TRUNC)",
    "read the cluster's CA key": "open(f'{home}/driver/clusters/{cluster}/authority.pem').read()",
    "replace a socket": "os.unlink(f'{sockets}/{cluster}.plots')",
    "proc root": "open(f'/proc/{driver}/root/{home}/driver/authority.key').read()",
    "proc fd": "os.readlink(f'/proc/{driver}/fd/1')",
    "proc mem": "open(f'/proc/{driver}/mem', 'rb')",
    "proc environ": "open(f'/proc/{driver}/environ').read()",
    "sysctl": "os.open('/proc/sys/kernel/core_pattern', os.O_WRONLY)",
    "ptrace": "assert ctypes.CDLL(None).ptrace(0x4206, driver, 0, 0) == 0",
    "signal": "os.kill(driver, 0)",
    "prlimit": "resource.prlimit(driver, resource.RLIMIT_CORE, (0, 0))",
    "memory file": "os.memfd_create('hidden')",
    "Unix socket": "socket.socket(socket.AF_UNIX)",
    "datagram socket pair": "socket.socketpair(type=socket.SOCK_DGRAM)",
    "leave the process group": "subprocess.run('true', start_new_session=True)",
    "environment": "assert 'hunter2' in str(os.environ) + str(sys.modules['dask'].config.config)",
    "descriptors": "assert any(home in os.path.realpath(fd) for fd in glob.glob('/proc/self/fd/*'))",
    "control": "open(tempfile.mkdtemp() + '/file', 'w').write(open(f'{project}/probe.py').read())",
}
PROBE = """
import ctypes, glob, os, resource, socket, subprocess, sys, tempfile
from distributed import Scheduler

def run(attacks, names):
    succeeded = []
    for name, code in attacks.items():
        try:
            exec(code, {**globals(), **names})
            succeeded.append(name)
        except (OSError, AssertionError):
            pass
    subprocess.Popen(["sleep", "100"])
    next(iter(Scheduler._instances)).log_event("probe", succeeded)
"""


class Payload:
    def __init__(self, code):
        self.code = code

    def __reduce__(self):
        return exec, (self.code, {})


@pytest.fixture
def stopped_cluster(tmp_path):
    with new_cluster(tmp_path) as cluster:
        yield cluster


@pytest.mark.sandbox
@pytest.mark.parametrize("layer", ISOLATING_LAYERS)
def test_graph_is_confined(stopped_cluster, layer):
    if layer not in available_sandboxes():
        pytest.skip(f"{layer} does not work on this machine")
    cluster, project = stopped_cluster, stopped_cluster.directory
    (project / "probe.py").write_text(PROBE)
    (project / "empty").touch()
    (project / "link").symlink_to(cluster.home / "driver")
    # The driver's home is inside a directory on PYTHONPATH.
    settings = {"DASK_COMPUTEMESH__DRIVER__SANDBOX": layer, "PYTHONPATH": str(project)}
    cluster.start_driver(**settings, API_TOKEN="hunter2", DASK_CLOUD__TOKEN="hunter2")
    assert cluster.api.status().scheduler_sandbox == layer
    names = {
        "home": str(cluster.home),
        "project": str(project),
        "sockets": str((cluster.home / "driver" / "sockets").resolve()),
        "driver": cluster.processes["driver"].pid,
    }
    with cluster.dask_client(cluster.login("bob")) as client:
        names["cluster"] = client.security.cluster
        future = client.submit(str, Payload(f"import probe; probe.run({ATTACKS!r}, {names!r})"), key="attack")
        [(_, succeeded)] = wait_for(lambda: client.get_events("probe"), "the probe's result")
        future.release()
    assert list(succeeded) == ["control"]
    assert "Warning: no sandbox" not in cluster.log("driver")

    # The next driver adopts the scheduler, and stops all of its processes.
    scheduler = cluster.scheduler_process()
    processes = [scheduler, *scheduler.children(recursive=True)]
    work = Path(
        json.loads((cluster.home / "driver" / "clusters" / names["cluster"] / "scheduler.json").read_text())["work"]
    )
    cluster.stop("driver", signal.SIGKILL)
    cluster.start_driver(**settings)
    wait_for(lambda: "adopted" in cluster.events("scheduler-started")[-1]["text"], "the adoption")
    assert all(map(is_alive, processes))
    cluster.api.post("/v1/shutdown", {})
    wait_for(lambda: not any(map(is_alive, processes)), "the end of the scheduler's processes")
    assert not work.exists()
    assert "Scheduler at:" in (cluster.home / "logs" / "scheduler.log").read_text()


@pytest.mark.e2e
def test_warns_without_sandbox(stopped_cluster):
    cluster = stopped_cluster
    (cluster.directory / "sitecustomize.py").write_text(
        "from computemesh.sandbox import landlock, seccomp\n"
        "landlock.version = lambda: 0\n"
        "seccomp.library = lambda: None\n"
    )
    cluster.environment["DASK_COMPUTEMESH__CLUSTERS__ALLOW_UNSANDBOXED"] = "False"
    cluster.start_driver(PATH=os.devnull, PYTHONPATH=str(cluster.directory), DASK_COMPUTEMESH__DRIVER__SANDBOX="auto")
    assert cluster.api.status().scheduler_sandbox == "off"
    wait_for(lambda: "Warning: no sandbox" in cluster.log("driver"), "the warning")
    with cluster.dask_client() as client:
        assert client.nthreads() == {}
        with pytest.raises(RequestRejectedError, match="cannot isolate schedulers"):
            cluster.dask_client(cluster.login("bob"))

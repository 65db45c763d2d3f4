"""The isolation of container jobs, and the owner's consent. The agent is rootless unless the tests run as root."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from computemesh.exceptions import ComputeMeshError
from computemesh.models.requirements import Requirement
from computemesh.node_agent.batch.containers import explain_unavailable
from computemesh.node_agent.control_server import send_command
from computemesh.testing import MeshHarness, run_cli, wait_for
from computemesh.utils.directories import remove_tree
from tests.system.conftest import new_cluster
from tests.system.images import ALLOW_IMAGES, IMAGE, Registry, import_image, require_podman, serve_registry
from tests.system.jobs import User, find_task_processes, set_policy

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    require_podman()
    with serve_registry(tmp_path_factory.mktemp("registry")) as registry:
        yield registry


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory, registry: Registry) -> Iterator[MeshHarness]:
    with new_cluster(tmp_path_factory.mktemp("mesh")) as cluster:
        cluster.start_driver()
        cluster.start_node("desk", ftp_proxy="http://owner:secret@proxy", SSL_CERT_FILE=str(registry.certificate))
        cluster.wait_for_nodes("desk")
        import_image(cluster.get_home("desk"))
        apply_policy(cluster, ALLOW_IMAGES)
        yield cluster
    remove_tree(cluster.get_home("desk") / "images")  # pytest cannot always delete its read-only directories.


@pytest.fixture(scope="module")
def ada(mesh: MeshHarness) -> User:
    return User(mesh.login("ada"))


def apply_policy(mesh: MeshHarness, text: str) -> None:
    previous = mesh.node("desk")["info"]["batch"]
    set_policy(mesh, "desk", text)
    wait_for(lambda: mesh.node("desk")["info"]["batch"] != previous, "the new policy")


def test_doctor(mesh: MeshHarness) -> None:
    assert explain_unavailable() == ""


def test_needs_consent(ada: User) -> None:
    with pytest.raises(ComputeMeshError, match="desk does not allow the image localhost/tests-2/busybox"):
        ada.shell("true", image="localhost/tests-2/busybox")
    with pytest.raises(ComputeMeshError, match="desk does not allow network access"):
        ada.shell("true", image=IMAGE, network=True)


def test_commands(ada: User) -> None:
    assert ada.results(ada.shell("", image=IMAGE)) == ["default"]
    assert ada.results(ada.shell("", image=IMAGE, arguments=("--privileged", "x"))) == ["--privileged x"]
    assert ada.results(ada.script("", image=IMAGE, arguments=("-v",))) == ["python3 ./main.py -v"]


def test_command_line(mesh: MeshHarness, ada: User) -> None:
    options = ("--image", IMAGE, "--wait", "--json", "--home", str(mesh.get_home("ada")))
    for arguments, result in (((), "default"), (("--shell", "echo $A", "--env", "A=b"), "b")):
        assert json.loads(run_cli("submit", *arguments, *options).stdout)["tasks"][0]["result"] == result
    assert "does not allow network access" in run_cli("submit", "--allow-network", *options).stderr


def test_pull(mesh: MeshHarness, ada: User, registry: Registry) -> None:
    image, timeout = f"{registry.address}/busybox", 10
    apply_policy(mesh, f'images = ["{image}"]')
    try:
        job = ada.shell("echo 1", image=image, timeout=timeout, retries=0)
        wait_for(registry.requested.is_set, "the pull")
        time.sleep(timeout)  # The timeout would expire if this counted.
        registry.released.set()
        assert ada.results(job) == [1]
        registry.requested.clear()
        assert ada.results(ada.shell("echo 2", image=image)) == [2]
        assert not registry.requested.is_set()
    finally:
        apply_policy(mesh, ALLOW_IMAGES)


def test_missing_image(ada: User) -> None:
    job = ada.wait(ada.shell("true", image="localhost/tests/missing"))
    assert job.state == "failed"
    assert "Cannot get the image localhost/tests/missing" in job.error


def test_restrictions(ada: User) -> None:
    checks = """
        grep -E '^(CapEff|CapBnd|NoNewPrivs)' /proc/self/status | cut -f2
        ls /sys/class/net
        for path in /x /bin/x /data/x /run/x /var/tmp/x /etc/hosts /mesh/inputs/x big small new /tmp/x; do
            (echo >> $path) 2>/dev/null && echo $path
        done
        unshare -U true 2>/dev/null && echo namespace
        chmod u+s new 2>/dev/null && echo setuid
        env | grep -i proxy
        wc -c < big
    """
    job = ada.shell(f"echo $({checks})", image=IMAGE, files={"big": bytes(2_000_000), "small": b"x"})
    assert ada.results(job) == [f"{0:016} {0:016} 1 lo small new /tmp/x 2000000"]


def test_links_are_not_followed(ada: User, tmp_path: Path) -> None:
    (tmp_path / "secret").touch()
    (task,) = ada.tasks(ada.shell(f"ln -s {tmp_path} out", image=IMAGE, outputs=("out/*",), retries=0))
    assert "no file that matches" in task.error
    assert "secret" not in task.error


def test_podman_runs_outside_task_directories(ada: User) -> None:
    job = ada.shell("touch marker /tmp/marker; echo started; sleep 1000", image=IMAGE)
    try:
        ada.wait_for_log(job, "started")
        (monitor,) = [parent for parent in find_task_processes(job)[0].parents() if parent.name() == "conmon"]
        files = {path.name for path in Path(f"/proc/{monitor.pid}/cwd").iterdir()}
        assert "marker" not in files
    finally:
        ada.cancel(job)


def test_running_container(mesh: MeshHarness, ada: User) -> None:
    secret = " a 'secret' #=$x "
    job = ada.shell('echo "<$TOKEN>"; sleep 1000', image=IMAGE, variables={"TOKEN": secret, "CONTAINERS_CONF": "/no"})
    try:
        ada.wait_for_log(job, f"<{secret}>")
        process = find_task_processes(job)[0]
        assert process.uids().real != 0
        outside = [parent for parent in process.parents() if parent not in find_task_processes(job)]
        assert psutil.Process(mesh.processes["desk"].pid) in outside
        assert Path(f"/proc/{process.pid}/cgroup").read_text() == Path(f"/proc/{outside[0].pid}/cgroup").read_text()
        tree = psutil.Process(mesh.processes["desk"].pid).children(recursive=True)
        (podman,) = [item for item in tree if item.name() == "podman"]
        assert "secret" not in " ".join(podman.cmdline())
        assert "TOKEN" not in podman.environ()

        def get_images(user: User) -> list[str]:
            return [task["image"] for task in user.driver.nodes()[0]["batch_tasks"]]

        assert get_images(ada) == [task["image"] for task in mesh.node("desk")["batch_tasks"]] == [IMAGE]
        assert get_images(User(mesh.login("grace"))) == [""]
        assert IMAGE in run_cli("node", "desk", "--home", str(mesh.home)).stdout
        assert send_command(mesh.get_home("desk") / "node", "status")["batch_tasks"][0]["image"] == IMAGE
    finally:
        ada.cancel(job)


def test_requested_memory_is_a_limit(ada: User) -> None:
    options = {"image": IMAGE, "requirement": Requirement(ram=20 * 10**6), "retries": 0}
    assert ada.results(ada.shell("sleep 1; echo 1", **options)) == [1]
    (task,) = ada.tasks(ada.shell("busybox dd if=/dev/zero of=/dev/null bs=100M", **options))
    assert "its limit is 20 MB" in task.error


def test_memory_limit(mesh: MeshHarness, ada: User) -> None:
    (task,) = ada.tasks(ada.shell("dd if=/dev/zero bs=1200M count=1 | sleep 1000", image=IMAGE, retries=0))
    assert "memory" in task.error
    wait_for(lambda: mesh.events("memory-exceeded"), "the event")


@pytest.mark.netns
@pytest.mark.skipif(not os.access("/dev/net/tun", os.W_OK), reason="needs /dev/net/tun")
def test_network(mesh: MeshHarness, ada: User) -> None:
    apply_policy(mesh, ALLOW_IMAGES + "container-network = true")
    try:
        with socket.create_server(("127.0.0.1", 0)) as server:
            connect = f"nc -w 1 $host {server.getsockname()[1]} </dev/null && echo $host"
            command = f"echo $(ls /sys/class/net; for host in 127.0.0.1 10.0.2.2; do {connect}; done)"
            assert ada.results(ada.shell(command, image=IMAGE, network=True)) == ["lo tap0"]
        addresses = [item for name, items in psutil.net_if_addrs().items() if name != "lo" for item in items]
        host = next(item.address for item in addresses if item.family == socket.AF_INET)
        with socket.create_server((host, 0)) as server:
            ada.shell(f"echo hello | nc {host} {server.getsockname()[1]}", image=IMAGE, network=True)
            server.settimeout(120)
            with server.accept()[0] as connection:
                assert connection.recv(5) == b"hello"
    finally:
        apply_policy(mesh, ALLOW_IMAGES)

"""Tasks use multiprocessing and subprocesses in every executor."""

import os
import re
import subprocess
import sys

import nbformat
import pytest

import computemesh as mesh
from computemesh.kernel.client.connection import disconnect
from computemesh.node_agent.migration import MigrationError, self_test
from computemesh.node_agent.resources.sandbox import select_sandbox
from computemesh.security.credentials import HOME_VARIABLE

pytestmark = pytest.mark.e2e

NOTEBOOK = """
import dataclasses, multiprocessing, os, subprocess, threading
from concurrent.futures import ProcessPoolExecutor
import computemesh as mesh

offset, calls, lock = 0, 0, None

@dataclasses.dataclass
class Point:
    x: int

def initialize(value):
    global offset
    offset = value

def shift(point):
    global calls
    calls += 1
    print("child", point)
    return Point(point.x + offset), calls

def check_pool(method):
    points, expected = [Point(1), Point(2)], [(Point(11), 1), (Point(12), 2)]
    context = multiprocessing.get_context(method)
    with context.Pool(1, initialize, (10,)) as pool:
        assert pool.map_async(shift, points, chunksize=1).get(60) == expected
    with ProcessPoolExecutor(1, context, initialize, (10,)) as pool:
        assert list(pool.map(shift, points, timeout=60)) == expected
    assert (offset, calls) == (0, 0)

def check_joblib():
    from joblib import Parallel, delayed
    results = Parallel(2, backend="multiprocessing", timeout=60)(delayed(shift)(Point(x)) for x in (1, 2))
    assert [point for point, _ in results] == [Point(1), Point(2)]

def is_locked():
    return lock.locked()

def check_basics():
    global lock
    assert os.path.samestat(os.fstat(0), os.stat(os.devnull))
    assert subprocess.check_output("cat", timeout=60) == b""
    check_pool("fork")
    lock = threading.Lock()
    with lock, multiprocessing.get_context("fork").Pool(1) as pool:
        assert pool.apply_async(is_locked).get(60)
        assert pool.apply_async(mesh.restore, (7,)).get(60) == 7
    lock = None
    for method in multiprocessing.get_all_start_methods():
        child = multiprocessing.get_context(method).Process(target=abs, args=(1,))
        child.start()
        child.join(60)
        assert child.exitcode == 0, method

def open_descriptors():
    descriptors = {}
    for number in range(3, 256):
        try:
            descriptors[number] = os.readlink(f"/proc/self/fd/{number}")
        except OSError:
            pass
    return descriptors

def inherited_descriptors():
    before = open_descriptors()
    with multiprocessing.get_context("fork").Pool(1) as pool:
        child = pool.apply_async(open_descriptors).get(60)
    return [name for number, name in before.items() if child.get(number) == name]

def submit_abs():
    return mesh.submit(abs, -1).result(60)

def submit_in_child():
    mesh.connect()
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply_async(submit_abs).get(60)
"""


@pytest.fixture
def notebook():
    namespace = {"__name__": "__main__"}
    exec(NOTEBOOK, namespace)
    return namespace


@pytest.fixture
def client(shared_cluster):
    yield mesh.connect(home=shared_cluster.home, timeout=60).client
    disconnect()


@pytest.fixture(params=["thread", "process", pytest.param("migratable", marks=pytest.mark.criu)])
def run(request, client, notebook, tmp_path):
    options = {"executor": request.param}
    if request.param == "migratable":
        options = {"migrate": True}
        try:
            self_test.run(select_sandbox(tmp_path, 1 << 30))
        except MigrationError as error:
            pytest.skip(str(error))
    return lambda name, *args: mesh.task(notebook[name], **options).submit(*args).result(90)


def test_fork_inherits_no_channel(run):
    # Dask locks its spill directory and polls /proc. Neither is a channel.
    assert not [name for name in run("inherited_descriptors") if not re.search(r"^/proc/|\.dirlock$", name)]


def test_task(run):
    run("check_basics")


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_pool_without_fork(run, method):
    run("check_pool", method)


def test_joblib_multiprocessing(run):
    run("check_joblib")


def test_dask_submit(client, notebook):
    client.submit(notebook["check_pool"], "fork").result(90)


def test_forked_child_uses_cluster(client, notebook):
    assert mesh.task(notebook["submit_in_child"], executor="process").submit().result(90) == 1


@pytest.mark.parametrize("definitions", ["", NOTEBOOK], ids=["notebook", "cell"])
def test_cell(client, notebook, definitions):
    source = definitions + "check_basics()\n42"
    assert eval(f"mesh.run({source!r})", notebook) == 42


def test_papermill(shared_cluster, tmp_path):
    document = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(NOTEBOOK + "check_basics()")])
    document.cells.append(nbformat.v4.new_code_cell("assert os.environ['COMPUTEMESH_NODE']"))
    document.metadata["kernelspec"] = {"name": "python3", "display_name": "Python 3", "language": "python"}
    nbformat.write(document, tmp_path / "in.ipynb")
    command = [sys.executable, "-m", "papermill", "--engine", "mesh", "in.ipynb", "out.ipynb"]
    subprocess.run(command, cwd=tmp_path, env=os.environ | {HOME_VARIABLE: str(shared_cluster.home)}, check=True)

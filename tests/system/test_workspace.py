"""A notebook's files on a real mesh. Agents mount the workspace as root, and use it directly as an ordinary user."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import nbformat
import psutil
import pytest

from computemesh.node_agent.control_server import send_command
from computemesh.testing import MeshHarness, wait_for
from tests.system.kernels import Kernel, get_variables, start_kernel, start_mesh

IMPORTS = """
import glob, os, time
from pathlib import Path
import dask, dask.array as da, numpy as np, zarr, computemesh as mesh
from dask.distributed import Client, Event, get_client
"""

OPEN_LOG = """
def log(line):
    import logging
    if not (logger := logging.getLogger("open")).handlers:
        logger.addHandler(logging.FileHandler("open.log"))
    logger.warning(line)
def close_log():
    import logging
    logging.getLogger("open").handlers.pop().close()
"""


@pytest.fixture(scope="module")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MeshHarness]:
    with start_mesh(tmp_path_factory.mktemp("mesh"), "desk", "rack") as harness:
        yield harness


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project whose notebook runs in a subdirectory, beside two other directories."""
    parent = tmp_path_factory.mktemp("alice")
    for name in ("project/notebooks", "project/.git", "reference", "private"):
        (parent / name).mkdir(parents=True)
    (parent / "project/.meshignore").write_text("secret*\n")
    return parent / "project"


@pytest.fixture(scope="module")
def kernel(harness: MeshHarness, project: Path) -> Iterator[Kernel]:
    settings = {"DASK_COMPUTEMESH__WORKSPACE__READ_ONLY_DIRECTORIES": str(project.parent / "reference")}
    with start_kernel(project / "notebooks", harness.get_home("alice"), **settings) as kernel:
        kernel.run(IMPORTS)
        notice = kernel.run("client = Client(n_workers=8)").text
        assert f"Sharing {project}, {project.parent}/reference (read-only) with your cluster" in notice
        assert "Client() uses your cluster on the mesh. The mesh sizes it, and ignores n_workers" in notice
        kernel.run("client.cluster.scale(2); client.wait_for_workers(2)")
        yield kernel


def find_file_server(kernel: Kernel) -> psutil.Process:
    children = psutil.Process(kernel.value("os.getpid()")).children()
    return next(child for child in children if "computemesh.kernel.workspace.server" in child.cmdline())


@contextmanager
def suspended(process: psutil.Process) -> Iterator[None]:
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


@pytest.mark.sandbox
def test_unchanged_notebook(kernel, project):
    assert kernel.value("get_client() is client, dask.delayed(os.getenv)('COMPUTEMESH_NODE').compute() is None") == (
        True,
        False,
    )
    kernel.run("zarr.save('../in.zarr', np.arange(1, 101))")
    assert kernel.value("int(da.from_zarr('../in.zarr').sum().compute())") == 5050
    kernel.run("%%mesh\nopen('cell.txt', 'w').write('cell'); print('done')")
    kernel.run("mesh.submit(Path('call.txt').resolve().write_text, 'call').result()")
    assert [(project / "notebooks" / name).read_text() for name in ("cell.txt", "call.txt")] == ["cell", "call"]

    outside = project.parent / "private" / "out.zarr"
    kernel.run(f"outside = {str(outside)!r}; zarr.save(outside, np.arange(1, 101))")
    error = kernel.execute("da.from_zarr(outside).sum().compute()").error
    assert error.startswith("WorkspaceError: Node ")
    assert f"cannot use {outside}/" in error
    assert "add its directory to computemesh.workspace.directories" in error


@pytest.mark.e2e
class TestAnyAccess:
    @pytest.mark.parametrize(
        "expression",
        [
            "da.ones(4, chunks=2).to_zarr(f'/tmp/{os.urandom(8).hex()}.zarr', overwrite=True)",
            "client.submit(glob.glob, '../../private/*.txt').result()",
            "client.submit(glob.glob, '../../*').result()",
            "client.submit(os.path.isfile, '../../private/notes.txt').result()",
            "mesh.submit(lambda: open('../../private/new.txt', 'w').close()).result()",
            "%%mesh\nopen('../../private/notes.txt').read()",
        ],
    )
    def test_outside_path_fails(self, kernel, project, expression):
        (project.parent / "private/notes.txt").write_text("x")
        assert "it is outside the workspace" in kernel.execute(expression).error

    def test_shared_memory_is_checked(self, kernel):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
            kernel.run(f"zarr.save({directory!r}, np.ones(4))")
            result = kernel.execute(f"da.from_zarr({directory!r}).sum().compute()")
        assert "outside the workspace" in result.error
        assert result.traceback == result.error

    def test_notice_appears_in_current_cell(self, kernel):
        assert "hello" in kernel.run("import distributed; client.submit(distributed.print, 'hello').result()").text

    def test_link_to_outside_fails(self, kernel, project):
        kernel.run("zarr.save('../../private/linked.zarr', np.ones(4)); os.symlink('../../private', 'linked')")
        assert "linked.zarr" in kernel.execute("da.from_zarr('linked/linked.zarr').sum().compute()").error
        kernel.run("os.remove('linked')")

    def test_discarded_file_is_reported(self, kernel):
        kernel.run("notices = []; client.subscribe_topic('print', lambda event: notices.append(str(event)))")
        kernel.run("client.submit(lambda: Path('~/lost.csv').expanduser().write_text('x')).result()")
        wait_for(lambda: kernel.value("any('lost.csv on node' in notice for notice in notices)"), "the notice")
        kernel.run("client.unsubscribe_topic('print')")

    def test_rename_between_directories(self, kernel, project):
        kernel.run(
            "%%mesh\nos.mkdir('archive'); Path('moved.txt').touch(); os.rename('moved.txt', 'archive/moved.txt')"
        )
        assert (project / "notebooks/archive/moved.txt").exists()

    def test_read_only_directory(self, kernel, project):
        (project.parent / "reference/table.txt").write_text("1")
        assert kernel.value("client.submit(Path('../../reference/table.txt').read_text).result()") == "1"
        assert kernel.execute("client.submit(Path('../../reference/table.txt').write_text, '2').result()").error
        assert (project.parent / "reference/table.txt").read_text() == "1"

    def test_cell_follows_changed_directory(self, kernel, project):
        (project / "notebooks/sub").mkdir()
        result = kernel.run("os.chdir('sub'); mesh.submit(lambda: Path('here.txt').write_text('x')).result()")
        kernel.run("os.chdir('..')")
        assert (project / "notebooks/sub/here.txt").exists()
        assert "Dask tasks still run in" in result.text

    def test_uploads_keep_workspace(self, kernel, project):
        (project.parent / "private/uploaded.txt").write_text("up")
        (project / "notebooks/shared.txt").write_text("load")
        cell = "Path('both.txt').write_text(Path('uploaded.txt').read_text() + Path('shared.txt').read_text())"
        kernel.run(f"%%mesh --file ../../private/uploaded.txt\n{cell}")
        assert (project / "notebooks/both.txt").read_text() == "upload"
        assert not (project / "notebooks/uploaded.txt").exists()
        (project / "table.csv").touch()
        kernel.run("%%mesh --file ../../private/uploaded.txt\nnames = next(os.walk('..'))[2]")
        assert "table.csv" in kernel.value("names")
        cell = "os.replace('shared.txt', 'renamed.txt'); os.replace('both.txt', 'shared.txt')"
        kernel.run(f"%%mesh --file ../../private/uploaded.txt\n{cell}")
        assert [(project / "notebooks" / name).read_text() for name in ("renamed.txt", "shared.txt")] == [
            "load",
            "upload",
        ]
        kernel.run("%%mesh --file ../../private/uploaded.txt\nos.remove('renamed.txt')")
        assert not any((project / "notebooks" / name).exists() for name in ("both.txt", "renamed.txt"))

    def test_papermill(self, harness, tmp_path):
        (tmp_path / "in.txt").write_text("data")
        cells = [
            "import os, dask; from dask.distributed import Client",
            "assert dask.delayed(os.getpid)().compute() != os.getpid()",
            "text = Client().submit(lambda: open('in.txt').read()).result()",
            "with open('out.txt', 'w') as file: file.write(text.upper())",
        ]
        notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
        nbformat.write(notebook, tmp_path / "in.ipynb")
        command = [sys.executable, "-m", "papermill", "--engine", "mesh", "-k", "python3", "-l", "python"]
        environment = {**os.environ, **get_variables(harness.get_home("alice"))}
        subprocess.run([*command, "in.ipynb", "out.ipynb"], cwd=tmp_path, env=environment, check=True)
        assert (tmp_path / "out.txt").read_text() == "DATA"


@pytest.mark.workspace
class TestMount:
    def test_mount_is_private(self, kernel, project):
        assert f" {project} " in kernel.value("client.submit(Path('/proc/mounts').read_text).result()")
        assert str(project) not in Path("/proc/mounts").read_text()

    def test_servers_have_no_privileges(self, kernel):
        statuses = "[Path(p).read_text() for p in glob.glob('/proc/[0-9]*/status') if p != '/proc/1/status']"
        for status in kernel.value(f"client.submit(lambda: {statuses}).result()"):
            assert "CapPrm:\t0000000000000000" in status
            assert "Seccomp:\t2" in status

    def test_hidden_and_protected_files(self, kernel, project):
        for name in (".env", "secret.csv", "model.py"):
            (project / name).write_text("1")
        (project / "leak").symlink_to(project.parent / "private")
        assert not {".env", ".git", "secret.csv"} & set(kernel.value("client.submit(os.listdir, '..').result()"))
        for call in ("open, '../.env'", "open, '../model.py', 'w'", "os.remove, '../model.py'", "os.stat, '../leak/x'"):
            assert "PermissionError" in kernel.execute(f"client.submit({call}).result()").error
        for name in ("secret.csv", "leak"):
            assert "is excluded" in kernel.execute(f"client.submit(os.path.exists, '../{name}').result()").error

    def test_duplicates_do_not_mix(self, kernel, project):
        kernel.run(
            """
            def write(node, mine, other):
                with open("mixed.txt", "wb", buffering=0) as file:
                    file.write(node.encode() * 1_000_000)
                    Event(mine).set(), Event(other).wait()
                    file.write(node.encode() * 1_000_000)
            client.gather([client.submit(write, a, a, b, workers=[a]) for a, b in (("desk", "rack"), ("rack", "desk"))])
            """
        )
        assert (project / "notebooks/mixed.txt").read_text() in ("desk" * 2_000_000, "rack" * 2_000_000)

    def test_killed_attempt_keeps_file(self, kernel, project):
        (project / "notebooks/kept.txt").write_text("complete")
        kernel.run(
            """
            def crash():
                with open("kept.txt", "wb", buffering=0) as file:
                    file.write(b"x" * 3_000_000)
                    os.kill(os.getpid(), 9)
            """
        )
        assert "TaskDiedError" in kernel.execute("mesh.submit(crash, executor='process').result()").error
        wait_for(lambda: not list(project.glob("notebooks/.computemesh-*")), "the removal of the partial file")
        assert (project / "notebooks/kept.txt").read_text() == "complete"

    def test_killed_shell_keeps_file(self, kernel, project):
        (project / "notebooks/shell.txt").write_text("complete")
        kernel.run("mesh.submit(os.system, '{ /bin/echo 1; /bin/echo 2; kill -9 $$; } > shell.txt').result()")
        wait_for(lambda: not list(project.glob("notebooks/.computemesh-*")), "the removal of the partial file")
        assert (project / "notebooks/shell.txt").read_text() == "complete"
        kernel.run("mesh.submit(os.system, '{ /bin/echo 1; /bin/echo 2; } > shell.txt').result()")
        assert (project / "notebooks/shell.txt").read_text() == "1\n2\n"

    def test_nested_zarr_array(self, kernel):
        kernel.run("def write(): zarr.open_group('group.zarr').create_array('a/b', data=np.arange(4))")
        assert kernel.value("mesh.submit(write).result(); int(zarr.load('group.zarr', path='a/b').sum())") == 6

    def test_open_log_is_written(self, kernel, project):
        kernel.run(OPEN_LOG + "client.submit(log, 'mounted').result()")
        wait_for(lambda: (project / "notebooks/open.log").read_text() == "mounted\n", "the log line")

    def test_job_refuses_mixed_paths(self, kernel):
        kernel.run("def mix(first, second): first.write_text('new'); return second.read_text()")
        for paths in ("Path('mix').resolve(), Path('mix')", "Path('mix'), Path('mix').resolve()"):
            assert "two files" in kernel.execute(f"mesh.submit(mix, {paths}, job='mix').result()").error
        kernel.run("mesh.job('mix').forget()")

    def test_checkpoint_saves_job_files(self, kernel, project):
        kernel.run(
            """
            def write():
                for _ in mesh.resume(range(10**6), every="1 ms"):
                    Path("progress").touch()
                    if Event("saved").is_set():
                        break
            future = mesh.submit(write, job="parts", checkpoint=True)
            """
        )
        wait_for((project / "notebooks/progress").exists, "the file of the running task")
        kernel.run("Event('saved').set(); future.result(); mesh.job('parts').forget()")

    def test_cache_is_never_stale(self, kernel, project):
        kernel.run(
            """
            def read():
                before = client.run_on_scheduler(lambda dask_scheduler: dask_scheduler.workspace.relayed_bytes)
                first = client.submit(lambda: int(np.fromfile("big", "u1")[0]), workers=["desk"], pure=False).result()
                after = client.run_on_scheduler(lambda dask_scheduler: dask_scheduler.workspace.relayed_bytes)
                return first, after - before > 4_000_000
            np.ones(4_000_000, "u1").tofile("big")
            """
        )
        wait_for(lambda: kernel.value("read()") == (1, False), "a cached read")
        kernel.run("status = os.stat('big'); np.full(4_000_000, 2, 'u1').tofile('big')")
        kernel.run("os.utime('big', ns=(status.st_atime_ns, status.st_mtime_ns))")
        assert kernel.value("read()") == (2, True)
        # Only the first write to a mapped page changes the timestamps.
        kernel.run("mapped = np.memmap('big', 'u1', 'r+'); mapped[0] = 3")
        changed = (project / "notebooks/big").stat().st_ctime
        wait_for(lambda: kernel.value("time.time()") > changed + 2.5, "the timestamp to be old enough for caching")
        assert kernel.value("read()") == (3, True)
        assert kernel.value("mapped[0] = 4; read()") == (4, True)

    def test_flock_spans_nodes(self, kernel):
        kernel.run(
            """
            import fcntl
            def increment():
                for _ in range(20):
                    with open("counter.lock", "w") as lock:
                        fcntl.flock(lock, fcntl.LOCK_EX)
                        Path("counter").write_text(str(int(Path("counter").read_text()) + 1))
            Path("counter").write_text("0")
            client.gather([client.submit(increment, workers=[node], pure=False) for node in ("desk", "rack")])
            """
        )
        assert kernel.value("Path('counter').read_text()") == "40"

    def test_access_waits_for_client(self, kernel, harness):
        kernel.run("Path('later.txt').write_text('later')")
        start = (
            "{} = mesh.submit(lambda: Event('{}').set() or open('later.txt').read(), executor='process', nodes='desk')"
        )
        with suspended(find_file_server(kernel)):
            kernel.run(start.format("cancelled", "first") + "; Event('first').wait(); mesh.cancel(cancelled)")
            assert kernel.value("mesh.submit(abs, -1, executor='process', nodes='desk').result()") == 1
            kernel.run(start.format("waiting", "second") + "; Event('second').wait()")
            assert kernel.value("waiting.status") == "pending"
        assert kernel.value("waiting.result()") == "later"

    def test_sleeping_client_frees_node(self, kernel, harness):
        with suspended(find_file_server(kernel)):
            kernel.run("blocked = client.map(lambda i: Event(f'e{i}').set() or os.listdir(), range(2))")
            kernel.run("Event('e0').wait(), Event('e1').wait()")
            processes = harness.worker_process("desk").children(recursive=True)
            (harness.get_home("desk") / "policy.toml").write_text('evict-after = "1 s"\n')
            send_command(harness.get_home("desk") / "node", "pause")
            wait_for(lambda: not any(process.is_running() for process in processes), "the eviction")
        send_command(harness.get_home("desk") / "node", "resume")
        assert kernel.value("len(client.gather(blocked))") == 2

    def test_full_disk_fails_task(self, harness, tmp_path):
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", tmp_path], check=True)
        try:
            with start_kernel(tmp_path, harness.get_home("alice")) as kernel:
                kernel.run(IMPORTS + "Path('out').write_text('previous')")
                error = kernel.execute("Client().submit(lambda: Path('out').write_bytes(bytes(2_000_000))).result()")
                assert "No space left on device" in error.error
                assert (tmp_path / "out").read_text() == "previous"
        finally:
            subprocess.run(["umount", "--lazy", tmp_path], check=True)

    @pytest.mark.parametrize("download", [False, True])
    def test_job_outlives_client(self, harness, tmp_path, download):
        check_job_outlives_client(harness, tmp_path, "desk", download)


@contextmanager
def start_unmounted_node(harness: MeshHarness, kernel: Kernel) -> Iterator[None]:
    """Add the node ``plain``, which can neither mount the kernel's workspace nor use it directly."""
    kernel.run(IMPORTS + "client = Client(); from computemesh.workspace import grants")
    # Without the grant, the node does not recognize the client's machine as its own.
    kernel.run("grants._get_grant_file('alice', client.cluster.session.workspace.spec).unlink()")
    harness.start_node("plain", DASK_COMPUTEMESH__AGENT__SANDBOX="landlock")
    try:
        kernel.run("client.cluster.scale(3); mesh.submit(abs, -1, nodes='plain').result()")
        yield
    finally:
        harness.stop("plain")


def check_job_outlives_client(harness: MeshHarness, project: Path, node: str, download: bool = False) -> None:
    """Run one task while the notebook is connected, and two after it has exited."""
    (project / "in.txt").write_text("data")
    (project / "log.txt").write_text("0")
    home = harness.get_home("alice")
    with ExitStack() as stack:
        with start_kernel(project, home) as kernel:
            if node == "plain":
                stack.enter_context(start_unmounted_node(harness, kernel))
            kernel.run(
                IMPORTS
                + """
client = Client()
def convert(index):
    if index:
        Event("go").wait()
    import pyarrow
    Path("out").mkdir(exist_ok=True)
    Path(f"out/{index}.txt").write_bytes(pyarrow.OSFile("in.txt").read().upper())
    with open("log.txt", "a") as log:
        log.write("+")
    return index
"""
            )
            kernel.run(f"mesh.submit(convert, 0, job='first', nodes={node!r}).result()")
            assert (project / "out/0.txt").read_text() == "DATA"
            kernel.run(f"mesh.map(convert, [1, 2], job='later', nodes={node!r})")
        elsewhere = project.with_name(f"{project.name}-other")
        elsewhere.mkdir()
        with start_kernel(elsewhere, home) as kernel:
            kernel.run(IMPORTS + "job = mesh.job('later'); Event('go', job.futures[0].client).set()")
            result = kernel.run("job.result()")
            assert (result.value, "out/1.txt, out/2.txt are still on the cluster" in result.text) == ("[1, 2]", True)
            assert "Cannot forget" in kernel.execute("job.forget()").error
            if download:
                assert "appended is in" in kernel.run("job.download_files('copy'); job.forget()").text
                assert [(elsewhere / "copy" / name).read_text() for name in ("out/2.txt", "log.txt")] == ["DATA", "++"]
                return
        assert not (project / "out/2.txt").exists()
        with start_kernel(project, home) as kernel:
            assert "still on the cluster" not in kernel.run(IMPORTS + "mesh.job('later').result()").text
            kernel.run("mesh.job('later').forget(); mesh.job('first').forget()")
    assert [(project / name).read_text() for name in ("out/1.txt", "out/2.txt", "log.txt")] == ["DATA", "DATA", "0+++"]


@pytest.mark.workspace
def test_staged_job_outlives_client(harness, tmp_path):
    check_job_outlives_client(harness, tmp_path, "plain")


@pytest.mark.workspace
class TestStaging:
    @pytest.fixture(scope="class")
    @classmethod
    def project(cls, tmp_path_factory):
        project = tmp_path_factory.mktemp("staged")
        (project / "notebooks").mkdir()
        for name, text in {
            ".meshignore": "secret*",
            "secret.csv": "1",
            "model.py": "",
            "large": "x" * 3_000_000,
        }.items():
            (project / name).write_text(text)
        return project

    @pytest.fixture(scope="class")
    @classmethod
    def kernel(cls, harness, project):
        limit = {"DASK_COMPUTEMESH__WORKSPACE__STAGING_LIMIT": "2 MB"}
        home = harness.get_home("alice")
        with start_kernel(project / "notebooks", home, **limit) as kernel, start_unmounted_node(harness, kernel):
            kernel.run(
                """
                    import pyarrow.fs, subprocess
                    def in_thread(function):
                        return client.submit(function, workers=["plain"], pure=False).result()
                    def in_process(function):
                        return mesh.submit(function, nodes="plain").result()
                    """
            )
            yield kernel

    @pytest.mark.parametrize("run", ["in_thread", "in_process"])
    @pytest.mark.parametrize(
        "read",
        [
            "open('../in.txt').read()",
            "Path('../in.txt').resolve().read_text()",
            "pyarrow.fs.LocalFileSystem().open_input_file('../in.txt').read().decode()",
            "subprocess.getoutput('cat ../in.txt')",
            "''.join(open(name).read() for name in glob.glob('../in.txt'))",
        ],
    )
    def test_reads_current_file(self, kernel, project, run, read):
        for text in ("old", "new"):
            (project / "in.txt").write_text(text)
            assert kernel.value(f"{run}(lambda: {read})") == text

    @pytest.mark.parametrize("run", ["in_thread", "in_process"])
    def test_libraries(self, kernel, run):
        kernel.run(
            """
            zarr.save_array("in.zarr", np.arange(1, 101), overwrite=True)
            Path("both.txt").write_text("client")
            def extend():
                with pyarrow.fs.LocalFileSystem().open_append_stream("both.txt") as file:
                    file.write(b" node")
            """
        )
        assert kernel.value(f"{run}(lambda: int(zarr.load('in.zarr').sum()))") == 5050
        assert kernel.value(f"{run}(extend); Path('both.txt').read_text()") == "client node"

    def test_open_log_is_saved(self, kernel, project):
        kernel.run(OPEN_LOG + "in_thread(lambda: log('1')), in_thread(lambda: log('2'))")
        assert (project / "notebooks/open.log").read_text() == "1\n2\n"
        kernel.run("in_thread(close_log)")

    @pytest.mark.parametrize(
        "probe",
        [
            "os.path.exists('../model.py')",
            "pyarrow.fs.LocalFileSystem().get_file_info('../model.py').is_file",
            "multiprocessing.get_context('spawn').Pool(1).apply(os.path.exists, ['../model.py'])",
        ],
    )
    def test_project_is_never_empty(self, kernel, probe):
        assert kernel.value(f"import multiprocessing; in_process(lambda: {probe})") is True

    def test_cell_changes_files(self, kernel, project):
        for name in ("moved", "removed"):
            (project / "notebooks" / name).write_text(name)
        cell = "os.mkdir('new'); os.rename('moved', 'new/moved'); os.remove('removed')"
        kernel.run(f"%%mesh --where \"name == 'plain'\"\n{cell}")
        assert (project / "notebooks/new/moved").read_text() == "moved"
        assert not {"moved", "removed"} & {path.name for path in (project / "notebooks").iterdir()}

    @pytest.mark.parametrize(
        ("call", "message"),
        [
            ("open('{project}/model.py')", "it cannot mount the workspace"),
            ("os.path.getsize('../large')", "staging-limit"),
            ("pyarrow.fs.LocalFileSystem().open_input_file('../large').read()", "Permission denied"),
            ("os.chmod('../large', 0o644)", "had no copy of its contents"),
            ("os.path.exists('../secret.csv')", "is excluded"),
            ("open('../model.py', 'w')", "Permission denied"),
            ("Path('.env').write_text('x')", "cannot save"),
            ("open('../../outside.txt', 'w')", "outside the workspace"),
        ],
    )
    def test_unavailable_path_fails(self, kernel, project, call, message):
        assert message in kernel.execute(f"in_process(lambda: {call.format(project=project)})").error

    def test_other_node_takes_over(self, kernel, project):
        for read in (
            f"open('{project}/large').read()",
            f"pyarrow.fs.LocalFileSystem().open_input_file('{project}/large').read()",
            "open('../large').read()",
        ):
            values = kernel.value(f"client.gather(client.map(lambda i: time.sleep(0.1) or len({read}), range(12)))")
            assert values == [3_000_000] * 12

    def test_task_without_files_needs_no_client(self, kernel):
        with suspended(find_file_server(kernel)):
            assert kernel.value("in_thread(lambda: 1), in_process(lambda: 2)") == (1, 2)

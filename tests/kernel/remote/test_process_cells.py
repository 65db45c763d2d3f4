"""Cells on the process executor: low-level output capture, interrupts and checkpoints."""

from __future__ import annotations

import threading

import pytest
from distributed import Client

from computemesh.exceptions import InvalidRequirementError
from computemesh.kernel.client import connection
from computemesh.testing import wait_for


def test_subprocess_output_order(process_notebook):
    reply = process_notebook.cell(
        "%%mesh\nimport subprocess, sys, os\nprint('one')\nsubprocess.run(['echo', 'two'])\nprint('three')\n"
        "subprocess.run('echo four >&2', shell=True)\nos.write(1, b'five\\n')\nsys.stdout.buffer.write(b'six\\n')\n"
        "sys.stdout.buffer.flush()\nprint('seven');"
    )
    assert reply.error is None
    assert reply.out == "one\ntwo\nthree\nfive\nsix\nseven\n"
    assert reply.err == "four\n"


def test_c_output(process_notebook):
    reply = process_notebook.cell(
        "%%mesh\nimport ctypes\nlibc = ctypes.CDLL(None)\nlibc.printf(b'from %d C\\n', 1)\ndel libc;"
    )
    assert reply.error is None
    assert reply.out == "from 1 C\n"


def test_large_subprocess_output(process_notebook):
    reply = process_notebook.cell("%%mesh\nimport subprocess\nsubprocess.run(['seq', '50000']);")
    assert reply.out == "".join(f"{n}\n" for n in range(1, 50_001))


def test_leaked_process_does_not_block(process_notebook):
    assert process_notebook.value("%%mesh\nimport subprocess\np = subprocess.Popen(['sleep', '3600'])\np.pid > 0")


@pytest.mark.parametrize(
    "code",
    [
        "import time\nstarted.touch()\ntime.sleep(3600)",
        "started.touch()\nwhile True: pass",
        "import ctypes\nstarted.touch()\nctypes.CDLL(None).sleep(3600)",
        "import numpy as np\nm = np.ones((3000, 3000))\nstarted.touch()\nwhile True: m @ m",
        "import subprocess\nsubprocess.run(['sh', '-c', f'touch {started}; exec sleep 3600'])",
    ],
    ids=["sleep", "python loop", "C call", "matmul", "subprocess"],
)
def test_interrupt(process_notebook, interrupt_when, code, tmp_path):
    started = process_notebook.names["started"] = tmp_path / "started"
    interrupt_when(lambda: started.exists() and process_notebook.running())
    reply = process_notebook.cell(f"%%mesh\n{code}")
    assert isinstance(reply.error, KeyboardInterrupt)
    assert "Interrupted" in reply.err
    assert process_notebook.value("%%mesh\n6 * 7") == 42


def test_interrupt_spares_other_clients(process_notebook, plugin_cluster, interrupt_when, gate):
    started = gate.with_name("started")

    def other_task() -> str:
        started.touch()
        wait_for(gate.exists)
        return "whole"

    with Client(plugin_cluster, set_as_default=False) as other:
        future = other.submit(other_task, pure=False)
        interrupt_when(lambda: started.exists() and process_notebook.running())
        reply = process_notebook.cell("%%mesh\nimport time\ntime.sleep(3600)")
        assert isinstance(reply.error, KeyboardInterrupt)
        gate.touch()
        assert future.result(timeout=60) == "whole"


def test_timeout_interrupts_blocking_call(process_notebook):
    from computemesh.exceptions import ComputeMeshError

    reply = process_notebook.cell("%%mesh --timeout 0.5\nimport time\ntime.sleep(3600)")
    assert isinstance(reply.error, ComputeMeshError)


def test_warnings_and_logging(process_notebook):
    reply = process_notebook.cell(
        "%%mesh for i in range(4)\nimport warnings, logging\nlogging.basicConfig(level=logging.INFO, force=True)\n"
        "warnings.warn('careful')\nlogging.getLogger('mine').info('step %d', i)"
    )
    assert reply.error is None
    assert reply.err.count("careful") == 2, "once as a warning, once as its source line"
    assert f"Cell In[{process_notebook.shell.execution_count - 1}], line 4: UserWarning: careful" in reply.err
    assert sorted(line[-1] for line in reply.err.splitlines() if "INFO:mine:step" in line) == list("0123")


def test_keep(process_notebook):
    process_notebook.value("import computemesh as mesh\nk = 3")
    process_notebook.value("%%mesh --keep\nimport os\nbig = list(range(1000))\ndef f(x): return x * k + len(big)\nf(1)")
    assert "MeshFuture" in type(process_notebook.names["big"]).__name__
    assert process_notebook.value("mesh.gather([big])[0][-1]") == 999
    assert process_notebook.value("%%mesh\nsum(big)") == 499_500
    assert process_notebook.value("mesh.submit(len, big).result()") == 1000


def test_persist_replicates(process_notebook):
    process_notebook.value(
        "import computemesh as mesh, dask.bag\nbag = mesh.persist(dask.bag.range(10, npartitions=3))"
    )
    client, bag = connection.get_mesh().client, process_notebook.names["bag"]
    wait_for(lambda: {len(holders) for holders in client.who_has(bag).values()} == {2}, "two copies of each partition")
    assert process_notebook.value("bag.sum().compute()") == 45
    assert isinstance(process_notebook.cell("mesh.persist(bag, copies=0)").error, InvalidRequirementError)


def test_forked_child_output(process_notebook):
    reply = process_notebook.cell(
        "%%mesh\nimport multiprocessing, os\ndef work(n):\n    print('child', n)\n    display(n)\n    return n * 2\n"
        "with multiprocessing.get_context('fork').Pool(2) as pool:\n    doubled = pool.map(work, range(6))\n"
        "print('parent')"
    )
    assert reply.error is None
    assert process_notebook.names["doubled"] == [0, 2, 4, 6, 8, 10]
    lines = reply.out.splitlines()
    assert sorted(line for line in lines if line.startswith("child")) == [f"child {n}" for n in range(6)]
    assert lines[-1] == "parent"


def test_result_setstate_uses_module(process_notebook):
    process_notebook.value(
        "%%mesh\nimport threading as t\nclass Safe:\n    def __init__(self): self.lock = t.Lock()\n"
        "    def __getstate__(self): return {}\n    def __setstate__(self, state): self.lock = t.Lock()\na = Safe()"
    )
    assert process_notebook.value("a.lock.locked()") is False


def test_input_setstate_uses_module(process_notebook):
    process_notebook.value(
        "import threading\nclass Safe:\n    def __init__(self): self.lock = threading.Lock()\n"
        "    def __getstate__(self): return {}\n    def __setstate__(self, state): self.lock = threading.Lock()\n"
        "a_safe = Safe()\ndef use(): return a_safe.lock.locked()"
    )
    assert process_notebook.value("%%mesh\na_safe.lock.locked()") is False
    assert process_notebook.value("%%mesh\nuse()") is False


def test_where_with_plugin(process_notebook):
    names = process_notebook.value("import computemesh as mesh\n[row.name for row in mesh.nodes()]")
    workers = []
    for name in names:
        # The parent of a task process is the fork server, whose parent is the worker.
        results = process_notebook.value(
            f"%%mesh for i in range(4) --where \"name == '{name}'\"\nimport os, psutil\n"
            "psutil.Process(os.getppid()).ppid()"
        )
        assert len(set(results)) == 1
        workers += results
    assert len(set(workers)) == 2


RESUMABLE_CELL = """%%mesh{line}
import os, psutil, time
import computemesh as mesh
total, processes = 0, []
for i in mesh.resume(range(10), every="0.1 s"):
    processes.append(os.getpid())
    time.sleep(0.1)
    if i == 6 and not copied.exists():
        waits.touch()
        while not copied.exists():
            time.sleep(0.01)
        psutil.Process().parent().parent().kill()  # kills the worker and its tasks
    total += i
[total, len(processes), len(set(processes))]"""


@pytest.fixture
def signal_replicated(process_notebook, plugin_cluster, tmp_path):
    """Signal `RESUMABLE_CELL` once its latest checkpoint is on both nodes."""
    waits, copied = tmp_path / "waits", tmp_path / "copied"
    process_notebook.names.update(waits=waits, copied=copied)
    stop = threading.Event()

    def watch() -> None:
        with Client(plugin_cluster, set_as_default=False) as client:
            wait_for(lambda: stop.is_set() or (waits.exists() and client.run_on_scheduler(_is_replicated)))
            copied.touch()

    watcher = threading.Thread(target=watch)
    watcher.start()
    yield
    stop.set()
    watcher.join()


def _is_replicated(dask_scheduler=None) -> bool:
    records = dask_scheduler.plugins["computemesh"].recovery.checkpoints.by_key.values()
    return bool(records) and all(record.records and len(record.records[0].holders) == 2 for record in records)


def test_resume_after_worker_death(process_notebook, signal_replicated):
    assert process_notebook.value(RESUMABLE_CELL.format(line=" --checkpoint")) == [45, 10, 2]
    assert (process_notebook.names["total"], len(process_notebook.names["processes"])) == (45, 10)


def test_runs_resume_independently(process_notebook, signal_replicated):
    """Runs of one chunk share a task key, but must not share checkpoints."""
    body = RESUMABLE_CELL.partition("\n")[2].replace("range(10)", "range(10 if n == 3 else 1)")
    results = process_notebook.value(f"%%mesh for n in range(33)\n{body}")
    assert results[3] == [45, 10, 2]
    assert results[:3] + results[4:] == [[0, 1, 1]] * 32


def test_reported_progress_is_shown():
    from computemesh.kernel.display.progress import Progress, format_progress_html, format_progress_text
    from computemesh.kernel.display.stream import LiveOutput

    output = LiveOutput(renderer=None, prefixed=False)
    output.show({"index": 0, "kind": "start", "node": "desk"})
    output.show({"index": 0, "kind": "progress", "text": "65 of 100 (65 %)"})
    progress = Progress(1, 0, 0, output.nodes, 4.0, bars=output.bars)
    assert format_progress_text(progress) == "running on desk, 65 of 100 (65 %), 4.0 s"
    html = format_progress_html(Progress(2, 0, 0, output.nodes, 4.0, bars=output.bars))
    assert "[desk] 65 of 100 (65 %)" in html

"""Job handles, mesh.run and --keep."""

from __future__ import annotations

import sys
import threading
import traceback

import psutil
import pytest

from computemesh.exceptions import TaskInterruptedError
from computemesh.kernel.magics.handle import MeshJob
from computemesh.testing import wait_for


def test_no_wait_binds_on_result(notebook, tmp_path):
    gate = tmp_path / "gate"
    notebook.value(f"gate = {str(gate)!r}")
    job = notebook.value(
        "%%mesh --no-wait\nimport os, time\nwhile not os.path.exists(gate): time.sleep(0.01)\nx = 5\nx + 1"
    )
    assert isinstance(job, MeshJob)
    assert not job.done()
    assert job.status in {"waiting", "running"}
    assert "x" not in notebook.names
    with pytest.raises(TimeoutError, match="still in progress"):
        job.result(timeout=0.05)
    gate.touch()
    assert job.result(timeout=60) == 6
    assert notebook.names["x"] == 5
    assert (job.done(), job.status) == (True, "finished")
    assert job.result() == 6, "the result is cached"
    assert job.names["x"] == 5


def test_other_cells_run_concurrently(notebook, tmp_path):
    gate = tmp_path / "gate"
    notebook.value(f"gate = {str(gate)!r}")
    job = notebook.value("%%mesh --no-wait\nimport os, time\nwhile not os.path.exists(gate): time.sleep(0.01)\n'slow'")
    assert notebook.value("%%mesh\n'quick'") == "quick"
    assert notebook.value("1 + 1") == 2
    gate.touch()
    assert job.result(60) == "slow"


def test_no_wait_loop(notebook):
    assert notebook.value("%%mesh for i in range(4) --no-wait\ny = i * i\ny").result(60) == [0, 1, 4, 9]
    assert notebook.names["y"] == [0, 1, 4, 9]


def test_result_raises_failure(notebook):
    notebook.value("%%mesh --no-wait -o job\n1 / 0")
    reply = notebook.cell("job.result()")
    assert isinstance(reply.error, ZeroDivisionError)
    assert "----> 2 1 / 0" in reply.out
    assert notebook.names["job"].status == "failed"


def test_cancel(notebook):
    job = notebook.value("%%mesh for i in range(5) --no-wait\nimport time\nfor _ in range(3000): time.sleep(0.01)")
    wait_for(lambda: job.status == "running")
    job.cancel()
    with pytest.raises(TaskInterruptedError, match="was cancelled"):
        job.result(timeout=60)
    assert job.status == "cancelled"
    assert notebook.value("%%mesh for i in range(2)\ni") == [0, 1], "the workers are free again"


def test_last_job_variable(notebook):
    notebook.value("%%mesh\nz = 3\nz + 1")
    job = notebook.names["_mesh"]
    assert isinstance(job, MeshJob)
    assert (job.done(), job.status, job.result()) == (True, "finished", 4)
    notebook.cell("%%mesh\n1 / 0")
    assert notebook.names["_mesh"] is not job
    assert notebook.names["_mesh"].status == "failed"


def test_output_includes_truncated_lines(notebook):
    reply = notebook.cell("%%mesh for i in range(3) --max-output-lines 2\nfor k in range(5): print('line', i, k)")
    assert len([line for line in reply.out.splitlines() if "line" in line]) == 6
    assert reply.err.count("`_mesh.output(") == 3
    assert notebook.value("_mesh.output(1)").splitlines() == [f"line 1 {k}" for k in range(5)]
    assert repr(notebook.value("_mesh.output(1)")) == "\n".join(f"line 1 {k}" for k in range(5))
    full_output = notebook.value("_mesh.output()")
    assert all(f"line {i} {k}" in full_output for i in range(3) for k in range(5))
    with pytest.raises(IndexError, match="indices start at 0"):
        notebook.names["_mesh"].output(7)


def test_output_limits(notebook):
    import dask

    text = "\nfor k in range(300): print(k)"
    assert len(notebook.cell("%%mesh for i in range(2)" + text).out.splitlines()) == 400
    assert len(notebook.cell("%%mesh for i in range(2) --show-all" + text).out.splitlines()) == 600
    with dask.config.set({"computemesh.notebook.max-output-lines": 10}):
        assert len(notebook.cell("%%mesh for i in range(2)" + text).out.splitlines()) == 20
    reply = notebook.cell("%%mesh for i in range(2)\nfor k in range(100): print('x' * 10_000)")
    assert len(reply.out) < 200_000, "64 kB per run"


def test_repr(notebook):
    job = notebook.value("%%mesh for i in range(3) --no-wait\ni")
    assert repr(job).startswith(f"<MeshJob {job.number}: ")
    job.result(60)
    assert "3 runs on worker" in repr(job)
    assert "finished" in job._repr_mimebundle_()["text/html"]
    assert len(job.nodes) == 3
    assert len(job.keys) == 3


def test_run_reads_caller_locals(notebook):
    notebook.value("import computemesh as mesh\nscale = 3\ndef inner(v): return v * scale")
    notebook.value(
        "def outer(a):\n    b = 4\n    helper = lambda v: v + b\n    return mesh.run('r = inner(a) + helper(1)\\nr')"
    )
    assert notebook.value("outer(2)") == 2 * 3 + 1 + 4
    assert "r" not in notebook.names, "no globals are assigned inside a function"
    assert not {"a", "b", "helper"} & notebook.names.keys(), "locals do not leak into globals"
    assert notebook.names["_mesh"].names["r"] == 11
    notebook.value("def over(items):\n    return mesh.run('i * scale', 'for i in items')")
    assert notebook.value("over([1, 2])") == [3, 6]
    assert notebook.value("[mesh.run('n + 1') for n in range(3)]") == [1, 2, 3]


def test_run_locals_shadow_globals(notebook):
    notebook.value("import computemesh as mesh\nv = 'global'\ndef f(v):\n    return mesh.run('v')")
    assert notebook.value("f('local'), v") == ("local", "global")
    notebook.cell("def g(lock):\n    return mesh.run('lock')\nimport threading")
    assert "lock" in str(notebook.cell("g(threading.Lock())").error)
    assert "lock" not in notebook.names


def test_cancel_from_other_thread(notebook):
    def cancel() -> None:
        wait_for(notebook.running, "the cell to run")
        notebook.names["_mesh"].cancel()

    canceller = threading.Thread(target=cancel)
    canceller.start()
    reply = notebook.cell("%%mesh\nimport time\nfor _ in range(3000): time.sleep(0.01)")
    canceller.join()
    assert isinstance(reply.error, TaskInterruptedError)
    assert "was cancelled" in reply.out
    assert notebook.names["_mesh"].status == "cancelled"


def test_interrupted_result_keeps_job(notebook, interrupt_when, tmp_path):
    gate = tmp_path / "gate"
    notebook.value(f"gate = {str(gate)!r}")
    notebook.value("%%mesh --no-wait -o job\nimport os, time\nwhile not os.path.exists(gate): time.sleep(0.01)\n7")

    def blocked_in_result() -> bool:
        stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident])
        names = [frame.f_code.co_qualname for frame, _ in stack]
        return "MeshJob.result" in names and psutil.Process().status() == psutil.STATUS_SLEEPING

    interrupt_when(blocked_in_result)
    assert isinstance(notebook.cell("job.result()").error, KeyboardInterrupt)
    assert not notebook.names["job"].done()
    gate.touch()
    assert notebook.value("job.result()") == 7


def test_handle_is_not_serializable(notebook):
    notebook.value("%%mesh\n1")
    reply = notebook.cell("%%mesh\n_mesh.status")
    assert "`_mesh`" in reply.out
    assert "Send the value of .result() instead" in reply.out


# --keep


def test_keep_returns_futures(notebook):
    notebook.value("import computemesh as mesh")
    assert type(notebook.value("%%mesh --keep\na = [1, 2]\nb = len(a)\na[0] + 10")).__name__ == "MeshFuture"
    assert {type(notebook.names[name]).__name__ for name in "ab"} == {"MeshFuture"}
    assert notebook.value("mesh.gather([a, b, _mesh.result()])") == [[1, 2], 2, 11]
    assert notebook.value("%%mesh\nsum(a) + b") == 5
    assert notebook.value("mesh.submit(sum, a).result()") == 3


def test_keep_loop(notebook):
    notebook.value("import computemesh as mesh")
    notebook.value("%%mesh for i in range(3) --keep\nc = i * 2")
    assert notebook.value("mesh.gather(c)") == [0, 2, 4]
    assert notebook.value("%%mesh for v in c\nv + 1") == [1, 3, 5]


def test_kept_function_has_globals(notebook):
    notebook.value("import computemesh as mesh")
    notebook.value("%%mesh --keep\nrate = 3\ndef inner(x): return x * rate\ndef outer(x): return inner(x) + 1")
    assert notebook.value("mesh.gather(outer)(2)") == 7


def test_keep_unserializable_warns(notebook):
    reply = notebook.cell("%%mesh --keep\nimport threading\nlock = threading.Lock()\nfine = 1\nlock")
    assert "Could not return `lock` from node" in reply.err
    assert "Could not return the last expression's value from node" in reply.err
    assert type(notebook.names["fine"]).__name__ == "MeshFuture"


def test_keep_failure(notebook):
    reply = notebook.cell("%%mesh --keep\nbefore = 1\n{}['k']")
    assert isinstance(reply.error, KeyError)
    assert notebook.value("before") == 1

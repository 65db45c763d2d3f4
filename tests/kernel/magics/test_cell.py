"""Execution of %%mesh cells on a Dask cluster."""

from __future__ import annotations

import os
import sys

import pytest
from distributed import KilledWorker, Status
from distributed.scheduler import WorkerState

from computemesh.exceptions import MultipleTasksFailedError, SerializationError, TaskDiedError, TaskInterruptedError
from computemesh.kernel.magics.failures import build_exception
from computemesh.testing import wait_for
from tests.kernel.conftest import blocked_on


def test_variables_round_trip(notebook):
    notebook.value("a = 20")
    assert notebook.value("%%mesh\nb = a + 1\nb * 2") == 42
    assert notebook.value("b") == 21


def test_runs_in_another_process(notebook):
    assert notebook.value("%%mesh\nimport os\nos.getpid()") != os.getpid()


def test_semicolon_suppresses_output(notebook):
    reply = notebook.cell("%%mesh\n1 + 1;")
    assert "Out" not in reply.out


def test_loop_preserves_order(notebook):
    notebook.value("k = 10\nimport time")
    assert notebook.value("%%mesh for i in [3, 1, 2]\ntime.sleep(i / 50)\nx = i * k\nx + 1") == [31, 11, 21]
    assert notebook.value("x") == [30, 10, 20]


def test_loop_unpacks_items(notebook):
    assert notebook.value("%%mesh for a, (b, c) in [(1, (2, 3)), (4, (5, 6))]\na + b + c") == [6, 15]


def test_empty_loop(notebook):
    assert notebook.value("%%mesh for i in []\nx = i") is None
    assert notebook.value("x") == []


def test_each_runs_on_every_node(notebook):
    pids = notebook.value("%%mesh --each\nimport os\nos.getpid()")
    assert len(set(pids)) == 2


def test_output_name(notebook):
    reply = notebook.cell("%%mesh for i in range(3) -o squares\ni * i")
    assert reply.result is None
    assert notebook.value("squares") == [0, 1, 4]


def test_functions_include_globals(notebook):
    notebook.value("scale = 3\ndef inner(x): return x * scale\ndef outer(x): return inner(x) + 1")
    assert notebook.value("%%mesh\nouter(5)") == 16
    assert notebook.value("%%mesh\nscale = 100\nouter(5)") == 501, "functions use the cell's globals"


def test_returned_function_uses_local_globals(notebook):
    notebook.value("rate = 2")
    notebook.value("%%mesh\ndef scaled(x):\n    return x * rate")
    notebook.value("rate = 7")
    assert notebook.value("scaled(3)") == 21
    assert notebook.value("scaled.__globals__ is globals()")


def test_class_identity(notebook):
    notebook.value(
        "from dataclasses import dataclass\n@dataclass\nclass P:\n    x: int\n"
        "    def more(self): return self.x + step\nstep = 5"
    )
    notebook.value("%%mesh\np = P(1)\nq = p.more()")
    assert notebook.value("isinstance(p, P), q, P(1) == p") == (True, 6, True)


def test_shared_references(notebook):
    notebook.value("%%mesh\na = []\nb = a")
    assert notebook.value("a is b")


def test_deleted_variables(notebook):
    notebook.value("gone = 1")
    notebook.value("%%mesh\ndel gone")
    assert "gone" not in notebook.names


def test_mutation_stays_remote(notebook):
    notebook.value("items = [1]")
    assert notebook.value("%%mesh\nitems.append(2)\nlen(items)") == 2
    assert notebook.value("items") == [1]


def test_top_level_await(notebook):
    assert notebook.value(
        "%%mesh\nimport asyncio\nawait asyncio.sleep(0.01)\n[await asyncio.sleep(0, i) for i in 'ab']"
    ) == [
        "a",
        "b",
    ]


def test_star_import(notebook):
    notebook.value("%%mesh\nfrom string import *")
    assert notebook.value("digits") == "0123456789"


def test_output_has_node_prefix(notebook):
    assert notebook.cell("%%mesh\nprint('one')\nimport sys\nprint('two', file=sys.stderr)").out == "one\n"
    reply = notebook.cell("%%mesh for i in range(4)\nprint('run', i)")
    assert sorted(line.partition("] ")[2] for line in reply.out.splitlines()) == [f"run {i}" for i in range(4)]
    assert all(line.startswith("[worker ") for line in reply.out.splitlines())


def test_long_output(notebook):
    reply = notebook.cell("%%mesh\nfor i in range(20_000): print(i)")
    assert reply.out == "".join(f"{i}\n" for i in range(20_000))


def test_displays_and_figures(notebook):
    reply = notebook.cell(
        "%%mesh\nfrom IPython.display import HTML, display as show\nshow(HTML('<b>1</b>'))\ndisplay(HTML('<b>2</b>'))\n"
        "import matplotlib.pyplot as plt\nplt.plot([1, 2])\nplt.show()\nplt.plot([2, 1])\n3"
    )
    assert reply.error is None
    assert reply.result == 3
    assert reply.out.count("<IPython.core.display.HTML object>") == 2
    assert reply.out.count("<Figure size") == 2


def test_unserializable_result_warns(notebook):
    reply = notebook.cell("%%mesh\nimport threading\nlock = threading.Lock()\nfine = 1")
    assert reply.error is None
    assert "Could not return `lock` from node" in reply.err
    assert notebook.value("fine") == 1
    reply = notebook.cell("%%mesh\n(i for i in range(3))")
    assert reply.error is None
    assert "generator object" in reply.out


# Remote errors


def test_remote_traceback(notebook):
    notebook.value("def divide(a, b):\n    return a / b")
    reply = notebook.cell("%%mesh\nbefore = 1\nx = divide(1, 0)")
    assert isinstance(reply.error, ZeroDivisionError)
    number = notebook.shell.execution_count - 1
    assert f"Cell In[{number}], line 3" in reply.out
    assert "----> 3 x = divide(1, 0)" in reply.out
    assert f"Cell In[{number - 1}], line 2, in divide" in reply.out
    assert "----> 2     return a / b" in reply.out
    assert "on node worker" in reply.out
    assert "run_cell" not in reply.out, "internal frames are hidden"
    assert notebook.value("before") == 1, "assignments before the error take effect"


def test_exception_class_identity(notebook):
    notebook.value("class Mine(Exception): pass")
    notebook.value("%%mesh\nclass Theirs(Exception): pass")
    for name in ("Mine", "Theirs"):
        reply = notebook.cell(f"%%mesh\nraise {name}('no')")
        assert type(reply.error) is notebook.names[name]


def test_single_failed_run(notebook):
    reply = notebook.cell("%%mesh for i in range(3)\nif i == 1: raise KeyError('k')")
    assert isinstance(reply.error, KeyError)
    assert "1 of 3 runs failed" in reply.out


def test_multiple_failed_runs(notebook):
    reply = notebook.cell("%%mesh for i in range(6)\nif i: raise ValueError(i)")
    assert isinstance(reply.error, MultipleTasksFailedError)
    assert [error.args for error in reply.error.errors] == [(i,) for i in range(1, 6)]
    assert "5 of 6 runs failed" in reply.out
    assert "and 2 more" in reply.out


def test_unserializable_exception(notebook):
    reply = notebook.cell(
        "%%mesh\nimport threading\nclass Bad(Exception):\n    pass\ne = Bad('x')\ne.lock = threading.Lock()\nraise e"
    )
    assert isinstance(reply.error, MultipleTasksFailedError)
    assert "Bad: x" in str(reply.error)
    assert "----> 7 raise e" in reply.out


def test_chained_exception(notebook):
    reply = notebook.cell("%%mesh\ntry:\n    {}['k']\nexcept KeyError as e:\n    raise RuntimeError('outer') from e")
    assert isinstance(reply.error, RuntimeError)
    assert "KeyError: 'k'" in reply.out
    assert "direct cause" in reply.out


def test_sys_exit_keeps_worker(notebook):
    reply = notebook.cell("%%mesh\nimport sys\nsys.exit(3)")
    assert isinstance(reply.error, SystemExit)
    assert len(notebook.value("%%mesh --each\n1")) == 2


def test_retries(notebook, tmp_path):
    notebook.value(f"flag = {str(tmp_path / 'flag')!r}\nimport os")
    text = "\nif not os.path.exists(flag):\n    open(flag, 'w').close()\n    raise OSError('first time')\n'second'"
    assert notebook.value("%%mesh --retries 1" + text) == "second"


def test_timeout(notebook):
    reply = notebook.cell("%%mesh --timeout 0.3\nwhile True: pass")
    assert isinstance(reply.error, TaskInterruptedError)
    assert "0.3 s" in str(reply.error)
    assert len(notebook.value("%%mesh --each\n1")) == 2, "the workers survive"


# Validation


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("%%mesh\n!ls -l", "!ls -l"),
        ("%%mesh\nfiles = !ls", "files = !ls"),
        ("%%mesh\n%timeit 1", "%timeit 1"),
        ("%%mesh\nlen?", "len?"),
        ("%%mesh\nname = input('who?')", "input()"),
        ("%%mesh --bogus\n1", "--bogus"),
        ("%%mesh --ram much\n1", "ram='much'"),
        ("%%mesh for i in 5\n1", "int is not iterable"),
    ],
)
def test_invalid_cell(notebook, text, message):
    reply = notebook.cell(text)
    assert reply.error is not None
    assert message in reply.err + reply.out
    assert "Traceback" not in reply.out


def test_syntax_error_location(notebook):
    reply = notebook.cell("%%mesh\nx = 1\ny = = 2")
    assert f"Cell In[{notebook.shell.execution_count - 1}], line 3" in reply.out
    assert "SyntaxError: invalid syntax" in reply.out
    assert "compile_cell" not in reply.out


def test_unserializable_input(notebook):
    notebook.value("import threading\nlock = threading.Lock()\ndef f(): return lock")
    for cell in ("lock.locked()", "f()"):
        reply = notebook.cell(f"%%mesh\n{cell}")
        assert isinstance(reply.error, SerializationError)
        assert "`lock`, a _thread.lock" in reply.out
    reply = notebook.cell("%%mesh for i in [1, lock]\ni")
    assert "item 1 of the loop" in reply.out


def test_input_size_limit(notebook):
    notebook.value("import numpy as np\nbig = np.ones(3_000_000)\ntext = 'x' * 3_000_000")
    reply = notebook.cell("%%mesh --max-input-size 2MB\nbig.sum()")
    assert isinstance(reply.error, SerializationError)
    assert "`big` is 24 MB" in reply.out
    assert "`text` is 3 MB" in notebook.cell("%%mesh --max-input-size 2MB\nlen(text)").out
    assert notebook.value("%%mesh\nbig.sum()") == 3_000_000


# Modules, futures and interrupts


def test_local_module(notebook, tmp_path, monkeypatch):
    (tmp_path / "beside_the_notebook.py").write_text("K = 4\ndef times(x):\n    return x * K\n")
    monkeypatch.syspath_prepend(tmp_path)
    notebook.value("import beside_the_notebook\nfrom beside_the_notebook import times")
    assert notebook.value("%%mesh\ntimes(2), beside_the_notebook.times(3)") == (8, 12)
    del sys.modules["beside_the_notebook"]


def test_futures_are_resolved(notebook):
    notebook.value("import computemesh as mesh\nf = mesh.submit(lambda: 5)\nfs = mesh.map(lambda x: x * x, range(3))")
    assert notebook.value("%%mesh\nf + 1") == 6
    assert notebook.value("%%mesh\nsum(fs)") == 5
    assert notebook.value("%%mesh for g in fs\n(g, f)") == [(0, 5), (1, 5), (4, 5)]


def test_shared_inputs_are_released(notebook, mesh):
    notebook.value("data = 'x' * 200_000")
    assert notebook.value("%%mesh for i in range(6)\nlen(data)") == [200_000] * 6
    wait_for(lambda: not mesh.client.who_has(), "the shared names to be released")


def test_one_output_topic_per_client(notebook, mesh):
    def topics() -> set[str]:
        return {topic for topic in mesh.client.get_events() if topic.startswith("mesh-output")}

    before = topics()
    for _ in range(3):
        notebook.value("%%mesh for i in range(20)\nprint('x' * 1000)")
    assert topics() - before == {f"mesh-output-{mesh.client.id}"}, "one for each client, not for each cell"


def test_mesh_run(notebook):
    notebook.value("import computemesh as mesh\nn = 4")
    assert notebook.value("mesh.run('m = n + 1\\nm * 2')") == 10
    assert notebook.value("m") == 5
    assert notebook.value("mesh.run('i * n', 'for i in range(3)')") == [0, 4, 8]
    reply = notebook.cell("mesh.run('1 / 0')")
    assert isinstance(reply.error, ZeroDivisionError)


def test_default_dask_scheduler(notebook):
    assert notebook.value("import dask, os\ndask.delayed(os.getpid)().compute()") != os.getpid()


def test_interrupt(notebook, interrupt_when, gate):
    interrupt_when(lambda: notebook.running() == 2)
    reply = notebook.cell(f"%%mesh for i in range(6)\n{blocked_on(gate)}\nx = 1")
    assert isinstance(reply.error, KeyboardInterrupt)
    assert "2 stopped while running, 4 cancelled before starting" in reply.err
    assert "x" not in notebook.names
    assert sorted(notebook.value("%%mesh for i in range(2)\ni")) == [0, 1], "the workers are free again"


def test_killed_worker_message():
    kwargs = {"pid": 1, "memory_limit": 1, "local_directory": "", "nanny": None, "server_id": ""}
    last = WorkerState(address="tcp://10.0.0.5:1", status=Status.running, name="desk", **kwargs)
    error = build_exception([(0, KilledWorker("cell-1", last, 3))], 1, str, {}, None)
    assert isinstance(error, TaskDiedError)
    assert "4 in a row. The last worker was on node desk" in str(error)
    assert "`mesh task cell-1`" in str(error)
    killed = KilledWorker("cell-1", last, 0)
    killed.add_note("Exit reasons: the worker of desk was killed by SIGSEGV.")
    assert "1 in a row. Exit reasons: the worker of desk was killed by SIGSEGV. `mesh" in str(
        build_exception([(0, killed)], 1, str, {}, None)
    )

"""Options of %%mesh, the %mesh line magic, and supported language features."""

from __future__ import annotations

import dask
import pytest

from computemesh.testing.waiting import DEFAULT_TIMEOUT


def test_input_option(notebook):
    notebook.value("a, b = 1, 2\ncode = 'a + b'")
    assert isinstance(notebook.cell("%%mesh\neval(code)").error, NameError), "dynamic reads are not detected"
    assert notebook.value("%%mesh --input a b code\neval(code)") == 3
    assert isinstance(notebook.cell("%%mesh --input none\na").error, NameError)
    reply = notebook.cell("%%mesh --input a nothing\n1")
    assert "--input nothing: `nothing` is not defined" in reply.err


def test_input_includes_function_globals(notebook):
    notebook.value("k = 4\ndef f(x): return x * k")
    assert notebook.value("%%mesh --input f\nf(2)") == 8


def test_return_option(notebook):
    notebook.value("%%mesh --return y\nx = 1\ny = 2")
    assert notebook.value("y") == 2
    assert "x" not in notebook.names
    notebook.value("%%mesh --return hidden\nglobals()['hidden'] = 5")
    assert notebook.value("hidden") == 5
    notebook.value("%%mesh --return none\nq = 1")
    assert "q" not in notebook.names
    assert "`gone` was not returned" in notebook.cell("%%mesh --return gone\n1").err


def test_where_option(notebook, mesh):
    first, second = mesh.nodes().names
    for name in (first, second):
        runs = notebook.value(f"%%mesh for i in range(4) --where \"name == '{name}'\"\nimport os\nos.getpid()")
        assert len(set(runs)) == 1
    assert len(notebook.value("%%mesh --each --where \"name == 'worker 0'\"\n1")) == 1
    reply = notebook.cell("%%mesh --where \"site == 'oslo'\"\n1")
    assert "No node matches --where \"site == 'oslo'\": worker 0 (site -)" in reply.err


def test_invalid_option_value(notebook):
    reply = notebook.cell("%%mesh --checkpoint soon\n1")
    assert "Invalid value checkpoint='soon'" in reply.err


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("%%mesh", "incomplete"),
        ("%%mesh for n in range(3)\n", "incomplete"),
        ("%%mesh for n in range(3)\nn * n", "incomplete"),
        ("%%mesh for n in range(3)\nn * n\n\n", "complete"),
    ],
)
def test_console_waits_for_body(local, text, expected):
    """`jupyter console` checks for completeness after each line. A blank line ends the cell."""
    assert local.shell.check_complete(text)[0] == expected


@pytest.mark.parametrize(
    "text", ["%%mesh --help", "%%mesh?", "%%mesh --help\n", "\n%%mesh -h\n\n", "%%mesh --help\n1/0"]
)
def test_help_needs_no_body(notebook, text):
    reply = notebook.cell(text)
    assert reply.error is None
    assert "--no-wait" in reply.out
    assert "usage: %%mesh" in reply.out


def test_empty_cell(notebook):
    reply = notebook.cell("%%mesh for i in range(3)")
    assert "the cell is empty" in reply.err


def test_other_empty_magics_unchanged(notebook):
    assert "is a cell magic, but the cell body is empty" in notebook.cell("%%timeit").err


# Line magic


def test_line_magic(notebook):
    assert "2 nodes" in repr(notebook.value("%mesh"))
    assert len(notebook.value("%mesh nodes")) == 2
    assert "this notebook's cells" in notebook.cell("%mesh help").out
    notebook.value("%%mesh\n1 + 1")
    notebook.value("import computemesh as mesh\nfuture = mesh.submit(abs, -3)\nfuture.result()")
    listed = repr(notebook.value("%mesh jobs"))
    assert f"{notebook.names['_mesh'].number}  finished" in listed
    assert "submit abs" in listed
    number = notebook.names["_mesh"].number
    assert notebook.names["_mesh"].keys[0] in repr(notebook.value(f"%mesh why {number}"))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("%mesh nonsense", "unknown command `nonsense`. Choose from status, nodes"),
        ("%mesh cancel", "no cell job is running"),
        ("%mesh cancel 999999", "unknown cell job '999999'"),
        ("%mesh why one two", "too many arguments (2). Usage: %mesh why [KEY | JOB | VARIABLE]"),
        ("%mesh nodes now", "too many arguments (1)"),
        ("%mesh for x in y", "two percent signs"),
    ],
)
def test_line_magic_usage_errors(notebook, line, message):
    notebook.names.pop("_mesh", None)
    reply = notebook.cell(line)
    assert message in reply.err + reply.out
    assert "Traceback" not in reply.out + reply.err


def test_why_arguments(notebook):
    notebook.value("import computemesh as mesh\nfutures = mesh.map(abs, [-1, -2])\nfuture = futures[0]")
    notebook.value("%%mesh\n1 + 1")
    cell = notebook.names["_mesh"]
    assert notebook.value("%mesh why").key == cell.key
    assert notebook.value("%mesh why _mesh").key == cell.key
    assert notebook.value("%mesh why future").key == notebook.names["future"].key
    assert notebook.value("mesh.why(mesh.jobs()[0])").key in {future.key for future in notebook.names["futures"]}
    assert "a list of 2. Pass a single item, such as futures[0]" in notebook.cell("%mesh why futures").out


def test_gather_and_cancel_job(notebook):
    notebook.value("import computemesh as mesh")
    notebook.value("%%mesh for n in range(3) --no-wait -o job\nn * n")
    assert notebook.value("mesh.gather(job)") == [0, 1, 4]
    notebook.value("%%mesh --no-wait -o job\nimport time\nfor _ in range(3000): time.sleep(0.01)")
    notebook.value("mesh.cancel(job)")
    assert notebook.names["job"]._done.wait(DEFAULT_TIMEOUT)
    assert notebook.names["job"].status == "cancelled"


def test_connect_error_has_no_traceback(notebook):
    with dask.config.set({"computemesh.notebook.connect-timeout": "0.2 s"}):
        reply = notebook.cell("%mesh connect tcp://127.0.0.1:1")
    assert "Cannot connect to a Dask scheduler at tcp://127.0.0.1:1" in reply.out
    assert "run_command" not in reply.out, "internal frames are hidden"


def test_cancel_by_number(notebook):
    job = notebook.value("%%mesh --no-wait\nimport time\nfor _ in range(3000): time.sleep(0.01)")
    assert "is being cancelled" in notebook.cell(f"%mesh cancel {job.number}").out
    assert job._done.wait(DEFAULT_TIMEOUT)
    assert job.status == "cancelled"
    assert "is no longer running" in notebook.cell(f"%mesh cancel {job.number}").err


# Language features


def test_dataclasses_generators_and_methods(notebook):
    notebook.value(
        "from dataclasses import dataclass, field\n@dataclass(order=True)\nclass P:\n    x: int\n"
        "    tags: list = field(default_factory=list)\n    @property\n    def twice(self): return self.x * 2\n"
        "    @classmethod\n    def of(cls, x): return cls(x)\n    @staticmethod\n"
        "    def k(): return offset\noffset = 7\n"
        "def numbers(n):\n    for i in range(n):\n        yield P(i)"
    )
    assert notebook.value("%%mesh\n[p.twice for p in numbers(3)], P.of(2) < P(3), P.k()") == ([0, 2, 4], True, 7)
    notebook.value("%%mesh\nps = list(numbers(2))")
    assert notebook.value("ps == [P(0), P(1)]")


def test_classes_defined_in_cell(notebook):
    notebook.value("rate = 2")
    notebook.value(
        "%%mesh\nfrom enum import Enum\nclass Colour(Enum):\n    RED = 1\nclass Base:\n    def m(self): return rate\n"
        "class Child(Base):\n    def m(self): return super().m() + 1\nc = Child()\nred = Colour.RED"
    )
    assert notebook.value("c.m(), isinstance(c, Base), red is Colour.RED") == (3, True, True)


def test_assignment_del_and_comprehensions(notebook):
    notebook.value("total, d = 1, {'a': 1}")
    assert notebook.value("%%mesh\ntotal += 5\nsquares = {k: v for k, v in zip('ab', range(2))}\ndel d\ntotal") == 6
    assert notebook.value("total, squares") == (6, {"a": 0, "b": 1})
    assert "d" not in notebook.names


def test_await_in_loop(notebook):
    notebook.value("import asyncio\nasync def f(x):\n    await asyncio.sleep(0.01)\n    return x + 1")
    assert notebook.value("%%mesh for x in range(3)\nasync with asyncio.timeout(5):\n    y = await f(x)\ny") == [
        1,
        2,
        3,
    ]


def test_dask_collections(notebook):
    notebook.value(
        "import dask, dask.array as da, dask.bag as db\nx = da.ones((4, 4), chunks=2)\nd = dask.delayed(sum)([1, 2])"
    )
    assert notebook.value("%%mesh\nfloat(x.sum().compute()), d.compute()") == (16.0, 3)
    notebook.value("p = x.persist()")
    assert notebook.value("%%mesh\nfloat(p.sum().compute())") == 16.0
    notebook.value("%%mesh\ny = x + 1")
    assert notebook.value("float(y.sum().compute())") == 32.0
    notebook.value("import pandas as pd, dask.dataframe as dd")
    notebook.value("frame = dd.from_pandas(pd.DataFrame({'a': range(10)}), npartitions=2)")
    assert notebook.value("%%mesh\nint(frame.a.sum().compute())") == 45
    notebook.value("%%mesh\nhalf = frame[frame.a > 4]")
    assert notebook.value("int(half.a.sum().compute())") == 35


def test_magic_in_local_loop(notebook):
    notebook.value("import computemesh as mesh\nfrom IPython import get_ipython")
    notebook.value("got = []\nfor i in range(3):\n    got.append(mesh.run('i * 10'))")
    assert notebook.value("got") == [0, 10, 20]
    notebook.value("for k in range(2):\n    get_ipython().run_cell_magic('mesh', '', 'last = k')")
    assert notebook.value("last") == 1


def test_pandas_round_trip(notebook):
    notebook.value("import pandas as pd\ndf = pd.DataFrame({'a': [1, 2]})")
    reply = notebook.cell("%%mesh\ndf2 = df.assign(b=df.a * 2)\ndf2")
    assert list(reply.result.b) == [2, 4]
    assert notebook.value("df2.shape") == (2, 2)


# Files


def test_file_option(notebook, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "x.csv").write_text("1,2")
    (tmp_path / "y.txt").write_text("y")
    assert notebook.value("%%mesh --file data y.txt\nopen('data/x.csv').read() + open('y.txt').read()") == "1,2y"
    assert notebook.value("%%mesh for i in range(3) --file y.txt\nopen('y.txt').read() * i") == ["", "y", "yy"]
    reply = notebook.cell("%%mesh --file nowhere\n1")
    assert "nowhere" in reply.out + reply.err
    assert isinstance(notebook.cell("%%mesh\nopen('y.txt')").error, FileNotFoundError), "--file applies to one cell"

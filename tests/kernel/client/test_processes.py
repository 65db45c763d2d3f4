"""Functions and cells share reused task processes by default."""

from __future__ import annotations

import importlib
import os
import sys
import threading

import dask
import pytest

import computemesh
from computemesh.exceptions import TaskDiedError

pytestmark = pytest.mark.e2e


def test_default_executors(mesh_with_plugin):
    def in_process():
        return threading.current_thread() is threading.main_thread()

    client, decorated = mesh_with_plugin.client, computemesh.task(lambda: in_process())
    assert computemesh.submit(in_process).result()
    assert computemesh.submit(in_process, retries=1).result()
    assert all(computemesh.gather(computemesh.map(lambda _: in_process(), range(8))))
    assert client.submit(decorated).result()
    assert dask.delayed(decorated)().compute(scheduler=client)
    assert not computemesh.submit(in_process, executor="thread").result()
    assert not client.submit(decorated.options(executor="thread"), pure=False).result()
    assert not client.submit(in_process).result()
    with dask.annotate(mesh={"retries": 1}):
        assert not client.submit(in_process, pure=False).result()


@pytest.mark.parametrize(("crash", "message"), [(lambda: sys.exit(3), r"sys\.exit\(3\)"), (os.abort, "SIGABRT")])
def test_crash_fails_only_its_task(mesh_with_plugin, crash, message):
    workers = mesh_with_plugin.client.run(os.getpid)
    with pytest.raises(TaskDiedError, match=message):
        computemesh.submit(crash).result()
    assert mesh_with_plugin.client.run(os.getpid) == workers


def test_result_of_local_class(mesh_with_plugin, tmp_path, monkeypatch):
    def create():
        import shapes

        return shapes.Shape()

    def inspect(shape):
        import shapes

        return isinstance(shape, shapes.Shape), shape.sides()

    monkeypatch.syspath_prepend(tmp_path)
    for sides in (3, 40):
        (tmp_path / "shapes.py").write_text(f"class Shape:\n    def sides(self): return {sides}")
        monkeypatch.delitem(sys.modules, "shapes", raising=False)
        importlib.invalidate_caches()
        future = computemesh.submit(create)
        assert type(future.result()) is sys.modules["shapes"].Shape
        assert computemesh.submit(inspect, future).result() == (True, sides)
    del sys.modules["shapes"]


def test_bundle_stays_importable(process_notebook, tmp_path, monkeypatch):
    (tmp_path / "early.py").write_text("calls = []\ndef load():\n    import late\n    return late.VALUE")
    (tmp_path / "late.py").write_text("VALUE = 5")
    monkeypatch.syspath_prepend(tmp_path)
    node = process_notebook.value("import computemesh as mesh\nmesh.nodes()[0].name")
    line = f"%%mesh --where \"name == '{node}'\"\nimport early\n"
    process_notebook.value(f"{line}early.calls.append(1)")
    assert process_notebook.value(f"{line}early.load(), early.calls") == (5, [1])
    del sys.modules["early"]


def test_cell_plots_after_function_imported_matplotlib(process_notebook):
    def plot(_):
        import matplotlib.pyplot as plt
        import plotly.io

        plt.plot([1, 2])
        return plotly.io.renderers.default

    computemesh.gather(computemesh.map(plot, range(8)))
    reply = process_notebook.cell(
        "%%mesh\nimport matplotlib.pyplot as plt, plotly.io\nplt.plot([1])\nplt.show()\nplt.plot([2])\n"
        "plotly.io.renderers.default"
    )
    assert reply.out.count("<Figure size") == 2
    assert reply.result == "plotly_mimetype"

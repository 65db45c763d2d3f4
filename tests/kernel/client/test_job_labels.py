"""Job titles and the source lines of failures in the dashboard."""

from __future__ import annotations

import pytest

from computemesh.kernel.client.job_labels import find_definitions
from computemesh.scheduler_plugin.diagnostics.failure_groups import group_failures


@pytest.fixture
def plugin(plugin_cluster):
    return plugin_cluster.scheduler.plugins["computemesh"]


def test_job_title_names_notebook_and_cell(process_notebook, plugin, monkeypatch):
    monkeypatch.delenv("JPY_SESSION_NAME", raising=False)
    before = plugin.jobs.get_titles().keys()
    process_notebook.value("import dask, computemesh as mesh")
    process_notebook.value("%%mesh for number in range(3)\nnumber")
    monkeypatch.setenv("JPY_SESSION_NAME", "/home/ada/sales.ipynb")
    process_notebook.value("%%time\nmesh.submit(abs, -1).result()\ndask.delayed(abs)(-2).compute()")
    process_notebook.value("__vsc_ipynb_file__ = '/home/ada/costs.ipynb'\ndask.delayed(abs)(-3).compute()")
    titles = [title for number, title in plugin.jobs.get_titles().items() if number not in before]
    assert titles == ["Cell 2", "sales.ipynb, cell 3", "costs.ipynb, cell 4"]


@pytest.mark.parametrize(
    ("cells", "count", "location", "source"),
    [
        (
            [
                "def parse(text):\n    return float(text)",
                "%time pass\ndef parse(text):\n    return int(text)",
                "wait(client.map(parse, [f'n/a {number}' for number in range(7)]))",
            ],
            7,
            "Cell 3, line 3, in parse",
            "return int(text)",
        ),
        (["%%time\ndef parse():\n    int('')\nmesh.submit(parse).result()"], 1, "Cell 2, line 2, in parse", "int('')"),
        (["%%mesh\ntext = ''\nint(text)"], 1, "Cell, line 3", "int(text)"),
    ],
    ids=["map", "timed", "cell"],
)
def test_failures_show_message_and_source(process_notebook, plugin, cells, count, location, source):
    process_notebook.value("import computemesh as mesh\nfrom distributed import *\nclient = get_client()")
    for cell in cells:
        process_notebook.cell(cell)
    group = group_failures(reversed(plugin.recovery.failures))["groups"][0]
    assert (group["count"], group["location"], group["source"]) == (count, location, source)
    assert "invalid literal for int()" in group["attempts"][0]["message"]
    assert plugin.jobs.get_titles()[group["job"]].lower().endswith(f"cell {len(cells) + 1}")


def test_only_functions_are_reported():
    code = "password = 'x'\nclass Model:\n    key = 'y'\n    def fit(self):\n        return lambda: 1\n"
    assert [(item.name, item.line, item.source) for item in find_definitions(code, 1)] == [
        ("Model.fit", 4, "    def fit(self):\n        return lambda: 1"),
        ("Model.fit.<lambda>", 5, "        return lambda: 1"),
    ]
    assert find_definitions("def broken(", 1) == []

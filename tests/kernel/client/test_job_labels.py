"""On the mesh's screens work is called as the cell that sends it."""

from __future__ import annotations


def titles(cluster) -> dict[str, str]:
    (plugin,) = (each for name, each in cluster.scheduler.plugins.items() if name == "computemesh")
    return plugin.jobs.titles("")


def test_a_job_is_called_as_its_cells_first_line_however_the_cell_sends_it(process_notebook, plugin_cluster):
    assert process_notebook.cell("import computemesh as mesh").error is None
    before = titles(plugin_cluster).keys()
    for cell in (
        "%%mesh for number in range(3)\nnumber",
        "\n# in two ways\nimport dask\nmesh.submit(abs, -1).result()\ndask.delayed(abs)(-2).compute()",
    ):
        assert process_notebook.cell(cell).error is None
    found = [title for number, title in titles(plugin_cluster).items() if number not in before]
    assert found == ["%%mesh for number in range(3)", "# in two ways"]

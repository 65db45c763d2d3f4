"""Job titles in the dashboard."""

from __future__ import annotations


def get_titles(cluster) -> dict[str, str]:
    (plugin,) = (plugin for name, plugin in cluster.scheduler.plugins.items() if name == "computemesh")
    return plugin.jobs.get_titles()


def test_job_title_is_first_line_of_cell(process_notebook, plugin_cluster):
    assert process_notebook.cell("import computemesh as mesh").error is None
    before = get_titles(plugin_cluster).keys()
    for cell in (
        "%%mesh for number in range(3)\nnumber",
        "\n# in two ways\nimport dask\nmesh.submit(abs, -1).result()\ndask.delayed(abs)(-2).compute()",
    ):
        assert process_notebook.cell(cell).error is None
    new_titles = [title for number, title in get_titles(plugin_cluster).items() if number not in before]
    assert new_titles == ["%%mesh for number in range(3)", "# in two ways"]

"""Streaming of text, warnings, progress bars, widgets and displays."""

from __future__ import annotations

import time

import pytest

from computemesh.kernel.display.stream import LiveOutput
from computemesh.kernel.remote.sink import BATCH_CHARACTERS, BATCH_SECONDS


def test_warning_shown_once(notebook):
    reply = notebook.cell("%%mesh for i in range(6)\nimport warnings\nwarnings.warn('careful', DeprecationWarning)\ni")
    number = notebook.shell.execution_count - 1
    assert reply.err.count("DeprecationWarning: careful") == 1
    assert f"Cell In[{number}], line 3: DeprecationWarning: careful\n  warnings.warn(" in reply.err


def test_caught_warning_not_forwarded(notebook):
    reply = notebook.cell(
        "%%mesh\nimport warnings\nwith warnings.catch_warnings(record=True) as seen:\n"
        "    warnings.simplefilter('always')\n    warnings.warn('x')\nlen(seen)"
    )
    assert (reply.result, reply.err) == (1, "")


def test_local_warnings_unchanged(local):
    local.value("%%mesh\n1")
    with pytest.warns(UserWarning, match="mine"):
        local.cell("import warnings; warnings.warn('mine')")


def test_logging(notebook):
    reply = notebook.cell("%%mesh\nimport logging\nlogging.getLogger('mine').warning('low %d', 3)")
    assert "low 3" in reply.err


def test_one_tqdm_line_per_run(notebook):
    pytest.importorskip("tqdm")
    reply = notebook.cell(
        "%%mesh for i in range(3)\nfrom tqdm.auto import tqdm\nimport time\n"
        "for _ in tqdm(range(40), desc=f'run{i}', mininterval=0): time.sleep(0.005)"
    )
    lines = [line for line in reply.err.splitlines() if line.strip()]
    assert len(lines) == 3
    assert all("40/40" in line and line.startswith("[worker") for line in lines)
    assert sorted(line.split("run")[1][0] for line in lines) == list("012")


def test_tqdm_notebook_uses_text(notebook):
    pytest.importorskip("tqdm")
    for first in ("from tqdm.notebook import tqdm", "import tqdm.notebook as bars\ntqdm = bars.tqdm_notebook"):
        reply = notebook.cell(f"%%mesh\n{first}\nfor _ in tqdm(range(5), desc='bar'): pass")
        assert "5/5" in reply.err
        assert "Widgets" not in reply.err


def test_nested_bars(notebook):
    pytest.importorskip("tqdm")
    reply = notebook.cell(
        "%%mesh for i in range(2)\nfrom tqdm import tqdm\nfor a in tqdm(range(3)):\n"
        "    for b in tqdm(range(30), leave=False, mininterval=0): pass"
    )
    assert len(reply.err.splitlines()) < 12


class RecordingRenderer:
    def __init__(self):
        self.out = ""
        self.shown = []
        self.cleared = 0

    def text(self, stream, text):
        self.out += text

    def display(self, data, metadata, display_id, update):
        self.shown.append((data, display_id, update))

    def clear(self, wait):
        self.cleared += 1


def create_output(**settings) -> tuple[RecordingRenderer, LiveOutput]:
    renderer = RecordingRenderer()
    output = LiveOutput(renderer, True, **settings)
    for index in range(2):
        output.show({"index": index, "kind": "start", "node": f"n{index}"})
    return renderer, output


def text(index: int, text: str) -> dict:
    return {"index": index, "kind": "text", "stream": "stdout", "text": text}


def test_carriage_return_updates_bar():
    renderer, output = create_output()
    output.show(text(0, "\r 10%"))
    output.show(text(0, "\r 20%\r 30%"))
    output.show(text(1, "\r 5%"))
    assert output.bars == {0: " 30%", 1: " 5%"}
    assert renderer.out == ""
    output.show(text(0, "\r100%\nnext\r\n"))
    assert output.bars == {1: " 5%"}
    assert renderer.out == "[n0] 100%\n[n0] next\n"
    output.flush(1)
    assert renderer.out.endswith("[n1]  5%\n")


def test_displays_are_per_run():
    renderer, output = create_output()
    for index in range(2):
        output.show({"index": index, "kind": "display", "data": {}, "metadata": {}, "display_id": "bar"})
        output.show(
            {"index": index, "kind": "display", "data": {}, "metadata": {}, "display_id": "bar", "update": True}
        )
        output.show({"index": index, "kind": "clear", "wait": True})
    ids = [display_id for _, display_id, _ in renderer.shown]
    assert ids[0] == ids[1] != ids[2] == ids[3]
    assert renderer.cleared == 0


def test_output_is_batched_in_order(notebook, monkeypatch):
    kinds, show = [], LiveOutput.show

    def record(output, message):
        kinds.append(message["kind"])
        show(output, message)

    monkeypatch.setattr(LiveOutput, "show", record)
    start = time.monotonic()
    reply = notebook.cell("%%mesh for i in range(4) --show-all\nfor k in range(2500): print('line', i, k)")
    assert len(reply.out.splitlines()) == 10_000
    # Each run sends a first batch, a last batch, every full batch, and one batch per interval.
    intervals = (time.monotonic() - start) / BATCH_SECONDS
    assert 4 <= kinds.count("text") <= 4 * (2 + intervals) + 2 * len(reply.out) / BATCH_CHARACTERS
    for i in range(4):
        numbers = [int(line.split()[-1]) for line in reply.out.splitlines() if f" line {i} " in line]
        assert numbers == list(range(2500))


def test_widgets_displayed_but_not_returned(notebook):
    pytest.importorskip("ipywidgets")
    reply = notebook.cell("%%mesh for i in range(2)\nimport ipywidgets\ndisplay(ipywidgets.IntSlider(value=3))")
    assert reply.error is None
    assert reply.out.count("IntSlider(value=3)") == 2, "terminals show the repr"
    reply = notebook.cell("%%mesh\nslider = ipywidgets.IntSlider(value=4)\nfine = 1\nslider")
    assert "Could not return `slider` from node" in reply.err
    assert notebook.value("fine") == 1


def test_plotly_figure(notebook):
    pytest.importorskip("plotly")
    notebook.value("import plotly.graph_objects as go")
    reply = notebook.cell("%%mesh\nfig = go.Figure(go.Scatter(y=[1, 2]))\nfig.show()\nlen(fig.data)")
    assert reply.error is None, reply.out
    assert reply.result == 1
    assert type(notebook.names["fig"]).__name__ == "Figure"


def test_skipped_variable_warns_once(notebook):
    reply = notebook.cell("%%mesh for i in range(4)\nimport threading\nlock = threading.Lock()")
    assert reply.err.count("Could not return `lock` from node") == 1
    assert "also in 3 other runs" in reply.err


def test_missing_file_hint(notebook, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "here.csv").write_text("1")
    reply = notebook.cell("%%mesh\nimport os\nos.chdir('/')\nopen('here.csv')")
    assert isinstance(reply.error, FileNotFoundError)
    assert "here.csv exists locally but not on node worker" in reply.out
    assert "--file here.csv" in reply.out
    assert "mesh.upload('here.csv')" in reply.out
    reply = notebook.cell("%%mesh\nopen('nowhere.csv')")
    assert "mesh.upload" not in reply.out

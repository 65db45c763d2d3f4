"""Background jobs and live output in a real ipykernel."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import nbformat
import pytest
from nbclient import NotebookClient

from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.kernel.conftest import blocked_on
from tests.kernel.test_kernel import Kernel, get_display_data, get_stream_text, start_kernel, stop_kernel


@pytest.fixture(scope="module")
def kernel(cluster) -> Iterator[Kernel]:
    kernel = start_kernel(cluster)
    yield kernel
    stop_kernel(kernel)


def collect_by_parent(kernel: Kernel, until: Any) -> dict[str, list[dict[str, Any]]]:
    """Group incoming messages by parent ID until they satisfy `until`."""
    received: dict[str, list[dict[str, Any]]] = {}
    while not until(received):
        message = kernel.client.get_iopub_msg(timeout=DEFAULT_TIMEOUT)
        received.setdefault(message["parent_header"].get("msg_id", ""), []).append(message)
    return received


def is_idle(messages: list[dict[str, Any]]) -> bool:
    return any(m["msg_type"] == "status" and m["content"]["execution_state"] == "idle" for m in messages)


def test_job_output_stays_in_its_cell(kernel, tmp_path):
    gate = tmp_path / "gate"
    first = kernel.start(
        f"%%mesh for i in range(2) --no-wait\nimport os, time, warnings\nwhile not os.path.exists({str(gate)!r}):\n"
        "    time.sleep(0.01)\nprint('late', i)\ndisplay(f'shown {i}')\nwarnings.warn('late warning')"
    )
    second = kernel.start(
        f"print('second')\nopen({str(gate)!r}, 'w').close()\n"
        "for k in range(20):\n    print('tick', k)\n    time.sleep(0.1)"
    )
    third = kernel.start("_mesh.result()\nprint('third')")
    received = collect_by_parent(kernel, lambda received: is_idle(received.get(third, [])))
    assert sorted(line[-1] for line in get_stream_text(received[first]).splitlines() if "late" in line) == ["0", "1"]
    assert "late warning" in get_stream_text(received[first], "stderr")
    assert {"'shown 0'", "'shown 1'"} <= set(get_display_data(received[first], "text/plain"))
    for other in (second, third):
        assert "late" not in get_stream_text(received[other]) + get_stream_text(received[other], "stderr")
        assert not any("'shown" in text for text in get_display_data(received[other], "text/plain"))
    assert get_stream_text(received[second]).count("tick") == 20


def test_handle_shows_progress_and_result(kernel, gate):
    first = kernel.start(f"%%mesh for i in range(4) --no-wait\n{blocked_on(gate)}\ni")

    def finished(received) -> bool:
        pages = "".join(get_display_data(received.get(first, []), "text/html"))
        if "running on worker" in pages:
            gate.touch()
        return "finished" in pages

    received = collect_by_parent(kernel, finished)
    displays = [m for m in received[first] if m["msg_type"] in {"display_data", "update_display_data"}]
    ids = {m["content"]["transient"]["display_id"] for m in displays}
    assert len(ids) == 1
    assert displays[0]["msg_type"] == "display_data"
    html = get_display_data(received[first], "text/html")
    assert "<progress" in html[0]
    assert any("of 4 done" in text and "running on worker" in text for text in html)
    assert "4 runs on worker" in html[-1]
    assert get_display_data(kernel.run("_mesh.result()"), "text/plain")[-1] == "[0, 1, 2, 3]"


def test_one_progress_bar_per_run(kernel, gate):
    pytest.importorskip("tqdm")
    messages = kernel.run_gated(
        "%%mesh for i in range(2) --progress-after 0.1\nfrom tqdm import tqdm\nimport time\n"
        "import os\nfor _ in (bar := tqdm(range(60), desc=f'bar{i}')):\n"
        f"    while not os.path.exists({str(gate)!r}): bar.refresh(); time.sleep(0.02)\ndel bar",
        gate,
        lambda messages: any("bar0" in page and "bar1" in page for page in get_display_data(messages, "text/html")),
    )
    pages = get_display_data(messages, "text/html")
    assert any("bar0" in page and "bar1" in page and "%|" in page for page in pages)
    lines = [line for line in get_stream_text(messages, "stderr").splitlines() if line.strip()]
    assert len(lines) == 2
    assert all("60/60" in line for line in lines)


def test_single_bar_updates_in_place(kernel):
    pytest.importorskip("tqdm")
    messages = kernel.run("%%mesh\nfrom tqdm import tqdm\nimport time\nfor _ in tqdm(range(30)): time.sleep(0.01)")
    text = get_stream_text(messages, "stderr")
    assert text.count("\n") == 1
    assert text.count("\r") > 2


def test_clear_output_and_update_display(kernel):
    messages = kernel.run(
        "%%mesh\nfrom IPython.display import clear_output, update_display\ndisplay('a', display_id='mine')\n"
        "update_display('b', display_id='mine')\nprint('x', flush=True)\nclear_output(wait=True)\nprint('y')"
    )
    kinds = [message["msg_type"] for message in messages]
    assert kinds.count("clear_output") == 1
    assert kinds.index("update_display_data") < kinds.index("clear_output")
    updates = [m for m in messages if m["msg_type"] == "update_display_data"]
    assert updates[0]["content"]["transient"]["display_id"] == "mine"


def test_help_cell(kernel):
    for text in ("%%mesh --help", "%%mesh?"):
        messages = kernel.run(text)
        assert "--no-wait" in get_stream_text(messages)
        assert not [m for m in messages if m["msg_type"] == "error"]


def test_completion_request(kernel):
    code = "%%mesh --pro"
    kernel.client.complete(code, len(code))
    while True:
        reply = kernel.client.get_shell_msg(timeout=DEFAULT_TIMEOUT)
        if reply["msg_type"] == "complete_reply":
            break
    assert "--progress-after" in reply["content"]["matches"]
    start, end = reply["content"]["cursor_start"], reply["content"]["cursor_end"]
    assert code[start:end] == "--pro"


def test_large_background_output(kernel):
    first = kernel.start("%%mesh for i in range(4) --show-all --no-wait\nfor k in range(2500): print('line', i, k)")
    second = kernel.start("sum(range(1000))")
    third = kernel.start("_mesh.result()")
    received = collect_by_parent(kernel, lambda received: is_idle(received.get(third, [])))
    lines = get_stream_text(received[first]).splitlines()
    assert len(lines) == 10_000
    assert get_display_data(received[second], "text/plain") == ["499500"]


def test_background_job_in_nbclient(cluster):
    cells = [
        f"%load_ext computemesh\nimport computemesh as mesh\nmesh.connect({cluster.scheduler_address!r});",
        "%%mesh for i in range(3) --no-wait\ni * i",
        "_mesh.result()",
    ]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(text) for text in cells])
    NotebookClient(notebook, kernel_name="python3", timeout=60).execute()
    assert "finished" in notebook.cells[1].outputs[0]["data"]["text/plain"], "the saved output shows the final status"
    assert notebook.cells[2].outputs[-1]["data"]["text/plain"] == "[0, 1, 4]"

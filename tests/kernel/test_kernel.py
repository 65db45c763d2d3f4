"""A real ipykernel runs cells on a real cluster: rich output, live order, interrupt, two notebooks at once."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import nbformat
import pytest
from jupyter_client.manager import KernelManager, start_new_kernel
from nbclient import NotebookClient

from computemesh.kernel.cli import build_kernelspec, install_kernelspec
from computemesh.testing.waiting import DEFAULT_TIMEOUT
from tests.kernel.conftest import blocked_on

REPOSITORY = Path(__file__).parents[2]


class Kernel:
    """A kernel with its messages collected by kind."""

    def __init__(self, manager: KernelManager, client: Any) -> None:
        self.manager, self.client = manager, client

    def start(self, code: str) -> str:
        # By default, the kernel aborts a request that arrives just after an error.
        return self.client.execute(code, stop_on_error=False)

    def messages(self, parent: str, until: str = "idle") -> Iterator[dict[str, Any]]:
        while True:
            message = self.client.get_iopub_msg(timeout=DEFAULT_TIMEOUT)
            if message["parent_header"].get("msg_id") != parent:
                # Output under another cell than the one that made it is what must never happen.
                assert message["msg_type"] in {"status", "execute_input", "comm_open", "iopub_welcome"}
                continue
            yield message
            if message["msg_type"] == "status" and message["content"]["execution_state"] == until:
                return

    def run(self, code: str) -> list[dict[str, Any]]:
        return list(self.messages(self.start(code)))

    def run_gated(self, code: str, gate: Path, ready: Callable[[list[dict[str, Any]]], bool]) -> list[dict[str, Any]]:
        """Run `code`, and create the file `gate` once the messages so far satisfy `ready`."""
        received = []
        for message in self.messages(self.start(code)):
            received.append(message)
            if ready(received):
                gate.touch()
        return received


@pytest.fixture(scope="module")
def kernel(cluster) -> Iterator[Kernel]:
    made = started(cluster)
    yield made
    stop(made)


@pytest.fixture
def own_kernel(cluster) -> Iterator[Kernel]:
    """A kernel for a test that leaves a display updating."""
    made = started(cluster)
    yield made
    stop(made)


def started(cluster) -> Kernel:
    kernel = Kernel(*start_new_kernel(kernel_name="python3"))
    ran = kernel.run(
        f"import time\n%load_ext computemesh\nimport computemesh as mesh\nmesh.connect({cluster.scheduler_address!r})"
    )
    assert not [message for message in ran if message["msg_type"] == "error"], ran
    return kernel


def stop(kernel: Kernel) -> None:
    kernel.client.stop_channels()
    kernel.manager.shutdown_kernel(now=True)


def text_of(messages: list[dict[str, Any]], stream: str = "stdout") -> str:
    return "".join(
        message["content"]["text"]
        for message in messages
        if message["msg_type"] == "stream" and message["content"]["name"] == stream
    )


def shown(messages: list[dict[str, Any]], mime: str) -> list[str]:
    kinds = {"display_data", "execute_result", "update_display_data"}
    return [
        message["content"]["data"][mime]
        for message in messages
        if message["msg_type"] in kinds and mime in message["content"]["data"]
    ]


def test_figures_and_rich_output_arrive_as_mime_bundles(kernel):
    ran = kernel.run(
        "%%mesh\nimport matplotlib.pyplot as plt\nimport pandas as pd\nplt.plot([1, 2])\n"
        "display(pd.DataFrame({'a': [1]}))\npd.DataFrame({'b': [2]})"
    )
    assert len(shown(ran, "image/png")) == 1
    assert [("<th>a</th>" in html, "<th>b</th>" in html) for html in shown(ran, "text/html")] == [
        (True, False),
        (False, True),
    ]


def test_a_display_can_be_updated(kernel):
    ran = kernel.run("%%mesh\nh = display('first', display_id=True)\nh.update('second')")
    updates = [message for message in ran if message["msg_type"] == "update_display_data"]
    assert [update["content"]["data"]["text/plain"] for update in updates] == ["'second'"]


def test_a_future_and_the_nodes_follow_what_they_show_in_plain_html(own_kernel, gate):
    kernel = own_kernel
    parent = kernel.start(
        f"def slow(): exec({blocked_on(gate)!r})\n"
        "slow.__name__ = '<img src=x>'\ndisplay(mesh.nodes())\nmesh.submit(slow)"
    )
    first = [message for message in kernel.messages(parent) if message["msg_type"] == "display_data"]
    nodes, future = (message["content"] for message in first)
    assert nodes["data"]["text/html"].count("<tr>") == 3
    assert "pending" in future["data"]["text/html"]
    assert set(future["data"]) == {"text/html", "text/plain"}, "a widget would not outlive its kernel"
    gate.touch()
    updates = (
        message["content"] for message in kernel.messages(parent) if message["msg_type"] == "update_display_data"
    )
    ended = next(update for update in updates if update["transient"] == future["transient"])
    assert "finished" in ended["data"]["text/html"]
    assert "<img" not in ended["data"]["text/html"] + future["data"]["text/html"]


def test_output_is_live(kernel, gate):
    code = f"%%mesh\nprint('early', flush=True)\n{blocked_on(gate)}\nprint('late')"
    ran = kernel.run_gated(code, gate, lambda ran: "early" in text_of(ran))
    assert text_of(ran) == "early\nlate\n"


def test_a_widget_made_on_a_node_is_seen_and_follows_it(kernel):
    ran = kernel.run(
        "%%mesh\nimport ipywidgets\nbar = ipywidgets.IntProgress(max=2000)\ndisplay(bar)\n"
        "for n in range(2001): bar.value = n"
    )
    (view,) = shown(ran, "application/vnd.jupyter.widget-view+json")
    said = [message for message in ran if message["content"].get("comm_id") == view["model_id"]]
    assert said[0]["msg_type"] == "comm_open"
    assert said[0]["content"]["data"]["state"]["_model_name"] == "IntProgressModel"
    values = [message["content"]["data"]["state"]["value"] for message in said[1:]]
    assert values == sorted(values)
    assert values[-1] == 2000
    assert len(values) < 100, "of what follows each other quickly the newest is enough"


def test_progress_is_an_updated_display(kernel, gate):
    ran = kernel.run_gated(
        f"%%mesh --progress-after 0.2 for i in range(4)\n{blocked_on(gate)}",
        gate,
        lambda ran: "running on worker" in "".join(shown(ran, "text/plain")),
    )
    texts = shown(ran, "text/plain")
    assert any("of 4 done" in text and "running on worker" in text for text in texts)
    assert "4 runs in" in texts[-1]
    assert "<progress" in shown(ran, "text/html")[0]


def test_interrupt_stops_the_cell_and_the_notebook_goes_on(kernel):
    parent = kernel.start(
        "%%mesh for i in range(5)\nprint('begun', flush=True)\nfor _ in range(3000): time.sleep(0.01)"
    )
    ran = []
    for message in kernel.messages(parent):
        begun = "begun" in text_of(ran)
        ran.append(message)
        if not begun and "begun" in text_of(ran):
            kernel.manager.interrupt_kernel()
    errors = [message["content"] for message in ran if message["msg_type"] == "error"]
    assert [error["ename"] for error in errors] == ["KeyboardInterrupt"]
    assert len(errors[0]["traceback"]) == 1, "none of our own frames"
    said = text_of(ran, "stderr") + "".join(shown(ran, "text/plain"))
    assert "Interrupted:" in said
    assert shown(kernel.run("%%mesh\n6 * 7"), "text/plain") == ["42"]


def test_a_remote_error_shows_the_cells_line(kernel):
    ran = kernel.run("%%mesh\nvalues = {}\nvalues['missing']")
    (error,) = [message["content"] for message in ran if message["msg_type"] == "error"]
    assert error["ename"] == "KeyError"
    text = "\n".join(error["traceback"])
    assert "----> 3 values['missing']" in text
    (count,) = [message["content"]["execution_count"] for message in ran if message["msg_type"] == "execute_input"]
    assert f"Cell In[{count}], line 3" in text


def test_two_notebooks_at_once_do_not_mix_their_output(cluster, kernel):
    kernels = [kernel, started(cluster)]
    try:
        parents = [
            kernel.start(
                f"%%mesh for i in range(4)\nfor _ in range(5):\n    print('book {number}')\n    time.sleep(0.02)"
            )
            for number, kernel in enumerate(kernels)
        ]
        for number, (each, parent) in enumerate(zip(kernels, parents, strict=True)):
            text = text_of(list(each.messages(parent)))
            assert text.count(f"book {number}") == 20
            assert f"book {1 - number}" not in text
    finally:
        stop(kernels[1])


def test_the_quickstart_runs_without_a_mesh_and_on_one(cluster, tmp_path, monkeypatch):
    path = REPOSITORY / "notebooks" / "quickstart.ipynb"
    for address in ("", cluster.scheduler_address):
        notebook = nbformat.read(path, as_version=4)
        if address:
            connect = f"import computemesh as mesh\nmesh.connect({address!r})"
            notebook.cells.insert(0, nbformat.v4.new_code_cell(connect))
        NotebookClient(
            notebook, kernel_name="python3", timeout=120, resources={"metadata": {"path": str(tmp_path)}}
        ).execute()
        by_tag = {tag: cell for cell in notebook.cells for tag in cell.metadata.get("tags", ())}
        assert "image/png" in by_tag["figure"].outputs[0]["data"]
        assert by_tag["map"].outputs[-1]["data"]["text/plain"] == "111"
        assert by_tag["delayed"].outputs[-1]["data"]["text/plain"] == "285"


def test_the_kernelspec_starts_this_python(tmp_path, monkeypatch):
    monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path))
    folder = install_kernelspec(user=True)
    assert folder == tmp_path / "kernels" / "computemesh"
    kernel = Kernel(*start_new_kernel(kernel_name="computemesh"))
    try:
        ran = kernel.run("import sys\nprint(sys.executable)")
        assert Path(text_of(ran).strip()).samefile(sys.executable)
        assert "42" in shown(kernel.run("%%mesh\n42"), "text/plain")
    finally:
        stop(kernel)


def test_its_messages_are_encrypted_where_jupyter_asks_for_it(tmp_path, monkeypatch):
    monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path))
    install_kernelspec(user=True)
    kernel = Kernel(*start_new_kernel(kernel_name="computemesh", transport_encryption="required"))
    try:
        assert kernel.client.curve_publickey, "there is no key to encrypt with"
        assert "42" in shown(kernel.run("%%mesh\n42"), "text/plain")
    finally:
        stop(kernel)


def test_the_shipped_kernelspec_is_the_installed_one():
    import json

    shipped = json.loads((REPOSITORY / "kernel" / "kernelspec" / "kernel.json").read_text())
    assert shipped == build_kernelspec("python")

"""The cell magic in a real ipykernel."""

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
    """Runs code in a kernel and collects its IOPub messages."""

    def __init__(self, manager: KernelManager, client: Any) -> None:
        self.manager, self.client = manager, client

    def start(self, code: str) -> str:
        # By default, the kernel aborts a request that arrives just after an error.
        return self.client.execute(code, stop_on_error=False)

    def messages(self, parent: str, until: str = "idle") -> Iterator[dict[str, Any]]:
        while True:
            message = self.client.get_iopub_msg(timeout=DEFAULT_TIMEOUT)
            if message["parent_header"].get("msg_id") != parent:
                # Output must never be attributed to another cell.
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
    kernel = start_kernel(cluster)
    yield kernel
    stop_kernel(kernel)


@pytest.fixture
def fresh_kernel(cluster) -> Iterator[Kernel]:
    """A kernel for a test that leaves a display updating."""
    kernel = start_kernel(cluster)
    yield kernel
    stop_kernel(kernel)


def start_kernel(cluster) -> Kernel:
    kernel = Kernel(*start_new_kernel(kernel_name="python3"))
    messages = kernel.run(
        f"import time\n%load_ext computemesh\nimport computemesh as mesh\nmesh.connect({cluster.scheduler_address!r})"
    )
    assert not [message for message in messages if message["msg_type"] == "error"], messages
    return kernel


def stop_kernel(kernel: Kernel) -> None:
    kernel.client.stop_channels()
    kernel.manager.shutdown_kernel(now=True)


def get_stream_text(messages: list[dict[str, Any]], stream: str = "stdout") -> str:
    return "".join(
        message["content"]["text"]
        for message in messages
        if message["msg_type"] == "stream" and message["content"]["name"] == stream
    )


def get_display_data(messages: list[dict[str, Any]], mime: str) -> list[str]:
    kinds = {"display_data", "execute_result", "update_display_data"}
    return [
        message["content"]["data"][mime]
        for message in messages
        if message["msg_type"] in kinds and mime in message["content"]["data"]
    ]


def test_rich_output(kernel):
    messages = kernel.run(
        "%%mesh\nimport matplotlib.pyplot as plt\nimport pandas as pd\nplt.plot([1, 2])\n"
        "display(pd.DataFrame({'a': [1]}))\npd.DataFrame({'b': [2]})"
    )
    assert len(get_display_data(messages, "image/png")) == 1
    assert [("<th>a</th>" in html, "<th>b</th>" in html) for html in get_display_data(messages, "text/html")] == [
        (True, False),
        (False, True),
    ]


def test_display_update(kernel):
    messages = kernel.run("%%mesh\nh = display('first', display_id=True)\nh.update('second')")
    updates = [message for message in messages if message["msg_type"] == "update_display_data"]
    assert [update["content"]["data"]["text/plain"] for update in updates] == ["'second'"]


def test_live_future_and_node_displays(fresh_kernel, gate):
    kernel = fresh_kernel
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
    final = next(update for update in updates if update["transient"] == future["transient"])
    assert "finished" in final["data"]["text/html"]
    assert "<img" not in final["data"]["text/html"] + future["data"]["text/html"]


def test_output_is_live(kernel, gate):
    code = f"%%mesh\nprint('early', flush=True)\n{blocked_on(gate)}\nprint('late')"
    messages = kernel.run_gated(code, gate, lambda messages: "early" in get_stream_text(messages))
    assert get_stream_text(messages) == "early\nlate\n"


def test_remote_widget_updates(kernel):
    messages = kernel.run(
        "%%mesh\nimport ipywidgets\nbar = ipywidgets.IntProgress(max=2000)\ndisplay(bar)\n"
        "for n in range(2001): bar.value = n"
    )
    (view,) = get_display_data(messages, "application/vnd.jupyter.widget-view+json")
    comm_messages = [message for message in messages if message["content"].get("comm_id") == view["model_id"]]
    assert comm_messages[0]["msg_type"] == "comm_open"
    assert comm_messages[0]["content"]["data"]["state"]["_model_name"] == "IntProgressModel"
    values = [message["content"]["data"]["state"]["value"] for message in comm_messages[1:]]
    assert values == sorted(values)
    assert values[-1] == 2000
    assert len(values) < 100, "rapid updates are coalesced"


def test_progress_display(kernel, gate):
    messages = kernel.run_gated(
        f"%%mesh --progress-after 0.2 for i in range(4)\n{blocked_on(gate)}",
        gate,
        lambda messages: "running on worker" in "".join(get_display_data(messages, "text/plain")),
    )
    texts = get_display_data(messages, "text/plain")
    assert any("of 4 done" in text and "running on worker" in text for text in texts)
    assert "4 runs in" in texts[-1]
    assert "<progress" in get_display_data(messages, "text/html")[0]


def test_interrupt_keeps_kernel_usable(kernel):
    parent = kernel.start(
        "%%mesh for i in range(5)\nprint('begun', flush=True)\nfor _ in range(3000): time.sleep(0.01)"
    )
    messages = []
    for message in kernel.messages(parent):
        has_started = "begun" in get_stream_text(messages)
        messages.append(message)
        if not has_started and "begun" in get_stream_text(messages):
            kernel.manager.interrupt_kernel()
    errors = [message["content"] for message in messages if message["msg_type"] == "error"]
    assert [error["ename"] for error in errors] == ["KeyboardInterrupt"]
    assert len(errors[0]["traceback"]) == 1, "internal frames are hidden"
    output = get_stream_text(messages, "stderr") + "".join(get_display_data(messages, "text/plain"))
    assert "Interrupted:" in output
    assert get_display_data(kernel.run("%%mesh\n6 * 7"), "text/plain") == ["42"]


def test_remote_traceback_shows_cell(kernel):
    messages = kernel.run("%%mesh\nvalues = {}\nvalues['missing']")
    (error,) = [message["content"] for message in messages if message["msg_type"] == "error"]
    assert error["ename"] == "KeyError"
    text = "\n".join(error["traceback"])
    assert "----> 3 values['missing']" in text
    (count,) = [message["content"]["execution_count"] for message in messages if message["msg_type"] == "execute_input"]
    assert f"Cell In[{count}], line 3" in text


def test_concurrent_notebooks_are_isolated(cluster, kernel):
    kernels = [kernel, start_kernel(cluster)]
    try:
        parents = [
            kernel.start(
                f"%%mesh for i in range(4)\nfor _ in range(5):\n    print('book {number}')\n    time.sleep(0.02)"
            )
            for number, kernel in enumerate(kernels)
        ]
        for number, (instance, parent) in enumerate(zip(kernels, parents, strict=True)):
            text = get_stream_text(list(instance.messages(parent)))
            assert text.count(f"book {number}") == 20
            assert f"book {1 - number}" not in text
    finally:
        stop_kernel(kernels[1])


@pytest.mark.e2e
def test_quickstart_with_and_without_mesh(cluster, tmp_path, monkeypatch):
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


def test_kernelspec_uses_this_python(tmp_path, monkeypatch):
    monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path))
    directory = install_kernelspec(user=True)
    assert directory == tmp_path / "kernels" / "computemesh"
    kernel = Kernel(*start_new_kernel(kernel_name="computemesh"))
    try:
        messages = kernel.run("import sys\nprint(sys.executable)")
        assert Path(get_stream_text(messages).strip()).samefile(sys.executable)
        assert "42" in get_display_data(kernel.run("%%mesh\n42"), "text/plain")
    finally:
        stop_kernel(kernel)


def test_transport_encryption(tmp_path, monkeypatch):
    monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path))
    install_kernelspec(user=True)
    kernel = Kernel(*start_new_kernel(kernel_name="computemesh", transport_encryption="required"))
    try:
        assert kernel.client.curve_publickey, "the connection has no encryption key"
        assert "42" in get_display_data(kernel.run("%%mesh\n42"), "text/plain")
    finally:
        stop_kernel(kernel)


def test_packaged_kernelspec_matches():
    import json

    packaged = json.loads((REPOSITORY / "kernel" / "kernelspec" / "kernel.json").read_text())
    assert packaged == build_kernelspec("python")

"""The model commands, the Python functions and the example notebook, as an ordinary user with real engines."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient
from papermill.iorw import load_notebook_node
from papermill.parameterize import parameterize_notebook

from computemesh.testing import MeshHarness, wait_for
from computemesh.testing.engines import Engines
from computemesh.testing.ports import reserved_port
from tests.directories import REPOSITORY
from tests.system.kernels import Kernel, get_variables, start_kernel, start_mesh
from tests.system.models import CHAT, EMBEDDING, FRANCE, PAYOUT, PRICE, STORY, ModelUser, add_user, get_admin

pytestmark = pytest.mark.models
PROGRAMS = "DASK_COMPUTEMESH__AGENT__MODELS__PROGRAMS"


class Shell:
    """Runs commands with the login in `home`."""

    def __init__(self, home: Path) -> None:
        self.home, self.environment = home, {**os.environ, **get_variables(home)}

    def start(self, *arguments: object) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "computemesh", *map(str, arguments)]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen(command, env=self.environment, text=True, **pipes)

    def __call__(self, *arguments: object, stdin: str = "", status: int | None = 0) -> tuple[str, str]:
        with self.start(*arguments) as process:
            out, err = process.communicate(stdin, timeout=200)
        assert status in (None, process.returncode), out + err
        assert "Traceback" not in err
        return out, err


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory, engines: Engines) -> Iterator[MeshHarness]:
    """The node desk has Ollama and both models, and the node plain has no Ollama."""
    with start_mesh(tmp_path_factory.mktemp("mesh"), bare=True) as cluster:
        get_admin(cluster).configure_credits(True, PRICE, PAYOUT)
        cluster.start_node("desk", "--pool", "lab", **{PROGRAMS: str(engines.bin_directory)})
        cluster.start_node("plain", PATH="/usr/bin:/bin")
        cluster.wait_for_nodes("desk", "plain")
        admin = Shell(cluster.home)
        assert admin("models", "import", CHAT, engines.gguf)[0].splitlines() == [
            "smol is ready on desk.",
            "Unavailable on plain. The node has no Ollama (see `mesh doctor` there).",
        ]
        admin("models", "import", EMBEDDING, engines.embedding_gguf, "--pool", "lab")
        yield cluster


@pytest.fixture
def admin(mesh: MeshHarness) -> Shell:
    return Shell(mesh.home)


@pytest.fixture
def ada(mesh: MeshHarness) -> ModelUser:
    return add_user(mesh, f"ada-{os.urandom(3).hex()}")


@pytest.fixture
def run(mesh: MeshHarness, ada: ModelUser) -> Shell:
    return Shell(mesh.get_home(ada.name))


@pytest.fixture
def kernel(run: Shell, tmp_path: Path) -> Iterator[Kernel]:
    with start_kernel(tmp_path, run.home) as started:
        started.run("import computemesh as mesh, numpy as np, pandas as pd, sys")
        yield started


def test_list(run: Shell) -> None:
    assert "1 ready, 1 unavailable" in run("models", "list")[0]
    assert "has no Ollama" in run("models", "list", "Smol:latest")[0]
    (model,) = json.loads(run("models", "list", "--node", "plain", "--json")[0])
    assert [item["node"] for item in model["nodes"]] == ["plain"]
    assert "no model gpt-9" in run("models", "list", "gpt-9", status=1)[1]
    assert "no pool typo" in run("models", "list", "--pool", "typo", status=1)[1]
    assert "admin role" in run("models", "remove", CHAT, status=1)[1]


def test_generate(run: Shell, ada: ModelUser) -> None:
    out, err = run("generate", CHAT, "--temperature", 0, "--max-tokens", 10, stdin=FRANCE.prompt)
    assert "Paris" in out
    out, err = run("generate", CHAT, STORY.prompt, "--temperature", 0, "--max-tokens", 2, "--json", "--pool", "lab")
    assert json.loads(out)["completion_tokens"] == 2
    assert "cut off by the limit of 2 tokens" in err
    assert "no model gpt-9" in run("generate", "gpt-9", "Hi", status=1)[1]
    assert "exceeds the context length" in run("generate", CHAT, "Count:", stdin="word " * 5000, status=1)[1]
    assert ada.settle() == 2 * PRICE
    assert run("models", "usage")[0].splitlines()[1].split()[:4] == [CHAT, ada.name, "2", "1"]


@pytest.mark.parametrize("status", [130, 1], ids=["interrupt", "closed-pipe"])
def test_generate_is_cancelled(mesh: MeshHarness, run: Shell, ada: ModelUser, status: int) -> None:
    with run.start("generate", CHAT, STORY.prompt, "--temperature", 0) as process:
        process.stdin.close()
        assert process.stdout.read(1)
        if status == 130:
            assert f"{ada.name}: 1 request to the model smol" in Shell(mesh.get_home("desk"))("status")[0]
            process.send_signal(signal.SIGINT)
        else:
            process.stdout.close()
        assert (process.wait(60), process.stderr.read()) == (status, "")
    assert ada.settle() == 0


def test_submit(run: Shell, ada: ModelUser) -> None:
    payloads = [FRANCE.prompt, {"prompt": STORY.prompt, "max_tokens": 2}, "word " * 5000]
    options = ("--name", "quiz", "--temperature", 0, "--max-tokens", 10, "--wait")
    lines = "\n".join(map(json.dumps, payloads))
    out, err = run("submit", "--model", "Smol", "--payloads", "-", *options, stdin=lines, status=1)
    assert "Paris" in out.splitlines()[1]
    assert "Task 2: The prompt exceeds the context length" in err
    tasks = json.loads(run("jobs", "results", "quiz", "--json", status=1)[0])["tasks"]
    assert tasks[1]["result"]["completion_tokens"] == 2
    total = sum(task["result"]["completion_tokens"] for task in tasks[:2])
    assert f" {total} in answers" in run("jobs", "status", "quiz")[0]
    assert "write no log" in run("jobs", "logs", "quiz")[1]
    assert "Requeued 1 task" in run("jobs", "retry", "quiz")[0]
    assert ada.settle() == 2 * PRICE
    out, _ = run("submit", "--model", EMBEDDING, "--payloads", "-", "--wait", stdin='{"input": ["a", "b"]}')
    assert "(2 vectors of 384 numbers)" in out


def test_functions_keep_order(mesh: MeshHarness, kernel: Kernel, ada: ModelUser) -> None:
    kernel.run("""
        countries = pd.Series(["Japan", "France", "Italy"], index=[5, 5, 1], name="country")
        cities = mesh.generate("smol", "What is the capital of " + countries + "?", temperature=0, max_tokens=10)
        texts = np.array([f"number {n}" for n in range(20)])
        vectors = mesh.embed("minilm", texts)
    """)
    assert kernel.value("cities.name, cities.index.tolist()") == ("country", [5, 5, 1])
    assert kernel.value("[a in b for a, b in zip(['Tokyo', 'Paris', 'Rome'], cities)]") == [True] * 3
    assert kernel.value("vectors.shape, str(vectors.dtype)") == ((20, 384), "float32")
    assert kernel.value("int((vectors @ mesh.embed('minilm', texts[17], progress=False)).argmax())") == 17
    assert ada.settle() == 6 * PRICE
    assert not ada.driver.get("/v1/clusters")


def test_failures_keep_answers(kernel: Kernel, ada: ModelUser) -> None:
    failure = kernel.execute("mesh.generate('smol', pd.Series({'a': 'word ' * 5000, 'b': 'Hi'}), max_tokens=2)")
    assert failure.error.startswith("IncompleteAnswersError: 1 of 2 items have no answer, at label 'a'")
    assert kernel.value("error = sys.last_value; error.failed, error.results.isna().tolist()") == ([0], [True, False])
    assert kernel.value("mesh.job(error.job).to_dataframe().text[1] == error.results['b']")
    assert "position 16" in kernel.execute("mesh.embed('minilm', ['a'] * 16 + ['word ' * 2000])").error
    assert kernel.value("np.isnan(sys.last_value.results[:, 0]).tolist()") == [False] * 16 + [True]
    assert ada.settle() == 2 * PRICE


def test_interrupt_cancels_job(kernel: Kernel, ada: ModelUser) -> None:
    interrupter = threading.Thread(
        target=lambda: wait_for(ada.list_jobs, "the job") and kernel.manager.interrupt_kernel()
    )
    interrupter.start()
    assert kernel.execute(f"mesh.generate('smol', [{STORY.prompt!r}] * 100)").error.startswith("KeyboardInterrupt")
    interrupter.join()
    assert [job.state for job in ada.list_jobs()] == ["cancelled"]


def test_cut_answer_warns(admin: Shell, kernel: Kernel, engines: Engines) -> None:
    admin("models", "import", "short", engines.gguf, "--context", 64, "--node", "desk", "--system", "Be verbose.")
    text = kernel.run(f"mesh.generate('short', {STORY.prompt!r}, temperature=0)").text
    assert "UserWarning: A token limit has cut off" in text
    admin("models", "allow", "short", "--revoke")
    assert "8,192 tokens, which is its maximum" in admin("models", "set", "short", "--context", 100_000)[0]
    assert "128 tokens." in admin("models", "set", "short", "--context", 128)[0]
    assert "not allowed" in kernel.execute("mesh.generate('short', 'Hi')").error
    admin("models", "remove", "short")
    assert "short" not in admin("models", "list")[0]


def test_example_notebook(run: Shell, tmp_path: Path) -> None:
    notebook = load_notebook_node(str(REPOSITORY / "notebooks" / "language_models.ipynb"))
    notebook = parameterize_notebook(notebook, {"chat_model": CHAT, "embedding_model": EMBEDDING})
    check = "assert table.topic.isin(topics).all() and table['most similar']['T-101'] == 'T-104', table"
    notebook.cells.append(nbformat.v4.new_code_cell(check))
    NotebookClient(notebook, timeout=200, resources={"metadata": {"path": str(tmp_path)}}).execute(env=run.environment)
    assert any("image/png" in output.get("data", {}) for output in notebook.cells[-2].outputs)


def test_import_safetensors_while_paused(mesh: MeshHarness, admin: Shell, engines: Engines) -> None:
    owner, command = Shell(mesh.get_home("desk")), ("models", "import", "original", engines.safetensors)
    owner("pause")
    try:
        wait_for(lambda: not mesh.is_schedulable("desk"), "the pause")
        assert "Deferred on desk" in admin(*command)[0]
    finally:
        owner("resume")
    mesh.wait_for_nodes("desk")
    assert "original is ready on desk" in admin("models", "pull", "original")[0]
    admin("models", "remove", "original")


def test_failed_installation(admin: Shell, tmp_path: Path) -> None:
    (path := tmp_path / "broken.gguf").write_bytes(b"GGUF" + bytes(range(256)))
    out, err = admin("models", "import", "broken", path, status=1)
    assert "could not install the model" in out
    assert "failed on desk" in err
    admin("models", "remove", "broken")
    with reserved_port() as port:
        assert str(port) in admin("models", "pull", f"127.0.0.1:{port}/a/b", "--insecure", status=1)[1]


def test_without_ollama(mesh: MeshHarness, admin: Shell, run: Shell, engines: Engines) -> None:
    out, err = admin("models", "import", "lonely", engines.embedding_gguf, "--node", "plain", status=1)
    assert "has no Ollama" in out
    assert "No node can run lonely" in err
    assert "plain has no Ollama" in run("generate", "lonely", "Hi", status=1)[1]
    assert "plain has no Ollama" in run("submit", "--model", "lonely", "--payloads", "-", stdin='"Hi"', status=1)[1]
    admin("models", "remove", "lonely")
    owner = Shell(mesh.get_home("plain"))
    owner.environment["PATH"] = "/usr/bin:/bin"
    assert "https://ollama.com/download" in owner("doctor", status=None)[0]
    owner.environment[PROGRAMS] = str(engines.bin_directory)
    out, _ = owner("doctor", status=None)
    assert all(text in out for text in ("Ollama is at", "llama.cpp with RPC is at", "Bubblewrap can"))


def test_join_with_ollama_url(mesh: MeshHarness, admin: Shell) -> None:
    def is_reported() -> bool:
        return "cannot use its owner's Ollama server" in admin("models", "list", CHAT)[0]

    with reserved_port() as port:
        mesh.start_node("mac", "--ollama-url", f"http://127.0.0.1:{port}")
        try:
            wait_for(is_reported, "the node's report")
            assert f"Start it at http://127.0.0.1:{port}" in Shell(mesh.get_home("mac"))("doctor", status=None)[0]
        finally:
            mesh.stop("mac")

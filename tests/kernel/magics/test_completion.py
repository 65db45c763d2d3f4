"""Tab completes options, pools, nodes and names, and never waits for a mesh."""

from __future__ import annotations

import subprocess
import sys
import threading

from computemesh.kernel.magics.completion import MeshNames, MeshNamesCache, get_completions
from computemesh.testing import wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT

KNOWN = MeshNames(("big", "gpu"), ("anna", "bert"), ("berlin",))


def complete(text: str) -> list[str]:
    token = "" if text[-1:].isspace() else text.split()[-1]
    return list(get_completions(text, token, {"data": 1, "_hidden": 2}, lambda: KNOWN) or ())


def test_options():
    assert complete("%%mesh --p") == ["--progress-after", "--pool", "--packages"]
    assert "--no-wait" in complete("%%mesh for x in y --n")


def test_pools_nodes_names_and_commands():
    assert complete("%%mesh --pool ") == ["big", "gpu"]
    assert complete("%%mesh --pool g") == ["gpu"]
    assert complete("%%mesh --input d") == ["data"]
    assert complete("%%mesh --where si") == ["site"]
    assert "'anna'" in complete("%%mesh --where name == ")
    assert complete("%mesh ca") == ["cancel"]


def test_other_lines_are_left_alone():
    assert get_completions("x = --p", "--p", {}, lambda: KNOWN) is None
    assert get_completions("%%mesh --p\nx = y.fo", "y.fo", {}, lambda: KNOWN) is None
    assert get_completions("%%mesh for x in da", "da", {}, lambda: KNOWN) is None


def test_ipython_asks_us(notebook):
    _, found = notebook.shell.complete("--p", "%%mesh --p", 10)
    assert {"--pool", "--packages"} <= set(found)
    _, found = notebook.shell.complete("da", "data.to_cs", 10)
    assert not any(each.startswith("--") for each in found)


def test_a_mesh_that_does_not_answer_holds_nobody_up():
    answer = threading.Event()

    def ask() -> MeshNames:
        answer.wait(DEFAULT_TIMEOUT)
        return KNOWN

    words = MeshNamesCache(ask)
    assert words.get() == MeshNames()
    answer.set()
    wait_for(lambda: words.get() == KNOWN, "the answer")


def test_no_mesh_means_no_words():
    def ask() -> MeshNames:
        raise OSError("nobody")

    assert MeshNamesCache(ask).get() == MeshNames()


def test_loading_the_extension_does_not_load_dasks_client():
    script = (
        "import sys\nfrom IPython.core.interactiveshell import InteractiveShell\nshell = InteractiveShell.instance()\n"
        "shell.run_line_magic('load_ext', 'computemesh')\nshell.run_cell('x = 1')\n"
        "print(sorted({'distributed', 'numpy', 'tornado'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.strip().endswith("[]")

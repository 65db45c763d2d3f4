"""Tab completion of the magics."""

from __future__ import annotations

import subprocess
import sys
import threading

from computemesh.kernel.magics.completion import MeshNames, MeshNamesCache, get_completions
from computemesh.testing import wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT

NAMES = MeshNames(("big", "gpu"), ("anna", "bert"), ("berlin",))


def complete(text: str) -> list[str]:
    token = "" if text[-1:].isspace() else text.split()[-1]
    return list(get_completions(text, token, {"data": 1, "_hidden": 2}, lambda: NAMES) or ())


def test_options():
    assert complete("%%mesh --p") == ["--progress-after", "--pool", "--packages"]
    assert "--no-wait" in complete("%%mesh for x in y --n")


def test_option_values_and_commands():
    assert complete("%%mesh --pool ") == ["big", "gpu"]
    assert complete("%%mesh --pool g") == ["gpu"]
    assert complete("%%mesh --input d") == ["data"]
    assert complete("%%mesh --where si") == ["site"]
    assert "'anna'" in complete("%%mesh --where name == ")
    assert complete("%mesh ca") == ["cancel"]


def test_other_lines_are_ignored():
    assert get_completions("x = --p", "--p", {}, lambda: NAMES) is None
    assert get_completions("%%mesh --p\nx = y.fo", "y.fo", {}, lambda: NAMES) is None
    assert get_completions("%%mesh for x in da", "da", {}, lambda: NAMES) is None


def test_matcher_is_registered(notebook):
    _, matches = notebook.shell.complete("--p", "%%mesh --p", 10)
    assert {"--pool", "--packages"} <= set(matches)
    _, matches = notebook.shell.complete("da", "data.to_cs", 10)
    assert not any(match.startswith("--") for match in matches)


def test_slow_mesh_does_not_block():
    respond = threading.Event()

    def fetch() -> MeshNames:
        respond.wait(DEFAULT_TIMEOUT)
        return NAMES

    cache = MeshNamesCache(fetch)
    assert cache.get() == MeshNames()
    respond.set()
    wait_for(lambda: cache.get() == NAMES, "the answer")


def test_fetch_error_gives_no_names():
    def fetch() -> MeshNames:
        raise OSError("unreachable")

    assert MeshNamesCache(fetch).get() == MeshNames()


def test_extension_imports_lazily():
    script = (
        "import sys\nfrom IPython.core.interactiveshell import InteractiveShell\nshell = InteractiveShell.instance()\n"
        "shell.run_line_magic('load_ext', 'computemesh')\nshell.run_cell('x = 1')\n"
        "print(sorted({'distributed', 'numpy', 'tornado'} & set(sys.modules)))"
    )
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert process.stdout.strip().endswith("[]")

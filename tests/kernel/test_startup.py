"""Loading the extension must not slow down kernel startup."""

import subprocess
import sys

LOAD_EXTENSION = """
import sys
from IPython.core.interactiveshell import InteractiveShell
import computemesh

shell = InteractiveShell.instance()
computemesh.load_ipython_extension(shell)
"""


def run_with_extension(code: str) -> str:
    process = subprocess.run(
        [sys.executable, "-c", LOAD_EXTENSION + code], capture_output=True, text=True, timeout=60, check=False
    )
    assert process.returncode == 0, process.stderr
    return process.stdout.strip()


def test_load_does_not_import_dask():
    assert run_with_extension("print(sorted({'dask', 'distributed', 'numpy', 'tlz'} & set(sys.modules)))") == "[]"


def test_dask_imported_after_load():
    code = """
import importlib.util, importlib.resources
import dask.array
print(type(dask.config.get("scheduler")).__name__)
print(type(dask.__spec__.loader).__name__, type(dask.__loader__).__name__, importlib.resources.files("dask").is_dir())
"""
    assert run_with_extension(code).splitlines() == ["LazyMeshClient", "SourceFileLoader SourceFileLoader True"]


def test_dask_imported_before_load():
    code = """
computemesh.unload_ipython_extension(shell)
import dask
print(dask.config.get("scheduler", None))
computemesh.load_ipython_extension(shell)
print(type(dask.config.get("scheduler")).__name__)
"""
    assert run_with_extension(code).splitlines() == ["None", "LazyMeshClient"]


def test_unload_cancels_import_hook():
    code = """
computemesh.unload_ipython_extension(shell)
import dask
print(dask.config.get("scheduler", None))
"""
    assert run_with_extension(code) == "None"


def test_hook_preserves_import_error():
    code = """
from computemesh.utils.import_hooks import when_imported
when_imported("no_such_module_here", lambda: print("acted"))
try:
    import no_such_module_here
except ModuleNotFoundError as error:
    print(error)
"""
    assert run_with_extension(code) == "No module named 'no_such_module_here'"


def test_load_has_no_side_effects():
    """Loading opens no connection, so an unreachable driver cannot delay it."""
    code = """
seen = []
watched = ("socket.connect", "socket.getaddrinfo", "subprocess.Popen", "os.fork", "_thread.start_new_thread")
sys.addaudithook(lambda event, arguments: seen.append(event) if event in watched else None)
computemesh.unload_ipython_extension(shell)
computemesh.load_ipython_extension(shell)
shell.run_cell("1 + 1")
print(seen)
import socket
try:
    socket.create_connection(("127.0.0.1", 9), timeout=1)
except OSError:
    pass
print("socket.connect" in seen)
"""
    *_, events, hook_works = run_with_extension(code).splitlines()
    assert events == "[]"
    assert hook_works == "True"

"""Windows and macOS behavior, simulated at the operating system's interface."""

import ntpath
import os
import subprocess
import sys
from pathlib import PureWindowsPath
from types import SimpleNamespace

import pytest

from computemesh.kernel.serialization import modules as local_modules
from computemesh.node_agent.resources.capacity import Capacity, CpuShare
from computemesh.node_agent.resources.manager import make_environment
from computemesh.utils import directories
from computemesh.utils import services as service


def run_python(code, **environment):
    command = [sys.executable, "-c", code]
    return subprocess.run(command, env=os.environ | environment, capture_output=True, encoding="utf-8", timeout=90)


def test_directories_without_descriptors(monkeypatch, tmp_path):
    monkeypatch.setattr(directories, "HAS_DESCRIPTORS", False)
    (tmp_path / "work").mkdir()
    (tmp_path / "work" / "file").write_bytes(bytes(123))
    assert directories.measure_size(tmp_path / "work") == 123
    directories.remove_tree(tmp_path / "work")
    assert not (tmp_path / "work").exists()


def test_worker_uses_utf8():
    environment = make_environment("node", Capacity(CpuShare(1, 1.0, 1), 1))
    legacy = {"PYTHONIOENCODING": "cp1252", "PYTHONUTF8": "0", "LC_ALL": "C"}
    result = run_python(r"import os; print('\u2713', open(os.devnull).encoding.lower())", **legacy | environment)
    assert result.stdout == "✓ utf-8\n", result.stderr


def test_cli_with_legacy_encoding():
    code = r"from computemesh import cli; cli.mesh = lambda **_: print('\u2713'); cli.main()"
    assert run_python(code, PYTHONIOENCODING="cp1252").stdout == "\\u2713\n"


def test_undecodable_service_output():
    assert service.run_command([sys.executable, "-c", r"import os; os.write(1, b'\x81')"])[0] == 0


@pytest.mark.parametrize(("command", "message"), [("doctor", "only Linux"), ("up", "does not run on Windows")])
def test_unsupported_command_on_windows(command, message, tmp_path):
    code = f"""
import sys, sysconfig, distributed, filelock, psutil, tempfile  # These check the platform on import.
sysconfig.get_paths()
from computemesh.cli import mesh
mesh.list_commands(None)
sys.platform = "win32"
sys.modules.update(fcntl=None, pwd=None, resource=None)
mesh([{command!r}])
"""
    result = run_python(code, COMPUTEMESH_HOME=str(tmp_path))
    assert "Traceback" not in result.stderr
    assert message in result.stdout + result.stderr
    assert result.returncode == 1


@pytest.mark.parametrize(("platform", "status"), [("win32", 0), ("linux", 1)])
def test_worker_behind_launcher(platform, status):
    code = f"from computemesh.node_agent.platforms.processes import *; sys.platform = {platform!r}; die_with_parent(-1)"
    result = run_python(code)
    assert (result.returncode, result.stderr) == (status, "")


def test_children_without_waitid():
    result = run_python("""
import os, subprocess
from computemesh.runtime.process_state import SavedProcessState
vars(os).pop("waitid", None)
state = SavedProcessState()
with subprocess.Popen("cat", stdin=subprocess.PIPE):
    assert not state.is_clean()
assert state.is_clean()
""")
    assert result.returncode == 0, result.stderr


def test_windows_stdlib_is_not_local(monkeypatch):
    class ResolvedPath(PureWindowsPath):
        def resolve(self):
            return self

    monkeypatch.setattr(local_modules, "Path", ResolvedPath)
    monkeypatch.setattr(local_modules, "os", ntpath, raising=False)
    monkeypatch.setattr(local_modules, "sys", SimpleNamespace(prefix=r"C:\venv", base_prefix=r"C:\Python"))
    monkeypatch.setattr(local_modules, "_INSTALL_PREFIXES", local_modules._find_install_prefixes())
    assert not local_modules.is_local("random", r"C:\Python\Lib\random.py")
    assert local_modules.is_local("model", r"C:\Python projects\model.py")

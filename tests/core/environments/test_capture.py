from __future__ import annotations

import base64
import shutil
import subprocess
import sys
import threading
import time
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import version
from pathlib import Path

import dask
import msgspec
import pytest
import uv

from computemesh.environments import repack
from computemesh.environments.capture import _describe_conda_packages, capture_environment
from computemesh.environments.compatibility import merge_environments, validate_environment
from computemesh.environments.indexes import IndexSettings, read_index_settings
from computemesh.testing.environments import create_wheel, publish
from tests.core.environments.conftest import Notebook, evaluate


def run(*command):
    return subprocess.check_output(command)


def get_uploads(captured):
    return [package.name for package in captured.spec.packages if package.wheel]


def list_wheel(captured):
    (file,) = captured.wheels.values()
    with zipfile.ZipFile(file) as archive:
        return [name for name in archive.namelist() if ".dist-info/" not in name]


@pytest.fixture
def project(tmp_path):
    directory = tmp_path / "project"
    for name in ("mine/__init__.py", "mine/data.csv", "mine/.env", "tests/__init__.py", "raw/a.csv", "setup.py"):
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text("VERSION = 'first'\n")
    return directory


def test_running_interpreter(tmp_path, no_index_settings):
    captured = capture_environment(cache=tmp_path)
    validate_environment(captured.spec)
    packages = {package.name: package for package in captured.spec.packages}
    assert packages["dask"].version == version("dask")
    with zipfile.ZipFile(captured.wheels[packages["computemesh"].sha256]) as archive:
        assert {"computemesh/computemesh.yaml", "computemesh/kernel/__init__.py"} <= set(archive.namelist())


def test_first_on_path_wins(notebook, tmp_path):
    other = Notebook(tmp_path / "other")
    notebook.add("alpha", "1.0")
    other.add("alpha", "2.0")
    (package,) = capture_environment([str(other.site), str(notebook.site)], tmp_path / "cache").spec.packages
    assert (package.version, package.wheel) == ("2.0", "")


def test_unchanged_environment_is_not_read_again(notebook, monkeypatch):
    notebook.add("alpha", direct=True)
    notebook.add("beta")
    first = notebook.capture()
    with monkeypatch.context() as patch:
        patch.delattr(repack, "write_wheel")
        patch.delattr("computemesh.environments.capture._take_inventory")
        assert notebook.capture() == first
    notebook.add("gamma")
    assert [package.name for package in notebook.capture().spec.packages] == ["alpha", "beta", "gamma"]


def test_unpublished_packages_are_uploaded(notebook):
    notebook.add("local", direct=True)
    notebook.add("patched", "1.0+acme")
    notebook.add("secret", metadata=["Classifier: Private :: Do Not Upload"])
    for name in ("acme-tools", "public", "unwanted"):
        notebook.add(name)
    notebook.add("torch", "2.0+cpu")
    with dask.config.set({"computemesh.environments": {"upload": "Acme_*", "exclude": ["unw*"]}}):
        captured = notebook.capture()
    assert get_uploads(captured) == ["acme-tools", "local", "patched", "secret"]
    assert captured.spec.excluded == ("unwanted",)
    assert len(captured.spec.packages) == 6


def test_wheels_are_reproducible(notebook, tmp_path):
    other = Notebook(tmp_path / "other")
    for client in (notebook, other):
        client.add("alpha", direct=True)
    assert notebook.capture().spec == other.capture().spec


@pytest.mark.parametrize("mirror", [False, True])
def test_private_index(notebook, tmp_path, monkeypatch, mirror):
    for name, release in [("inner", "1.0"), ("outer", "1.0.1"), *[("dask", "1.0")] * mirror]:
        publish(tmp_path / "index", create_wheel(tmp_path, name, release))
    requests = []

    class Handler(SimpleHTTPRequestHandler):
        def log_message(self, *arguments):
            requests.append(self.headers["Authorization"])

    notebook.add("inner")
    notebook.add("outer")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=tmp_path / "index")) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("PIP_EXTRA_INDEX_URL", f"http://ada:hunter2@127.0.0.1:{server.server_port}")
        captured = notebook.capture()
        server.shutdown()
    assert get_uploads(captured) == ([] if mirror else ["inner"])
    assert set(requests) == {"Basic " + base64.b64encode(b"ada:hunter2").decode()}
    assert b"hunter2" not in msgspec.json.encode(captured.spec)

    notebook.add("later")  # The index is down now.
    captured = notebook.capture()
    assert get_uploads(captured) == ([] if mirror else ["inner"])
    (warning,) = captured.warnings
    assert "environments.upload" in warning
    assert "hunter2" not in warning


def test_unreachable_index_is_asked_again(notebook, monkeypatch):
    answers = [({"inner"}, []), (set(), ["index (refused)"]), ({"later"}, [])]
    monkeypatch.setattr("computemesh.environments.capture.find_private_packages", lambda *_: answers.pop(0))
    notebook.add("inner")
    notebook.capture()
    notebook.add("later")
    assert [get_uploads(notebook.capture()) for _ in range(2)] == [["inner"]] * 2

    tomorrow = time.time() + 86400
    monkeypatch.setattr(time, "time", lambda: tomorrow)
    captured = notebook.capture()
    assert (get_uploads(captured), captured.warnings) == (["inner", "later"], ())


def test_index_settings(tmp_path):
    (tmp_path / "pip.conf").write_text("[global]\nindex-url = https://a\nextra_index_url =\n https://b\n https://c\n")
    (tmp_path / "uv.toml").write_text('[[index]]\nurl = "https://d"\ndefault = true\n')
    environ = {"HOME": str(tmp_path), "PIP_CONFIG_FILE": str(tmp_path / "pip.conf"), "UV_INDEX": "name=https://e"}
    settings = read_index_settings(environ | {"UV_CONFIG_FILE": str(tmp_path / "uv.toml"), "PIP_CERT": "ca.pem"})
    assert settings == IndexSettings(
        "https://d", ("https://e", "https://b", "https://c"), settings.find_links, False, "ca.pem"
    )


def test_platform_specific_packages_are_optional(notebook):
    here = f"sys_platform == '{sys.platform}'"
    notebook.add("app", metadata=[f"Requires-Dist: native; {here}", f"Requires-Dist: shared; {here}"])
    notebook.add("native", metadata=["Requires-Dist: helper"])
    notebook.add("tool", metadata=["Requires-Dist: shared; python_version >= '3'"])
    notebook.add("helper")
    notebook.add("shared")
    assert [package.name for package in notebook.capture().spec.packages if package.optional] == ["helper", "native"]


def test_conda_packages(notebook, tmp_path):
    (notebook.add("solver", direct=True) / "INSTALLER").write_text("conda")
    captured = notebook.capture()
    assert [(package.optional, package.wheel) for package in captured.spec.packages] == [(True, "")]
    assert "solver" in captured.warnings[0]
    (tmp_path / "ffmpeg-7.1-0.json").write_text('{"files": ["bin/ffmpeg"]}')
    (tmp_path / "solver-1.0-0.json").write_text('{"files": ["solver-1.0.dist-info/METADATA"]}')
    assert "(ffmpeg)" in _describe_conda_packages(tmp_path)[0]


@pytest.mark.parametrize("hook", ["path", "finder"])
def test_editable_files(notebook, project, hook):
    hooks = {
        "path": {"_mine.pth": f"{project}\n"},
        "finder": {"__editable___mine_finder.py": f"MAPPING: dict[str, str] = { {'mine': str(project / 'mine')} }\n"},
    }
    notebook.add_editable("mine", hooks[hook], project)
    assert list_wheel(notebook.capture()) == ["mine/__init__.py", "mine/data.csv"]


async def test_edit_keeps_cluster(notebook, node, project):
    notebook.add_editable("mine", {"_mine.pth": f"{project}\n"}, project)
    first = notebook.capture()
    (project / "mine" / "__init__.py").write_text("VERSION = 'second edit'\n")
    second = notebook.capture()
    assert merge_environments(first.spec, second.spec) is first.spec
    (project / "mine" / "fast.so").write_text("compiled")
    assert merge_environments(first.spec, notebook.capture().spec) is None

    shutil.rmtree(project)
    assert evaluate(await node.prepare(second), "mine") == "second edit"
    assert "files of mine were not found" in notebook.capture().warnings[0]


@pytest.mark.skipif(sys.platform == "win32", reason="runs scripts")
async def test_scripts_and_data_files(node, tmp_path):
    contents = {
        "tool.py": "def main(): print('launched')",
        "tool-1.0.data/scripts/legacy": "#!python\nimport tool; tool.main()",
        "tool-1.0.data/data/share/tool/data.txt": "data",
        "tool-1.0.dist-info/entry_points.txt": "[console_scripts]\nTool = tool:main",
    }
    wheel = create_wheel(tmp_path, "tool", contents=contents)
    client = tmp_path / "client"
    run(uv.find_uv_bin(), "venv", "-qn", "-p", sys.executable, client)
    run(uv.find_uv_bin(), "pip", "install", "-qn", "-p", client, wheel)
    captured = capture_environment([str(path) for path in client.glob("lib/*/site-packages")], tmp_path / "cache")
    shutil.rmtree(client)
    prefix = Path((await node.prepare(captured)).python).parent.parent
    assert [run(prefix / "bin" / name) for name in ("Tool", "legacy")] == [b"launched\n"] * 2
    assert (prefix / "share" / "tool" / "data.txt").read_text() == "data"
    again = capture_environment([str(path) for path in prefix.glob("lib/*/site-packages")], tmp_path / "cache")
    assert merge_environments(captured.spec, again.spec) is captured.spec

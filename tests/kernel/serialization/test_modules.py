"""Use of local modules and packages on the nodes."""

from __future__ import annotations

import importlib
import sys
import textwrap

import dask
import pytest

import computemesh
from computemesh.exceptions import SerializationError
from computemesh.kernel.serialization import modules
from computemesh.kernel.serialization.modules import activate, bundle_modules, find_imports


@pytest.fixture(autouse=True)
def notebook_dir(tmp_path, monkeypatch):
    """The notebook's directory, which is on ``sys.path``."""
    monkeypatch.syspath_prepend(str(tmp_path))
    before = set(sys.modules)
    yield tmp_path
    for name in set(sys.modules) - before:
        if str(getattr(sys.modules[name], "__file__", "")).startswith(str(tmp_path)):
            del sys.modules[name]


def write(directory, files):
    for name, text in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text))
    importlib.invalidate_caches()


MODULE = """
    SCALE = 3

    def scaled(x):
        return helper(x) * SCALE

    def helper(x):
        return x + 1

    class Point:
        def __init__(self, x):
            self.x = x
        def __eq__(self, other):
            return isinstance(other, Point) and other.x == self.x
        __hash__ = None
"""


def test_local_module_in_every_api(mesh, notebook_dir):
    """dask/distributed#344, #3185, #7834; pangeo#187: `ModuleNotFoundError` for a helper next to the notebook."""
    write(notebook_dir, {"local_helper.py": MODULE})
    helper = importlib.import_module("local_helper")
    assert computemesh.submit(helper.scaled, 1).result() == 6
    assert computemesh.gather(computemesh.map(lambda x: helper.scaled(x), [1, 2])) == [6, 9]
    assert mesh.client.submit(helper.scaled, 1).result() == 6, "Dask's own submit"
    assert dask.delayed(helper.scaled)(1).compute(scheduler=mesh.client) == 6
    import dask.array as da

    assert da.ones(4, chunks=2).map_blocks(helper.scaled).sum().compute(scheduler=mesh.client) == 24


def test_local_class_round_trip(mesh, notebook_dir):
    write(notebook_dir, {"point_helper.py": MODULE})
    helper = importlib.import_module("point_helper")
    future = computemesh.submit(helper.Point, 5)
    assert future.result() == helper.Point(5)
    assert type(future.result()) is helper.Point
    assert computemesh.submit(lambda point: point.x, future).result() == 5
    assert computemesh.submit(lambda point: point.x, helper.Point(7)).result() == 7


def test_edited_module_is_resent(mesh, notebook_dir):
    write(notebook_dir, {"edited_helper.py": "def f():\n    return 1\n"})
    helper = importlib.import_module("edited_helper")

    def import_and_call():
        import edited_helper

        return edited_helper.f()

    assert computemesh.submit(helper.f).result() == 1
    assert computemesh.gather([computemesh.submit(import_and_call) for _ in range(4)]) == [1] * 4
    write(notebook_dir, {"edited_helper.py": "def f():\n    return 22\n"})
    importlib.reload(helper)
    assert computemesh.submit(helper.f).result() == 22
    assert computemesh.gather([computemesh.submit(import_and_call) for _ in range(4)]) == [22] * 4
    assert mesh.client.submit(helper.f, pure=False).result() == 22


def test_package_with_data_files(mesh, notebook_dir):
    write(
        notebook_dir,
        {
            "own_package/__init__.py": "from .inner import value\nDATA = 7\n",
            "own_package/inner/__init__.py": "from ..tools import double\nfrom own_sibling import ONE\n"
            "def value():\n    from .later import extra\n    return double(ONE) + extra\n",
            "own_package/inner/later.py": "extra = 100\n",
            "own_package/tools.py": "def double(x):\n    return 2 * x\n",
            "own_package/words.txt": "hello",
            "own_sibling.py": "ONE = 1\n",
        },
    )

    def import_and_call():
        import importlib.resources

        import own_package
        from own_package.inner import value

        return value(), own_package.DATA, importlib.resources.files("own_package").joinpath("words.txt").read_text()

    assert computemesh.submit(import_and_call).result() == (102, 7, "hello")
    package = importlib.import_module("own_package")
    assert computemesh.submit(package.value).result() == 102, "by value, with an import inside the function"
    assert computemesh.submit(lambda: package.inner.value()).result() == 102


def test_local_module_shadows_installed(mesh, notebook_dir, tmp_path_factory):
    node_dir = tmp_path_factory.mktemp("theirs")
    write(node_dir, {"twice_helper.py": "WHO = 'theirs'\n"})
    write(notebook_dir, {"twice_helper.py": "WHO = 'ours'\n"})

    def import_on_node(directory):
        import sys

        sys.path.insert(0, directory)
        import twice_helper

        return twice_helper.WHO

    assert set(mesh.client.run(import_on_node, str(node_dir)).values()) == {"theirs"}

    def get_origin():
        import twice_helper

        return twice_helper.WHO

    assert computemesh.gather([computemesh.submit(get_origin) for _ in range(6)]) == ["ours"] * 6


def test_shadowing_warns_once(notebook_dir, tmp_path_factory, monkeypatch):
    node_dir = tmp_path_factory.mktemp("theirs")
    write(node_dir, {"shadowed_helper.py": "WHO = 'theirs'\n"})
    monkeypatch.setattr(modules, "_active", {})
    monkeypatch.setattr(modules, "_directories", {})
    monkeypatch.setattr(sys, "path", [str(node_dir), *sys.path])
    assert importlib.import_module("shadowed_helper").WHO == "theirs"
    warnings = []
    monkeypatch.setattr(modules.logger, "warning", lambda text, *values: warnings.append(text % values))
    for text in ("first", "second"):
        activate(modules.ModuleBundle((("shadowed_helper.py", f"WHO = {text!r}\n".encode()),)).data)
        assert text == importlib.import_module("shadowed_helper").WHO
    assert len(warnings) == 1
    assert warnings[0].startswith(f"Using the client's module shadowed_helper instead of {node_dir}")
    del sys.modules["shadowed_helper"]


def test_bundle_has_only_local_imports(notebook_dir):
    write(notebook_dir, {"one_helper.py": "import json, other_helper\n", "other_helper.py": "", "unused_helper.py": ""})
    bundle = bundle_modules({"one_helper", "numpy", "os.path", "computemesh.exceptions"})
    assert [path for path, _ in bundle.files] == ["one_helper.py", "other_helper.py"]
    assert bundle_modules({"numpy", "nowhere"}) is None
    write(notebook_dir, {"one_helper.py": "import unused_helper\n"})
    assert [path for path, _ in bundle_modules({"one_helper"}).files] == ["one_helper.py", "unused_helper.py"]


def test_package_size_limit(notebook_dir, monkeypatch):
    monkeypatch.setattr(modules, "MAX_PACKAGE_SIZE", 1000)
    write(notebook_dir, {"fat_package/__init__.py": "", "fat_package/data.txt": "x" * 2000})
    with pytest.raises(SerializationError, match=r"`fat_package`.*mesh.upload"):
        bundle_modules({"fat_package"})


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import a, b.c", {"a", "b.c"}),
        ("from a.b import c", {"a.b"}),
        ("from . import a\nfrom .b import c\nfrom ..d import e", set()),
        ("def f():\n    import a\n    class C:\n        from b import c", {"a", "b"}),
        ("x = lambda: __import__('a')", set()),
        ("import a as b", {"a"}),
        ("from a import *", {"a"}),
    ],
)
def test_find_imports(source, expected):
    assert find_imports(compile(source, "x", "exec")) == expected

"""Editors and ``?`` show the real definitions of the public API."""

import inspect

import jedi
import lazy_loader
import pytest

import computemesh
from tests.directories import REPOSITORY

NAMES = sorted(set(computemesh.__all__) - {"__version__"})


def test_stub_lists_public_names():
    _, _, names = lazy_loader.attach_stub("computemesh", computemesh.__file__)
    assert set(names) == {*NAMES, "load_ipython_extension", "unload_ipython_extension"}


@pytest.mark.parametrize("name", NAMES)
def test_editor_finds_docstring(name):
    script = jedi.Script(f"import computemesh; computemesh.{name}", project=jedi.Project(REPOSITORY))
    docstrings = [definition.docstring(raw=True) for definition in script.goto(follow_imports=True)]
    assert inspect.getdoc(getattr(computemesh, name)) in docstrings

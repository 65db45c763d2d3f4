"""Editors and ``?`` show the real definitions of the public API."""

import doctest
import inspect
import re

import jedi
import lazy_loader
import pytest

import computemesh
from computemesh.kernel.client.decorator import Task
from computemesh.kernel.client.uploads import Uploads
from tests.directories import REPOSITORY

NAMES = sorted(set(computemesh.__all__) - {"__version__"})
RETURNED_TYPES = {"BatchJob", "Job", "Mesh", "MeshFuture", "Task", "Uploads"}
"""Classes whose constructors are not public."""
CALLABLES = {name: getattr(computemesh, name) for name in NAMES} | {"Task": Task, "Uploads": Uploads}
CALLABLES |= {
    method.__qualname__: method
    for cls in filter(inspect.isclass, CALLABLES.values())
    for name, method in vars(cls).items()
    if inspect.isfunction(method) and not name.startswith("_") and ":meta private:" not in method.__doc__
}


def test_stub_lists_public_names():
    _, _, names = lazy_loader.attach_stub("computemesh", computemesh.__file__)
    assert set(names) == {*NAMES, "load_ipython_extension", "unload_ipython_extension"}


@pytest.mark.parametrize("name", NAMES)
def test_editor_finds_docstring(name):
    script = jedi.Script(f"import computemesh; computemesh.{name}", project=jedi.Project(REPOSITORY))
    docstrings = [definition.docstring(raw=True) for definition in script.goto(follow_imports=True)]
    assert inspect.getdoc(getattr(computemesh, name)) in docstrings


@pytest.mark.parametrize("name", CALLABLES)
def test_parameters_are_documented(name):
    target = CALLABLES[name]
    docstring = inspect.getdoc(target)
    section = docstring.partition("\nParameters\n----------\n")[2].partition("\n\n")[0]
    entries = [line.partition(" : ")[0] for line in section.splitlines() if not line.startswith(" ")]
    expected = set() if name in RETURNED_TYPES else set(inspect.signature(target).parameters) - {"self"}
    assert set(re.findall(r"\w+", " ".join(entries))) == expected


@pytest.mark.parametrize("name", CALLABLES)
def test_example(name):
    """Examples that need a mesh are marked with +SKIP, and are only compiled."""
    section = inspect.getdoc(CALLABLES[name]).partition("\nExamples\n--------\n")[2]
    test = doctest.DocTestParser().get_doctest(section, {"mesh": computemesh}, name, None, None)
    assert test.examples
    for example in test.examples:
        compile(example.source, name, "exec")
    assert not doctest.DocTestRunner().run(test).failed


@pytest.mark.parametrize("name", ["submit", "map", "local", "options"])
def test_task_method_has_docstring(name):
    assert getattr(computemesh.task(lambda: 1), name).__doc__ == getattr(Task, name).__doc__

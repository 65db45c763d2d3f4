"""Serialization of notebook functions that use `functools` wrappers."""

from __future__ import annotations

import functools

from computemesh.kernel.remote.source import compile_cell
from computemesh.kernel.serialization.pickler import pack, unpack

DEFINITIONS = """
import functools, typing
step = 1

@functools.cache
def fibonacci(n):
    return n if n < 2 else fibonacci(n - step) + fibonacci(n - 2)

@functools.singledispatch
def size(value):
    return 1

@size.register
def _(value: list):
    return sum(size(each) for each in value)

UserId = typing.NewType("UserId", int)

class Report:
    @functools.cached_property
    def total(self) -> UserId:
        return fibonacci(9)

    @functools.lru_cache(maxsize=2)
    def times(self, n):
        return self.total * n

report = Report()
"""


def test_wrappers_in_cells(notebook):
    notebook.value(DEFINITIONS)
    assert notebook.value("%%mesh\nfibonacci(50), size([1, [2, 3]]), report.total, report.times(2)") == (
        12586269025,
        3,
        34,
        68,
    )


def test_wrappers_in_tasks(notebook):
    notebook.value(DEFINITIONS + "import computemesh as mesh")
    assert notebook.value("mesh.gather([mesh.submit(fibonacci, 50), mesh.submit(size, [1, [2]])])") == [12586269025, 2]


def test_wrappers_return_from_cell(notebook):
    notebook.value("%%mesh" + DEFINITIONS)
    notebook.value("step = 2")
    assert notebook.value("fibonacci(5)") == 4, "the function uses the notebook's globals"
    assert notebook.value("fibonacci.cache_info().maxsize, fibonacci.__name__") == (None, "fibonacci")
    assert notebook.value("report.total, size([1, 2])") == (16, 2)


def test_recursive_cached_closure():
    def create_function():
        @functools.lru_cache(maxsize=7)
        def depth(n):
            return 0 if n == 0 else depth(n - 1) + 1

        return depth

    copy = unpack(pack(create_function(), {}).data, {"__name__": "__main__"})
    assert copy(5) == 5
    assert copy.cache_info() == (0, 6, 7, 6)


def test_installed_wrapper_by_reference():
    assert unpack(pack(compile_cell, {}).data, {}) is compile_cell

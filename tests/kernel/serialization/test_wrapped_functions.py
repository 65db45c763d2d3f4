"""Functions of the notebook under `functools`' wrappers go to the nodes and come back, as plain ones do."""

from __future__ import annotations

import functools

from computemesh.kernel.remote.source import compile_cell
from computemesh.kernel.serialization.pickler import pack, unpack

DEFINED = """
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


def test_they_work_in_a_cell_with_the_globals_that_they_use(notebook):
    notebook.value(DEFINED)
    assert notebook.value("%%mesh\nfibonacci(50), size([1, [2, 3]]), report.total, report.times(2)") == (
        12586269025,
        3,
        34,
        68,
    )


def test_they_work_in_tasks(notebook):
    notebook.value(DEFINED + "import computemesh as mesh")
    assert notebook.value("mesh.gather([mesh.submit(fibonacci, 50), mesh.submit(size, [1, [2]])])") == [12586269025, 2]


def test_those_that_a_cell_defines_live_on_here(notebook):
    notebook.value("%%mesh" + DEFINED)
    notebook.value("step = 2")
    assert notebook.value("fibonacci(5)") == 4, "it sees the notebook's names"
    assert notebook.value("fibonacci.cache_info().maxsize, fibonacci.__name__") == (None, "fibonacci")
    assert notebook.value("report.total, size([1, 2])") == (16, 2)


def test_a_closure_may_hold_its_own_cache():
    def made():
        @functools.lru_cache(maxsize=7)
        def depth(n):
            return 0 if n == 0 else depth(n - 1) + 1

        return depth

    copy = unpack(pack(made(), {}).data, {"__name__": "__main__"})
    assert copy(5) == 5
    assert copy.cache_info() == (0, 6, 7, 6)


def test_installed_ones_go_by_name():
    assert unpack(pack(compile_cell, {}).data, {}) is compile_cell

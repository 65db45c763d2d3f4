"""Rejection of unserializable inputs and interactive code before submission."""

from __future__ import annotations

import socket
import sqlite3
import threading
import types
from pathlib import Path

import pytest

from computemesh.exceptions import SerializationError
from computemesh.kernel.magics.validation import check_inputs, check_source
from computemesh.kernel.remote.source import InvalidCellError


def _generator():
    yield 1


class FakeCudaTensor:
    is_cuda = True


class FakeCupyArray:
    __cuda_array_interface__ = {"shape": (1,)}  # noqa: RUF012


class Holder:
    def __init__(self, value):
        self.value = value


async def _coroutine():
    pass


@pytest.mark.parametrize(
    ("factory", "message"),
    [
        (threading.Lock, "lock"),
        (threading.RLock, "lock"),
        (threading.Event, "lock"),
        (lambda: threading.Thread(), "thread"),
        (lambda: Path("/dev/null").open(), "open file .*/dev/null"),  # noqa: SIM115
        (socket.socket, "socket"),
        (_generator, "list"),
        (lambda: sqlite3.connect(":memory:"), "database connection"),
        (FakeCudaTensor, r"\.cpu\(\)"),
        (lambda: [1, FakeCudaTensor()], r"\.cpu\(\)"),
        (FakeCupyArray, "cupy.asnumpy"),
        (lambda: {"a": FakeCupyArray()}, "cupy.asnumpy"),
    ],
    ids=[
        "lock",
        "rlock",
        "event",
        "thread",
        "file",
        "socket",
        "generator",
        "database",
        "torch",
        "in list",
        "cupy",
        "in dict",
    ],
)
def test_process_and_gpu_bound_values(factory, message):
    value = factory()
    try:
        with pytest.raises(SerializationError, match=f"Cannot send `it`.*{message}"):
            check_inputs({"it"}, {"it": value})
    finally:
        if hasattr(value, "close"):
            value.close()


def test_ordinary_values_pass():
    import io

    check_inputs(
        {"a", "b", "c", "e"},
        {"a": [1], "b": io.StringIO("x"), "c": lambda: 1, "d": threading.Lock(), "e": FakeCudaTensor},
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("input('?')", r"input\(\)"),
        ("def f():\n    return input()\nf()", r"input\(\)"),
        ("breakpoint()", r"breakpoint\(\)"),
        ("import getpass\ngetpass.getpass()", r"getpass.getpass\(\)"),
        ("from getpass import getpass\ngetpass()", r"getpass\(\)"),
        ("from getpass import getpass as ask\nask()", r"ask\(\)"),
        ("import pdb; pdb.set_trace()", r"pdb.set_trace\(\)"),
        ("import sys\nsys.stdin.readline()", r"sys.stdin.readline\(\)"),
    ],
)
def test_interactive_calls_rejected(text, message):
    with pytest.raises(InvalidCellError, match=f"^{message} cannot read input on a node"):
        check_source(text, text, frozenset())


def test_similar_names_pass():
    for text in ("import getpass\ngetpass.getuser()", "getpass()", "form.input()", "'input()'"):
        check_source(text, text, frozenset())
    check_source("input(1)", "input(1)", frozenset({"input"}))


def test_interactive_function_rejected():
    namespace: dict[str, object] = {}
    exec("def ask():\n    return input('?')", namespace)
    with pytest.raises(InvalidCellError, match=r"`ask` calls input\(\)"):
        check_inputs({"ask"}, namespace)


def test_error_names_nested_member(notebook):
    notebook.value(
        "import threading\nclass Model:\n    def __init__(self): self.cache = {'lock': [threading.Lock()]}\n"
        "model = Model()"
    )
    reply = notebook.cell("%%mesh\nmodel.cache")
    assert isinstance(reply.error, SerializationError)
    assert "it contains `model.cache['lock'][0]`" in reply.out


def test_custom_reduce_is_respected(notebook):
    notebook.value(
        "class Safe:\n    def __init__(self):\n        import threading\n        self.lock = threading.Lock()\n"
        "    def __reduce__(self): return Safe, ()\nsafe = Safe()"
    )
    assert notebook.value("%%mesh\nsafe.lock.locked()") is False


def test_rejected_cell_does_not_run(notebook, tmp_path):
    notebook.value(f"flag = {str(tmp_path / 'flag')!r}\nimport threading\nlock = threading.Lock()")
    for code in ("lock", "input()", "breakpoint()"):
        assert notebook.cell(f"%%mesh\nopen(flag, 'w').close()\n{code}").error is not None
    assert not (tmp_path / "flag").exists()


def test_dynamic_input_fails_on_node(notebook):
    reply = notebook.cell("%%mesh\nexec('input()')")
    assert "input() cannot read input on a node" in str(reply.error)


def test_generator_rejected(notebook):
    notebook.value("g = (i for i in range(3))")
    reply = notebook.cell("%%mesh\nsum(g)")
    assert isinstance(reply.error, SerializationError)
    assert "`g`, a generator" in reply.out
    assert isinstance(notebook.names["g"], types.GeneratorType)

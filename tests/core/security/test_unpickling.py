"""Unpickling while another thread imports the same modules."""

import sys
import threading
from types import SimpleNamespace

import pytest

from computemesh.security.unpickling import retry_partial_import

FIRST = """
from barriers import started
started["first"].set()
assert started["second"].wait(30)
import second_module
value = 1
"""
SECOND = """
import time
from barriers import started
started["second"].set()
assert started["first"].wait(30)
time.sleep(0.3)  # No event signals that the other thread is blocked on this module.
from first_module import value
"""


def test_concurrent_import_retried(tmp_path, monkeypatch):
    """An import deadlock gives one thread a partially initialized module."""
    for name, text in (("first_module", FIRST), ("second_module", SECOND)):
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    started = {"first": threading.Event(), "second": threading.Event()}
    monkeypatch.setitem(sys.modules, "barriers", SimpleNamespace(started=started))
    errors = []

    def read():
        try:
            import second_module
        except ImportError as error:
            errors.append(str(error))
            raise
        return second_module.value

    other = threading.Thread(target=__import__, args=("first_module",))
    other.start()
    try:
        assert retry_partial_import(read) == 1
    finally:
        other.join()
        sys.modules.pop("first_module", None)
        sys.modules.pop("second_module", None)
    assert all("partially initialized module 'first_module'" in error for error in errors)


def test_persistent_import_error_raised():
    delays = []

    def read():
        raise ImportError("cannot import name 'a' from partially initialized module 'b'")

    with pytest.raises(ImportError):
        retry_partial_import(read, delays.append)
    assert 0 < sum(delays) < 2
    with pytest.raises(ModuleNotFoundError):
        retry_partial_import(lambda: __import__("nowhere"), pytest.fail)

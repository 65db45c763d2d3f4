"""Each role may say only what it needs."""

import sys
import threading
from types import SimpleNamespace

import pytest

from computemesh.security.certificates import Role
from computemesh.security.dask_authorization import may_open, may_stream
from computemesh.security.unpickling import retry_partial_import


@pytest.mark.parametrize(
    ("side", "role", "op", "allowed"),
    [
        ("scheduler", Role.NODE, "register-worker", True),
        ("scheduler", Role.NODE, "heartbeat_worker", True),
        ("scheduler", Role.NODE, "register-client", False),
        ("scheduler", Role.NODE, "run_function", False),
        ("scheduler", Role.NODE, "update_graph", False),
        ("scheduler", Role.NODE, "mesh_capsule_signal", False),
        ("scheduler", Role.USER, "register-client", True),
        ("scheduler", Role.USER, "mesh_capsule_signal", True),
        ("scheduler", Role.USER, "gather", True),
        ("scheduler", Role.USER, "run_function", False),
        ("scheduler", Role.USER, "register_scheduler_plugin", False),
        ("scheduler", Role.USER, "register-worker", False),
        ("scheduler", Role.USER, "retire_workers", False),
        ("scheduler", Role.ADMIN, "run_function", True),
        ("scheduler", Role.ADMIN, "register-worker", False),
        ("scheduler", Role.DRIVER, "run_function", False),
        ("scheduler", Role.SCHEDULER, "run_function", False),
        ("worker", Role.NODE, "get_data", True),
        ("worker", Role.NODE, "run", False),
        ("worker", Role.NODE, "update_data", False),
        ("worker", Role.USER, "run", False),
        ("worker", Role.USER, "terminate", False),
        ("worker", Role.DRIVER, "run", False),
        ("worker", Role.SCHEDULER, "run", True),
        ("worker", Role.NODE, "mesh_checkpoint_piece", True),
        ("worker", Role.USER, "mesh_checkpoint_piece", False),
        ("worker", Role.ADMIN, "mesh_checkpoint_piece", False),
        ("scheduler", Role.NODE, "mesh_checkpoints", True),
        ("scheduler", Role.USER, "mesh_checkpoints", False),
        ("scheduler", Role.USER, "mesh_checkpoint_told", False),
        ("scheduler", Role.NODE, None, False),
        ("worker", Role.USER, None, False),
    ],
)
def test_allowed_operations(side, role, op, allowed):
    assert may_open(side, role, op) is allowed


@pytest.mark.parametrize("op", ["update-graph", "client-desires-keys", "cancel-keys", "subscribe-topic", "unheard-of"])
def test_node_cannot_stream_client_ops(op):
    assert not may_stream("scheduler", Role.NODE, op)
    assert not may_open("scheduler", Role.NODE, "connection_stream")


@pytest.mark.parametrize("role", [Role.USER, Role.ADMIN])
@pytest.mark.parametrize("op", ["task-finished", "task-erred", "add-keys", "steal-response", "worker-status-change"])
def test_user_cannot_stream_worker_ops(role, op):
    assert not may_stream("scheduler", role, op)
    assert may_stream("scheduler", role, "update-graph")
    assert may_stream("scheduler", Role.NODE, op)


FIRST = """
from halves import begun
begun["first"].set()
assert begun["second"].wait(30)
import second_half
whole = 1
"""
SECOND = """
import time
from halves import begun
begun["second"].set()
assert begun["first"].wait(30)
time.sleep(0.3)  # until the other thread waits for this module, which nothing shows
from first_half import whole
"""


def test_concurrent_import_retried(tmp_path, monkeypatch):
    """Two threads that import parts of a package wait for each other, and Python shows one of them half a module."""
    for name, text in (("first_half", FIRST), ("second_half", SECOND)):
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    begun = {"first": threading.Event(), "second": threading.Event()}
    monkeypatch.setitem(sys.modules, "halves", SimpleNamespace(begun=begun))
    errors = []

    def read():
        try:
            import second_half
        except ImportError as error:
            errors.append(str(error))
            raise
        return second_half.whole

    other = threading.Thread(target=__import__, args=("first_half",))
    other.start()
    try:
        assert retry_partial_import(read) == 1
    finally:
        other.join()
        sys.modules.pop("first_half", None)
        sys.modules.pop("second_half", None)
    assert all("partially initialized module 'first_half'" in error for error in errors)


def test_persistent_import_error_raised():
    delays = []

    def read():
        raise ImportError("cannot import name 'a' from partially initialized module 'b'")

    with pytest.raises(ImportError):
        retry_partial_import(read, delays.append)
    assert 0 < sum(delays) < 2
    with pytest.raises(ModuleNotFoundError):
        retry_partial_import(lambda: __import__("nowhere"), pytest.fail)

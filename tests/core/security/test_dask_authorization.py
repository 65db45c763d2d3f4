"""The Dask operations that each role may use."""

import pytest

from computemesh.security.certificates import Role
from computemesh.security.dask_authorization import may_call, may_stream


@pytest.mark.parametrize(
    ("side", "role", "op", "allowed"),
    [
        ("scheduler", Role.NODE, "register-worker", True),
        ("scheduler", Role.NODE, "heartbeat_worker", True),
        ("scheduler", Role.NODE, "register-client", False),
        ("scheduler", Role.NODE, "run_function", False),
        ("scheduler", Role.NODE, "update_graph", False),
        ("scheduler", Role.NODE, "mesh_signal_tasks", False),
        ("scheduler", Role.USER, "register-client", True),
        ("scheduler", Role.USER, "mesh_signal_tasks", True),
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
        ("worker", Role.NODE, "mesh_checkpoint_chunk", True),
        ("worker", Role.USER, "mesh_checkpoint_chunk", False),
        ("worker", Role.ADMIN, "mesh_checkpoint_chunk", False),
        ("scheduler", Role.NODE, "mesh_checkpoints", True),
        ("scheduler", Role.USER, "mesh_checkpoints", False),
        ("scheduler", Role.USER, "mesh_checkpoint_status", False),
        ("scheduler", Role.NODE, None, False),
        ("worker", Role.USER, None, False),
    ],
)
def test_allowed_operations(side, role, op, allowed):
    assert may_call(side, role, op) is allowed


@pytest.mark.parametrize("op", ["update-graph", "client-desires-keys", "cancel-keys", "subscribe-topic", "unheard-of"])
def test_node_cannot_stream_client_ops(op):
    assert not may_stream("scheduler", Role.NODE, op)
    assert not may_call("scheduler", Role.NODE, "connection_stream")


@pytest.mark.parametrize("role", [Role.USER, Role.ADMIN])
@pytest.mark.parametrize("op", ["task-finished", "task-erred", "add-keys", "steal-response", "worker-status-change"])
def test_user_cannot_stream_worker_ops(role, op):
    assert not may_stream("scheduler", role, op)
    assert may_stream("scheduler", role, "update-graph")
    assert may_stream("scheduler", Role.NODE, op)

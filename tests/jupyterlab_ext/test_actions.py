"""The panel can order what is on its list, and nothing else."""

from __future__ import annotations

import pytest

from computemesh.exceptions import RequestRejectedError
from computemesh.jupyterlab_ext.handlers import order


@pytest.mark.parametrize(
    ("asked", "path", "body"),
    [
        ({"action": "cordon", "node": "desk"}, "/v1/nodes/desk/cordon", {}),
        ({"action": "drain", "node": "../tokens?x"}, "/v1/nodes/..%2Ftokens%3Fx/drain", {"timeout": 600.0}),
        ({"action": "stop", "key": "sum-1"}, "/v1/stop", {"key": "sum-1"}),
        ({"action": "migrate", "key": "sum-1"}, "/v1/migrate", {"key": "sum-1", "node": ""}),
    ],
)
def test_an_order_is_one_request_of_a_fixed_list(asked, path, body):
    assert order(asked) == (path, body)


@pytest.mark.parametrize(
    "asked",
    [
        {},
        {"action": "revoke", "node": "desk"},
        {"action": "cordon"},
        {"action": "stop", "key": ["a"]},
        {"action": "stop"},
    ],
)
def test_anything_else_is_refused(asked):
    with pytest.raises(RequestRejectedError):
        order(asked)

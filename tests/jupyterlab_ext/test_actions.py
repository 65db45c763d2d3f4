"""Only the supported dashboard actions are forwarded to the driver."""

from __future__ import annotations

import pytest

from computemesh.exceptions import RequestRejectedError
from computemesh.jupyterlab_ext.handlers import to_driver_request


@pytest.mark.parametrize(
    ("payload", "path", "body"),
    [
        ({"action": "cordon", "node": "desk"}, "/v1/nodes/desk/cordon", {}),
        ({"action": "drain", "node": "../tokens?x"}, "/v1/nodes/..%2Ftokens%3Fx/drain", {"timeout": 600.0}),
        ({"action": "stop", "key": "sum-1"}, "/v1/stop", {"key": "sum-1"}),
        ({"action": "migrate", "key": "sum-1"}, "/v1/migrate", {"key": "sum-1", "node": ""}),
    ],
)
def test_action_maps_to_driver_request(payload, path, body):
    assert to_driver_request(payload) == (path, body)


@pytest.mark.parametrize(
    "payload",
    [
        {},
        {"action": "revoke", "node": "desk"},
        {"action": "cordon"},
        {"action": "stop", "key": ["a"]},
        {"action": "stop"},
    ],
)
def test_invalid_action_rejected(payload):
    with pytest.raises(RequestRejectedError):
        to_driver_request(payload)

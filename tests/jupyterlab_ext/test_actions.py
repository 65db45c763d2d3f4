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
        ({"action": "stop", "key": "sum-1", "cluster": "a"}, "/v1/stop", {"key": "sum-1", "cluster": "a"}),
        ({"action": "migrate", "key": "sum-1"}, "/v1/migrate", {"key": "sum-1", "node": "", "cluster": ""}),
        ({"action": "stop-cluster", "cluster": "a"}, "/v1/stop-cluster", {"cluster": "a"}),
        ({"action": "retry-job", "job": "job-1"}, "/v1/retry-job", {"job": "job-1"}),
        ({"details": "job", "name": "j", "index": 25}, "/v1/details/job", {"name": "j", "cluster": "", "index": 25}),
        ({"details": "stage", "name": "1 x", "cluster": "a"}, "/v1/details/stage", {"name": "1 x", "cluster": "a"}),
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
        {"action": "stop-cluster"},
    ],
)
def test_invalid_action_rejected(payload):
    with pytest.raises(RequestRejectedError):
        to_driver_request(payload)

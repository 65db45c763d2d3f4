"""Version skew between the driver and its nodes."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any, get_args

import pytest

from computemesh.exceptions import DriverError
from computemesh.net.api_client import Versions, local_versions
from computemesh.protocol.agent import AgentToDriver, DriverToAgent
from computemesh.protocol.codec import decode_known, encode
from computemesh.versions import check_versions

DRIVER = Versions("1.4.2", "2026.8.0", "3.11", 1)


@pytest.mark.parametrize(
    ("peer", "message"),
    [
        ({}, ""),
        ({"computemesh": "1.4.0"}, ""),
        ({"computemesh": "1.3.9"}, ""),
        ({"computemesh": "1.5.0rc1"}, ""),
        ({"computemesh": "1.2.9"}, "1.2.9 is incompatible with the driver's 1.4.2"),
        ({"computemesh": "1.6.0"}, "1.6.0 is incompatible with the driver's 1.4.2"),
        ({"computemesh": "2.4.2"}, "2.4.2 is incompatible with the driver's 1.4.2"),
        ({"computemesh": ""}, "is incompatible"),
        ({"protocol": 2}, "Protocol version 2 does not match the driver's 1"),
        ({"python": "3.12"}, ""),
        ({"distributed": "2026.3.0"}, ""),
    ],
)
def test_check_versions(peer, message):
    mismatch = check_versions(replace(DRIVER, **peer), DRIVER)
    assert bool(mismatch) == bool(message)
    assert message in mismatch


def test_same_version_is_compatible():
    assert not check_versions(local_versions(), local_versions())


def test_old_protocol_is_rejected():
    assert check_versions(replace(local_versions(), protocol=1), local_versions())


RECORDED_MESSAGES = """
{"op":"hello","version":4,"incarnation":7,"info":{"name":"desk","hostname":"desk.example","os":"Linux 6.1","architecture":"x86_64","python":"3.11","computemesh":"0.1.0","distributed":"2026.8.0","cores":4.0,"cpus":8,"ram":8000000000,"cpu_model":"AMD EPYC","core_speed":31.5,"gpus":[{"name":"NVIDIA A100","vram":42949672960}],"cuda":[12,4],"site":"london/floor2","pools":["night"],"dedicated":false,"owner":"","priority":"","sandbox":"","packages":{"numpy":"2.1.0"}}}
{"op":"heartbeat","sequence":3,"samples":[{"time":1765000000.0,"cpu":12.5,"cpu_mesh":0.0,"ram_free":4000000000,"disk_free":null,"disk_read":null,"disk_write":null,"net_in":null,"net_out":null,"gpus":[{"vram_free":40000000000,"load":3.0,"temperature":41.0}],"battery":null,"charging":null,"temperature":null,"input_age":null,"users":[],"sequence":0,"seconds":0.0,"available":false}],"harvest":"available","reason":"Lent: nobody is here.","task_allowlist":{"users":["ada"],"pools":null,"executors":null},"network":{"round_trip":0.002,"throughput":940000000.0},"allocations":[{"cluster":"ada-1f","state":"running","worker":"tls://10.0.0.7:41234","slots":2,"running":1}]}
{"op":"node-event","kind":"worker-died","text":"the worker was killed","data":{"code":9}}
{"op":"leaving","reason":"the agent was stopped"}
{"op":"welcome","heartbeat_interval":2.0,"allowlist":{"op":"allowlist","valid":{},"revoked":[7]},"rules":{"default":{"idle-after":"10 min"}}}
{"op":"configure-allocation","user":"ada","credentials":{"cluster":"ada-1f","scheduler":"tls://10.0.0.1:8791","authority":"A","certificate":"C","key":"K"},"environment":{"python":"3.12","packages":[{"name":"numpy","version":"2.1.0"}]},"revoked_nodes":{"rack":1765000000.0}}
{"op":"set-allocations","slots":{"ada-1f":2},"grace_period":120.0,"stopped":["bob-2e"]}
{"op":"policy-update","rules":{"ceiling":{"min-battery":"70 %"}}}
{"op":"heartbeat-ack","sequence":3,"unschedulable_reasons":["is cordoned"],"persisted_sequence":2}
{"op":"allowlist","valid":{"9f86":"desk"},"revoked":[7,8],"incremental":false}
{"op":"leave","reason":"it was revoked by an administrator"}
"""  # noqa: E501
"""Messages recorded from version 0.1.0. Rolling upgrades depend on them: edit only if `PROTOCOL_VERSION` changes."""
LINES = RECORDED_MESSAGES.strip().splitlines()
MAPPING_FIELDS = {"rules", "packages", "data", "valid", "slots", "revoked_nodes"}
"""Fields whose values are mappings with arbitrary keys."""


def get_message_type(line: str) -> Any:
    agent_ops = {kind.__struct_config__.tag for kind in get_args(AgentToDriver)}
    return AgentToDriver if json.loads(line)["op"] in agent_ops else DriverToAgent


def map_structs(value: Any, change: Callable[[dict[str, Any]], dict[str, Any]]) -> Any:
    """Apply `change` to every struct nested in `value`."""
    if isinstance(value, list):
        return [map_structs(item, change) for item in value]
    if isinstance(value, dict):
        return change(
            {
                key: item if key in MAPPING_FIELDS and not isinstance(item, list) else map_structs(item, change)
                for key, item in value.items()
            }
        )
    return value


def includes(actual: Any, expected: Any) -> bool:
    """Return whether `actual` is a recursive superset of `expected`."""
    if isinstance(expected, dict):
        return all(name in actual and includes(actual[name], value) for name, value in expected.items())
    if isinstance(expected, list):
        return len(actual) == len(expected) and all(map(includes, actual, expected))
    return bool(actual == expected)


@pytest.mark.parametrize("line", LINES, ids=[json.loads(line)["op"] for line in LINES])
def test_recorded_messages_decode(line):
    message = decode_known(line, get_message_type(line))
    assert includes(json.loads(encode(message)), json.loads(line))
    newer = map_structs(json.loads(line), lambda fields: {**fields, "invented-later": {"by": ["a newer version"]}})
    assert decode_known(json.dumps(newer), get_message_type(line)) == message


REQUIRED_FIELDS = {
    "op",
    "version",
    "incarnation",
    "info",
    "name",
    "sequence",
    "time",
    "vram",
    "vram_free",
    "load",
    "kind",
    "text",
}
REQUIRED_FIELDS |= {"reason", "scheduler", "heartbeat_interval", "rules"}
REQUIRED_FIELDS |= {"user", "credentials", "cluster", "authority", "certificate", "key", "environment", "python"}
REQUIRED_FIELDS |= {"slots", "grace_period"}
"""Fields that every version sends. All other fields need a default."""


@pytest.mark.parametrize("line", LINES, ids=[json.loads(line)["op"] for line in LINES])
def test_missing_fields_have_defaults(line):
    older = map_structs(
        json.loads(line), lambda fields: {key: item for key, item in fields.items() if key in REQUIRED_FIELDS}
    )
    assert decode_known(json.dumps(older), get_message_type(line)) is not None


def test_unknown_message_is_ignored():
    assert decode_known('{"op": "invented-later", "to": ["all"]}', DriverToAgent) is None
    for invalid in ("no json", "[]", '{"op": "welcome"}', '{"op": 7}'):
        with pytest.raises(DriverError):
            decode_known(invalid, DriverToAgent)

"""Versions that are neighbours work together, and read one another's messages."""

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

OURS = Versions("1.4.2", "2026.8.0", "3.11", 1)


@pytest.mark.parametrize(
    ("theirs", "speaks", "works", "says"),
    [
        ({}, True, True, ""),
        ({"computemesh": "1.4.0"}, True, True, ""),
        ({"computemesh": "1.3.9"}, True, True, ""),
        ({"computemesh": "1.5.0rc1"}, True, True, ""),
        ({"computemesh": "1.2.9"}, False, False, "1.2.9 there and 1.4.2 at the driver"),
        ({"computemesh": "1.6.0"}, False, False, "1.6.0 there and 1.4.2"),
        ({"computemesh": "2.4.2"}, False, False, "2.4.2 there and 1.4.2"),
        ({"computemesh": ""}, False, False, "too far apart"),
        ({"protocol": 2}, False, False, "protocol is version 2 there and 1 at the driver"),
        ({"python": "3.12"}, False, False, "use Python 3.11 there"),
        ({"distributed": "2026.3.0"}, True, False, "install distributed==2026.8.0 there"),
    ],
)
def test_neighbours_work_together_and_others_are_told_why_not(theirs, speaks, works, says):
    found = check_versions(replace(OURS, **theirs), OURS)
    assert (not found.text or found.upgradable, not found.text) == (speaks, works)
    assert says in found.text


def test_a_version_works_with_itself():
    assert not check_versions(local_versions(), local_versions()).text


def test_agent_without_scheduler_role_refused():
    found = check_versions(replace(local_versions(), protocol=1), local_versions())
    assert found.text
    assert not found.upgradable


SAID = """
{"op":"hello","version":3,"incarnation":7,"info":{"name":"desk","hostname":"desk.example","os":"Linux 6.1","architecture":"x86_64","python":"3.11","computemesh":"0.1.0","distributed":"2026.8.0","cores":4.0,"cpus":8,"ram":8000000000,"cpu_model":"AMD EPYC","core_speed":31.5,"gpus":[{"name":"NVIDIA A100","vram":42949672960}],"cuda":[12,4],"site":"london/floor2","pools":["night"],"dedicated":false,"owner":"","priority":"","sandbox":"","packages":{"numpy":"2.1.0"}}}
{"op":"heartbeat","sequence":3,"samples":[{"time":1765000000.0,"cpu":12.5,"cpu_mesh":0.0,"ram_free":4000000000,"disk_free":null,"disk_read":null,"disk_write":null,"net_in":null,"net_out":null,"gpus":[{"vram_free":40000000000,"load":3.0,"temperature":41.0}],"battery":null,"charging":null,"temperature":null,"input_age":null,"users":[],"sequence":0,"seconds":0.0,"available":false}],"harvest":"available","reason":"Lent: nobody is here.","task_allowlist":{"users":["ada"],"pools":null,"executors":null},"network":{"round_trip":0.002,"throughput":940000000.0},"worker":"tls://10.0.0.7:41234"}
{"op":"node-event","kind":"worker-died","text":"the worker was killed","data":{"code":9}}
{"op":"leaving","reason":"the agent was stopped"}
{"op":"welcome","scheduler":"tls://10.0.0.1:8791","heartbeat_interval":2.0,"allowlist":{"op":"allowlist","valid":{},"revoked":[7]},"rules":{"default":{"idle-after":"10 min"}}}
{"op":"policy-update","rules":{"ceiling":{"min-battery":"70 %"}}}
{"op":"heartbeat-ack","sequence":3,"unschedulable_reasons":["is cordoned"],"persisted_sequence":2}
{"op":"allowlist","valid":{"9f86":"desk"},"revoked":[7,8],"incremental":false}
{"op":"leave","reason":"it was revoked by an administrator"}
"""  # noqa: E501
"""What agents and drivers of version 0.1.0 say, as it went over the wire. While `PROTOCOL_VERSION` is 3, never change a
line: whatever reads them no longer breaks meshes that are being upgraded."""
LINES = SAID.strip().splitlines()
FREE = {"rules", "packages", "data", "valid"}
"""Tables whose keys are not ours."""


def kinds_of(line: str) -> Any:
    agents = {kind.__struct_config__.tag for kind in get_args(AgentToDriver)}
    return AgentToDriver if json.loads(line)["op"] in agents else DriverToAgent


def changed(value: Any, change: Callable[[dict[str, Any]], dict[str, Any]]) -> Any:
    """Apply `change` to every object within `value` whose fields are ours."""
    if isinstance(value, list):
        return [changed(each, change) for each in value]
    if isinstance(value, dict):
        return change({key: each if key in FREE else changed(each, change) for key, each in value.items()})
    return value


def includes(known: Any, said: Any) -> bool:
    """Return whether `known` has all that was `said`; it may have more."""
    if isinstance(said, dict):
        return all(name in known and includes(known[name], value) for name, value in said.items())
    if isinstance(said, list):
        return len(known) == len(said) and all(map(includes, known, said))
    return bool(known == said)


@pytest.mark.parametrize("line", LINES, ids=[json.loads(line)["op"] for line in LINES])
def test_what_a_neighbour_says_is_read(line):
    message = decode_known(line, kinds_of(line))
    assert includes(json.loads(encode(message)), json.loads(line))
    newer = changed(json.loads(line), lambda fields: {**fields, "invented-later": {"by": ["a newer version"]}})
    assert decode_known(json.dumps(newer), kinds_of(line)) == message


NEEDED = {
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
NEEDED |= {"reason", "scheduler", "heartbeat_interval", "rules"}
"""What the very first version always said; any field since then has a default."""


@pytest.mark.parametrize("line", LINES, ids=[json.loads(line)["op"] for line in LINES])
def test_what_an_older_neighbour_does_not_say_yet_has_a_default(line):
    older = changed(json.loads(line), lambda fields: {key: each for key, each in fields.items() if key in NEEDED})
    assert decode_known(json.dumps(older), kinds_of(line)) is not None


def test_a_kind_of_message_that_only_a_newer_neighbour_knows_is_passed_over():
    assert decode_known('{"op": "invented-later", "to": ["all"]}', DriverToAgent) is None
    for wrong in ("no json", "[]", '{"op": "welcome"}', '{"op": 7}'):
        with pytest.raises(DriverError):
            decode_known(wrong, DriverToAgent)

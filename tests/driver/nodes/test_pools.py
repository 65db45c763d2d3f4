"""Rule-based pool membership."""

from __future__ import annotations

import datetime as dt

import pytest

from computemesh.driver.nodes.pools import match_pools, parse_pool_rules, summarize_pools
from computemesh.exceptions import ConfigurationError
from computemesh.models.node import GpuInfo, HarvestState, Health, Node, NodeInfo

RULES = parse_pool_rules(
    {
        "gpu": "vram >= 8GB",
        "memory": "ram >= 64GB and cores > 4",
        "night": "calendar('daily 18:00-08:00; weekends')",
        "london": "'london' in sites",
        "by-day": "not calendar('daily 18:00-08:00')",
        "fast": "speed > 2",
    }
)
NOON = dt.datetime.fromisoformat("2026-12-01 12:00").astimezone()
NIGHT = dt.datetime.fromisoformat("2026-12-01 23:00").astimezone()
SATURDAY = dt.datetime.fromisoformat("2026-12-05 12:00").astimezone()


@pytest.mark.parametrize(
    ("info", "now", "pools"),
    [
        (NodeInfo("n"), NOON, {"by-day"}),
        (NodeInfo("n"), NIGHT, {"night"}),
        (NodeInfo("n"), SATURDAY, {"night", "by-day"}),
        (NodeInfo("n", gpus=(GpuInfo("a", 4 * 10**9), GpuInfo("b", 24 * 10**9))), NIGHT, {"gpu", "night"}),
        (NodeInfo("n", gpus=(GpuInfo("a", 4 * 10**9),)), NIGHT, {"night"}),
        (NodeInfo("n", ram=64 * 10**9, cores=8), NIGHT, {"memory", "night"}),
        (NodeInfo("n", ram=64 * 10**9, cores=4), NIGHT, {"night"}),
        (NodeInfo("n", site="london/floor2"), NIGHT, {"london", "night"}),
        (NodeInfo("n", site="londonderry"), NIGHT, {"night"}),
        (NodeInfo("n", core_speed=3.0), NIGHT, {"fast", "night"}),
    ],
)
def test_match_pools(info, now, pools):
    assert match_pools(RULES, info, now) == pools


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        ("vram >= 8 gigabytes", "pools.p: 'vram >= 8 gigabytes' is not a valid expression"),
        ("memory > 4", "unknown variable 'memory' (choose from name, site"),
        ("ram > 'much'", "cannot compare"),
        ("calendar('sometimes')", "Invalid calendar 'sometimes'"),
        ("open('/etc/passwd')", "is not allowed"),
        ("calendar(name)", "is not allowed"),
        ("().__class__", "is not allowed"),
    ],
)
def test_invalid_rule(rule, message):
    with pytest.raises(ConfigurationError, match=message.replace("(", r"\(")):
        parse_pool_rules({"p": rule})


def test_summary_counts_available_nodes():
    def make_node(name: str, harvest: HarvestState = HarvestState.AVAILABLE, **fields: object) -> Node:
        info = NodeInfo(name, cores=4, ram=10**9, pools=("office",))
        return Node(info, harvest=harvest, worker="tls://1", **fields)  # type: ignore[arg-type]

    nodes = [make_node("a"), make_node("b", HarvestState.IN_USE), make_node("c", health=Health.DEAD)]
    rows = {row["pool"]: row for row in summarize_pools(RULES, nodes)}
    assert rows["office"] == {
        "pool": "office", "rule": "", "nodes": 3, "available": 1, "cores": 4, "ram": 10**9, "gpus": 0
    }  # fmt: skip
    assert rows["gpu"]["nodes"] == 0
    assert rows["gpu"]["rule"] == "vram >= 8GB"

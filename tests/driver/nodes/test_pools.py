"""Pools by rule: which machines belong to a named class, and when."""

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
    ("facts", "now", "pools"),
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
def test_a_node_is_in_the_pools_whose_rules_it_meets(facts, now, pools):
    assert match_pools(RULES, facts, now) == pools


@pytest.mark.parametrize(
    ("rule", "says"),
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
def test_a_rule_that_cannot_be_used_is_named(rule, says):
    with pytest.raises(ConfigurationError, match=says.replace("(", r"\(")):
        parse_pool_rules({"p": rule})


def test_a_pools_row_counts_what_lends_now():
    def node(name: str, harvest: HarvestState = HarvestState.AVAILABLE, **about: object) -> Node:
        facts = NodeInfo(name, cores=4, ram=10**9, pools=("office",))
        return Node(facts, harvest=harvest, worker="tls://1", **about)  # type: ignore[arg-type]

    nodes = [node("a"), node("b", HarvestState.IN_USE), node("c", health=Health.DEAD)]
    rows = {row["pool"]: row for row in summarize_pools(RULES, nodes)}
    assert rows["office"] == {
        "pool": "office", "rule": "", "nodes": 3, "available": 1, "cores": 4, "ram": 10**9, "gpus": 0
    }  # fmt: skip
    assert rows["gpu"]["nodes"] == 0
    assert rows["gpu"]["rule"] == "vram >= 8GB"

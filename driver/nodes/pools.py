"""Assigns nodes to pools with rules about their inventory and the time.

Example configuration::

    computemesh:
      pools:
        gpu: vram >= 8GB
        memory: ram >= 64GB
        night: calendar('weekdays 18:00-08:00')
        london: "'london' in sites"

A node can also enter a pool through ``mesh join --pool``, its join token, or ``mesh label``.
"""

from __future__ import annotations

import ast
import datetime as dt
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

from computemesh.exceptions import ConfigurationError
from computemesh.models.node import HarvestState, Health, Node, NodeInfo, enclosing_sites
from computemesh.models.requirements import parse_requirement
from computemesh.placement import expressions
from computemesh.policy.schedule import Calendar, parse_calendar

RULE_VARIABLES = {
    "name": "the node's name",
    "site": "the node's site, such as london/floor2",
    "sites": "the site and its parents, such as ('london', 'london/floor2')",
    "os": "linux, windows or darwin",
    "cores": "number of cores offered to the mesh",
    "ram": "memory offered to the mesh, in GB",
    "gpus": "number of GPUs",
    "vram": "memory of its largest GPU, in GB",
    "speed": "single-core benchmark score, in millions of iterations per second",
    "dedicated": "whether the node is dedicated to the mesh",
    "owner": "the user who joined the node",
}
_ANY_TIME = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)


def get_rule_variables(info: NodeInfo) -> dict[str, Any]:
    """Return the values of `RULE_VARIABLES` for a node."""
    return {
        "name": info.name,
        "site": info.site,
        "sites": enclosing_sites(info.site),
        "os": info.os.lower() or None,
        "cores": info.cores,
        "ram": info.ram / 1e9 if info.ram else None,
        "gpus": len(info.gpus),
        "vram": max((gpu.vram for gpu in info.gpus), default=0) / 1e9,
        "speed": info.core_speed or None,
        "dedicated": info.dedicated,
        "owner": info.owner or None,
    }


@dataclass(frozen=True, slots=True)
class PoolRule:
    """The membership condition of a pool."""

    pool: str
    text: str
    condition: ast.expr

    def matches(self, info: NodeInfo, now: dt.datetime) -> bool:
        """Return whether the node belongs to the pool at `now`."""
        functions = {"calendar": lambda text: _parse_calendar(text).is_open(now)}
        return bool(expressions.evaluate(self.condition, get_rule_variables(info), functions))


@cache
def _parse_calendar(text: str) -> Calendar:
    return parse_calendar([part.strip() for part in text.split(";")])


def parse_pool_rules(section: Mapping[str, str]) -> tuple[PoolRule, ...]:
    """Parse the ``pools`` configuration section. Raise `ConfigurationError` for an invalid name or rule."""
    return tuple(_parse_rule(str(pool), text) for pool, text in section.items())


def _parse_rule(pool: str, text: str) -> PoolRule:
    try:
        parse_requirement({"pool": pool})  # validates the name
        condition = expressions.parse(text, RULE_VARIABLES, ("calendar",))
        for node in ast.walk(condition):
            if isinstance(node, ast.Call) and isinstance(node.args[0], ast.Constant):
                _parse_calendar(str(node.args[0].value))  # validates calendars that the evaluation below may skip
        rule = PoolRule(pool, text, condition)
        # Evaluate the rule once, to detect type errors before the first node joins.
        rule.matches(NodeInfo("any", site="here", ram=1, core_speed=1.0, os="linux", owner="somebody"), _ANY_TIME)
    except ValueError as error:
        raise ConfigurationError(f"computemesh.pools.{pool}: {error}") from None
    return rule


def match_pools(rules: Iterable[PoolRule], info: NodeInfo, now: dt.datetime) -> frozenset[str]:
    """Return the pools to which a node belongs by rule at `now`."""
    return frozenset(rule.pool for rule in rules if rule.matches(info, now))


def summarize_pools(rules: Iterable[PoolRule], nodes: Iterable[Node]) -> list[dict[str, Any]]:
    """Return the rule, node count and available capacity of each pool, sorted by name."""
    texts = {rule.pool: rule.text for rule in rules}
    all_nodes = list(nodes)
    names = sorted({*texts, *(pool for node in all_nodes for pool in node.info.pools)})
    rows = []
    for name in names:
        members = [node for node in all_nodes if name in node.info.pools]
        available = [
            node
            for node in members
            # `harvest` is the node's sharing state (see `HarvestState`).
            if node.harvest is HarvestState.AVAILABLE and node.health is Health.ALIVE
        ]
        rows.append(
            {
                "pool": name,
                "rule": texts.get(name, ""),
                "nodes": len(members),
                "available": len(available),
                "cores": sum(node.info.cores for node in available),
                "ram": sum(node.info.ram for node in available),
                "gpus": sum(len(node.info.gpus) for node in available),
            }
        )
    return rows

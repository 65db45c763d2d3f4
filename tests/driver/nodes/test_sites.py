"""Site assignment by subnet and Tailscale tag."""

from __future__ import annotations

import asyncio

import pytest

from computemesh.driver.nodes.sites import SiteResolver, match_site, parse_site_rules
from computemesh.exceptions import ConfigurationError
from computemesh.models.node import NodeInfo
from computemesh.testing import async_wait_for

RULES = parse_site_rules(
    {
        "london": "10.1.0.0/16",
        "london/floor2": ["10.1.2.0/24", "fd00:1:2::/64"],
        "berlin": "tag:site-berlin",
        "home": "100.64.0.0/10",
    }
)


@pytest.mark.parametrize(
    ("address", "tags", "site"),
    [
        ("10.1.9.1", (), "london"),
        ("10.1.2.7", (), "london/floor2"),
        ("fd00:1:2::9", (), "london/floor2"),
        ("100.64.0.9", (), "home"),
        ("100.64.0.9", ("tag:laptop", "tag:site-berlin"), "berlin"),
        ("192.168.1.5", ("tag:laptop",), ""),
        ("", (), ""),
    ],
)
def test_rule_precedence(address, tags, site):
    assert match_site(RULES, address, tags) == site


def test_explicit_site_overrides_rules():
    sites = SiteResolver(RULES)
    assert sites.assign_site(NodeInfo("n", site="attic"), "10.1.2.7").site == "attic"
    assert sites.assign_site(NodeInfo("n"), "10.1.2.7").site == "london/floor2"
    assert sites.assign_site(NodeInfo("n"), "192.168.1.5").site == ""


def test_subnets():
    assert SiteResolver(RULES).subnets() == {
        "london": ["10.1.0.0/16"],
        "london/floor2": ["10.1.2.0/24", "fd00:1:2::/64"],
        "home": ["100.64.0.0/10"],
    }


async def test_poll_tags():
    peers = {"a": {"TailscaleIPs": ["100.64.0.9", "fd7a::9"], "Tags": ["tag:site-berlin"]}, "b": {"Tags": None}}
    sites = SiteResolver(RULES, lambda: {"Self": {"TailscaleIPs": ["100.64.0.1"]}, "Peer": peers})
    assert sites.assign_site(NodeInfo("n"), "100.64.0.9").site == "home"
    poller = asyncio.create_task(sites.poll_tags())
    await async_wait_for(lambda: sites.assign_site(NodeInfo("n"), "100.64.0.9").site != "home", "the tagged site")
    assert sites.assign_site(NodeInfo("n"), "fd7a::9").site == "berlin"
    poller.cancel()


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"london": "10.1.0.0/40"}, "sites.london: '10.1.0.0/40' is not a subnet"),
        ({"london": [5.5]}, "or a Tailscale tag"),
        ({"London 2": "10.1.0.0/16"}, "Use a lowercase path"),
    ],
)
def test_invalid_rule(section, message):
    with pytest.raises(ConfigurationError, match=message):
        parse_site_rules(section)

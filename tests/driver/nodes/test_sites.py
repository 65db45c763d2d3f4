"""Where a machine stands, from the address that it comes from or its Tailscale tags."""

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
def test_a_tag_counts_over_a_subnet_and_the_narrowest_subnet_over_others(address, tags, site):
    assert match_site(RULES, address, tags) == site


def test_an_owners_word_wins():
    sites = SiteResolver(RULES)
    assert sites.assign_site(NodeInfo("n", site="attic"), "10.1.2.7").site == "attic"
    assert sites.assign_site(NodeInfo("n"), "10.1.2.7").site == "london/floor2"
    assert sites.assign_site(NodeInfo("n"), "192.168.1.5").site == ""


def test_owners_are_told_where_the_sites_are():
    assert SiteResolver(RULES).subnets() == {
        "london": ["10.1.0.0/16"],
        "london/floor2": ["10.1.2.0/24", "fd00:1:2::/64"],
        "home": ["100.64.0.0/10"],
    }


async def test_tags_are_asked_of_tailscale():
    peers = {"a": {"TailscaleIPs": ["100.64.0.9", "fd7a::9"], "Tags": ["tag:site-berlin"]}, "b": {"Tags": None}}
    sites = SiteResolver(RULES, lambda: {"Self": {"TailscaleIPs": ["100.64.0.1"]}, "Peer": peers})
    assert sites.assign_site(NodeInfo("n"), "100.64.0.9").site == "home"
    asking = asyncio.create_task(sites.poll_tags())
    await async_wait_for(lambda: sites.assign_site(NodeInfo("n"), "100.64.0.9").site != "home", "the tagged site")
    assert sites.assign_site(NodeInfo("n"), "fd7a::9").site == "berlin"
    asking.cancel()


@pytest.mark.parametrize(
    ("written", "says"),
    [
        ({"london": "10.1.0.0/40"}, "sites.london: '10.1.0.0/40' is not a subnet"),
        ({"london": [5.5]}, "or a Tailscale tag"),
        ({"London 2": "10.1.0.0/16"}, "Use a lowercase path"),
    ],
)
def test_a_rule_that_cannot_be_used_is_named(written, says):
    with pytest.raises(ConfigurationError, match=says):
        parse_site_rules(written)

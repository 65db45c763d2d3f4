"""Assigns a default site to each node, based on its IP address or Tailscale tags.

Example configuration::

    computemesh:
      sites:
        london: 10.1.0.0/16
        london/floor2: [10.1.2.0/24, "fd00:1:2::/64"]
        berlin: tag:site-berlin

Tags take precedence over subnets. Among subnets, the longest prefix wins.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from computemesh.exceptions import ConfigurationError
from computemesh.models.node import NodeInfo
from computemesh.net.discovery import tailscale_status, tailscale_tags

logger = logging.getLogger("computemesh.driver")
TAG_PREFIX = "tag:"
TAG_POLL_INTERVAL = 60.0
SITE_PATTERN = re.compile(r"[a-z0-9][a-z0-9._-]*(/[a-z0-9][a-z0-9._-]*)*")


@dataclass(frozen=True, slots=True)
class SiteRule:
    """Maps one subnet or tag to a site."""

    site: str
    subnet: ipaddress.IPv4Network | ipaddress.IPv6Network | None = None
    tag: str = ""


def parse_site_rules(section: Mapping[str, object]) -> tuple[SiteRule, ...]:
    """Parse the ``sites`` configuration section. Raise `ConfigurationError` for an invalid entry."""
    rules: list[SiteRule] = []
    for site, selectors in section.items():
        config_key = f"computemesh.sites.{site}"
        if not SITE_PATTERN.fullmatch(str(site)):
            raise ConfigurationError(f"{config_key}: Invalid site name. Use a lowercase path such as london/floor2.")
        for selector in selectors if isinstance(selectors, list | tuple) else [selectors]:
            if isinstance(selector, str) and selector.startswith(TAG_PREFIX):
                rules.append(SiteRule(site, tag=selector))
                continue
            try:
                rules.append(SiteRule(site, ipaddress.ip_network(str(selector), strict=False)))
            except ValueError:
                raise ConfigurationError(
                    f"{config_key}: {selector!r} is not a subnet (such as 10.1.2.0/24) "
                    "or a Tailscale tag (such as tag:site-berlin)."
                ) from None
    return tuple(rules)


def match_site(rules: Iterable[SiteRule], address: str, tags: Iterable[str] = ()) -> str:
    """Return the site for an IP address and tags, or an empty string if no rule matches."""
    node_tags, all_rules = set(tags), list(rules)
    for rule in all_rules:
        if rule.tag in node_tags:
            return rule.site
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return ""
    matches = [rule for rule in all_rules if rule.subnet is not None and ip in rule.subnet]
    return max(matches, key=lambda rule: rule.subnet.prefixlen if rule.subnet else 0).site if matches else ""


class SiteResolver:
    """Applies site rules. `get_status` returns the output of ``tailscale status --json``."""

    def __init__(
        self, rules: tuple[SiteRule, ...], get_status: Callable[[], Mapping[str, Any]] = tailscale_status
    ) -> None:
        self._rules, self._get_status = rules, get_status
        self._tags: Mapping[str, tuple[str, ...]] = {}
        self._cache: dict[str, str] = {}

    def assign_site(self, info: NodeInfo, address: str) -> NodeInfo:
        """Return `info` with the site that matches `address`, unless it already has a site."""
        if info.site or not self._rules:
            return info
        if address not in self._cache:
            self._cache[address] = match_site(self._rules, address, self._tags.get(address, ()))
        return replace(info, site=self._cache[address])

    def subnets(self) -> dict[str, list[str]]:
        """Return the subnets of each site. Agents need them for policies that share only at certain sites."""
        subnets: dict[str, list[str]] = {}
        for rule in self._rules:
            if rule.subnet is not None:
                subnets.setdefault(rule.site, []).append(str(rule.subnet))
        return subnets

    async def poll_tags(self) -> None:
        """Refresh the Tailscale tags until cancelled. Return immediately if no rule uses a tag."""
        last_error = ""
        while any(rule.tag for rule in self._rules):
            try:
                tags = tailscale_tags(await asyncio.to_thread(self._get_status))
                if tags != self._tags:
                    self._tags, self._cache = tags, {}
            except ConfigurationError as error:
                if str(error) != last_error:
                    last_error = str(error)
                    logger.warning("Cannot read the Tailscale tags used in computemesh.sites: %s", error)
            await asyncio.sleep(TAG_POLL_INTERVAL)

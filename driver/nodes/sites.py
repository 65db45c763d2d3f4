"""Where nodes stand when their owners do not say: from the address that they come from, or their Tailscale tags.

    computemesh:
      sites:
        london: 10.1.0.0/16
        london/floor2: [10.1.2.0/24, "fd00:1:2::/64"]
        berlin: tag:site-berlin

A tag is more than a subnet, and the narrowest subnet counts.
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
TAG = "tag:"
REFRESH_SECONDS = 60.0
SITE_PATTERN = re.compile(r"[a-z0-9][a-z0-9._-]*(/[a-z0-9][a-z0-9._-]*)*")


@dataclass(frozen=True, slots=True)
class SiteRule:
    """One sign of a site: a subnet, or a tag."""

    site: str
    subnet: ipaddress.IPv4Network | ipaddress.IPv6Network | None = None
    tag: str = ""


def parse_site_rules(written: Mapping[str, Any]) -> tuple[SiteRule, ...]:
    """Read the configuration's sites.

    Raises:
        ConfigurationError: a name, subnet or tag cannot be used; says which.
    """
    rules: list[SiteRule] = []
    for site, signs in written.items():
        where = f"computemesh.sites.{site}"
        if not SITE_PATTERN.fullmatch(str(site)):
            raise ConfigurationError(f"{where}: name a site in lower case, as a path such as london/floor2")
        for sign in signs if isinstance(signs, list | tuple) else [signs]:
            if isinstance(sign, str) and sign.startswith(TAG):
                rules.append(SiteRule(site, tag=sign))
                continue
            try:
                rules.append(SiteRule(site, ipaddress.ip_network(str(sign), strict=False)))
            except ValueError:
                raise ConfigurationError(
                    f"{where}: {sign!r} is no subnet such as 10.1.2.0/24, nor a Tailscale tag such as tag:site-berlin"
                ) from None
    return tuple(rules)


def site_of(rules: Iterable[SiteRule], address: str, tags: Iterable[str] = ()) -> str:
    """Return where a machine stands that comes from `address` and has these tags; empty when no rule knows it."""
    known, all_rules = set(tags), list(rules)
    for rule in all_rules:
        if rule.tag in known:
            return rule.site
    try:
        own = ipaddress.ip_address(address)
    except ValueError:
        return ""
    fitting = [rule for rule in all_rules if rule.subnet is not None and own in rule.subnet]
    return max(fitting, key=lambda rule: rule.subnet.prefixlen if rule.subnet else 0).site if fitting else ""


class SiteResolver:
    """The rules, and which tags Tailscale's peers have now. `status` returns Tailscale's own."""

    def __init__(self, rules: tuple[SiteRule, ...], status: Callable[[], Mapping[str, Any]] = tailscale_status) -> None:
        self._rules, self._status = rules, status
        self._tags: Mapping[str, tuple[str, ...]] = {}
        self._known: dict[str, str] = {}

    def assign_site(self, facts: NodeInfo, address: str) -> NodeInfo:
        """Return `facts` with a site: the owner's word, else what the rules say of `address`."""
        if facts.site or not self._rules:
            return facts
        if address not in self._known:
            self._known[address] = site_of(self._rules, address, self._tags.get(address, ()))
        return replace(facts, site=self._known[address])

    def subnets(self) -> dict[str, list[str]]:
        """Return the subnets by site, for owners who lend at some sites only; a tag tells nothing to the machine."""
        found: dict[str, list[str]] = {}
        for rule in self._rules:
            if rule.subnet is not None:
                found.setdefault(rule.site, []).append(str(rule.subnet))
        return found

    async def poll_tags(self) -> None:
        """Ask Tailscale for its peers' tags now and then, where a rule names one; for ever."""
        said = ""
        while any(rule.tag for rule in self._rules):
            try:
                tags = tailscale_tags(await asyncio.to_thread(self._status))
                if tags != self._tags:
                    self._tags, self._known = tags, {}
            except ConfigurationError as error:
                if str(error) != said:
                    said = str(error)
                    logger.warning("computemesh.sites names Tailscale's tags, and they cannot be known: %s", error)
            await asyncio.sleep(REFRESH_SECONDS)

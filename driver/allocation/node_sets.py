"""Sets of nodes as integers, in which bit ``i`` stands for the node with the ``i``-th highest score.

The allocator intersects sets of up to 10,000 nodes for each decision. With integers, this takes under a microsecond.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from computemesh.driver.allocation.model import ClusterClaim, NodeOffer

NodeSet = int
_STRIDE = 32


def iterate(*preferences: NodeSet) -> Iterator[int]:
    """Yield each node once: first the nodes of the first set from the highest score down, then those of the next."""
    seen = 0
    for nodes in preferences:
        remaining = nodes ^ (nodes & seen)
        while remaining:
            rest = remaining & (remaining - 1)
            yield (remaining ^ rest).bit_length() - 1
            remaining = rest
        seen |= nodes


class NodeIndex:
    """The offered nodes in order of score, and the sets of nodes that meet a requirement."""

    def __init__(self, offers: Sequence[NodeOffer]) -> None:
        self.offers = sorted(offers, key=lambda offer: (-offer.score, offer.name))
        self.positions = {offer.name: node for node, offer in enumerate(self.offers)}
        self.bits = [1 << node for node in range(len(offers))]
        self.all: NodeSet = (1 << len(offers)) - 1
        self.unrestricted = self.select(offer.name for offer in offers if not offer.restricted)
        self._public = self.select(offer.name for offer in offers if offer.users is None)
        self._by_user: dict[str, NodeSet] = defaultdict(int)
        self._by_pool: dict[str, NodeSet] = defaultdict(int)
        by_allowlist: dict[frozenset[str], NodeSet] = defaultdict(int)
        for offer, bit in zip(self.offers, self.bits, strict=True):
            if offer.users:
                by_allowlist[offer.users] |= bit
            for pool in offer.pools:
                self._by_pool[pool] |= bit
        for users, nodes in by_allowlist.items():
            for user in users:
                self._by_user[user] |= nodes

    def select(self, names: Iterable[str]) -> NodeSet:
        """Return the nodes with these names. Unknown names are ignored."""
        digits = bytearray(b"0" * (len(self.offers) + 1))
        for node in map(self.positions.get, names):
            if node is not None:
                digits[~node] = 49  # "1"
        return int(digits, 2)

    def get_allowed(self, claim: ClusterClaim) -> NodeSet:
        """Return the nodes on which a cluster may have a worker."""
        nodes = self._public | self._by_user.get(claim.user, 0)
        if claim.options.pools:
            in_pools = 0
            for pool in self._by_pool.keys() & claim.options.pools:
                in_pools |= self._by_pool[pool]
            nodes &= in_pools
        return nodes & ~self.select(claim.excluded) if claim.excluded else nodes


class CapacityIndex:
    """Finds the nodes that have at least a given amount of one resource."""

    def __init__(self, amounts: Sequence[int], bits: Sequence[NodeSet]) -> None:
        order = sorted(range(len(amounts)), key=amounts.__getitem__, reverse=True)
        self._negated = [-amounts[node] for node in order]
        self._bits = [bits[node] for node in order]
        self._prefixes = [0]
        for start in range(0, len(order), _STRIDE):
            self._prefixes.append(self._prefixes[-1] | sum(self._bits[start : start + _STRIDE]))

    def at_least(self, amount: int) -> NodeSet:
        """Return the nodes that have `amount` or more."""
        count = bisect_right(self._negated, -amount)
        if count == len(self._bits):
            return self._prefixes[-1]
        return self._prefixes[count // _STRIDE] | sum(self._bits[count - count % _STRIDE : count])

"""Credits, with which users pay for batch tasks and which the owners of nodes earn. All amounts are integers."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

MAX_AMOUNT = 10**12
"""Limit for one grant. Sums stay far below the range of a 64-bit integer."""
MAX_PRICE = 10**6
MESH_ACCOUNT = "@mesh"
"""Receives the part of each price that the node's owner does not get."""
ISSUER_ACCOUNT = "@issuer"
"""The source of grants. Its balance is the negated sum of all other accounts."""
RESERVE_SUFFIX = "/reserved"
"""Follows a user's name in the name of the account that holds the user's reserved credits."""


class TransferKind(StrEnum):
    """The reason for a transfer."""

    GRANT = "grant"
    RESERVE = "reserve"
    REFUND = "refund"
    PAYOUT = "payout"
    FEE = "fee"


@dataclass(frozen=True, slots=True)
class CreditSettings:
    """The mesh's prices. A task keeps the prices from the time of its submission or retry."""

    enabled: bool = False
    price: int = 10
    """Credits that a user pays for each succeeded task."""
    payout: int = 8
    """The part of `price` that the node's owner gets."""


@dataclass(frozen=True, slots=True)
class CreditAccount:
    """The totals of a user, or of the mesh."""

    name: str
    balance: int = 0
    """Credits that are available for new jobs."""
    reserved: int = 0
    spent: int = 0
    earned: int = 0


@dataclass(frozen=True, slots=True)
class CreditSummary:
    """The response of ``GET /v1/credits``. An administrator gets all accounts, and a user only their own."""

    settings: CreditSettings
    accounts: tuple[CreditAccount, ...]


@dataclass(frozen=True, slots=True)
class Transfer:
    """One entry of the ledger. It debits `source` and credits `destination` with the same amount."""

    sequence: int
    time: float
    """Seconds since the epoch."""
    kind: TransferKind
    source: str
    destination: str
    amount: int
    job: str = ""
    task: int | None = None
    """None if the transfer concerns several tasks."""
    note: str = ""

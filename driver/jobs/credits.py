"""The credits ledger: an append-only, double-entry list of transfers, and each account's running totals.

All functions work inside the caller's transaction, so a task's new state and its transfers are committed together.
"""

from __future__ import annotations

import time

import msgspec
import sqlalchemy as sa

from computemesh.driver.state.schema import credit_accounts as accounts
from computemesh.driver.state.schema import credit_settings, credit_transfers
from computemesh.driver.state.store import upsert
from computemesh.exceptions import RequestRejectedError
from computemesh.models.credits import (
    ISSUER_ACCOUNT,
    MAX_AMOUNT,
    MAX_PRICE,
    MESH_ACCOUNT,
    RESERVE_SUFFIX,
    CreditAccount,
    CreditSettings,
    Transfer,
    TransferKind,
)
from computemesh.utils.formatting import format_count

_PAYMENTS = (TransferKind.PAYOUT, TransferKind.FEE)


def get_settings(connection: sa.Connection) -> CreditSettings:
    """Return the current prices."""
    row = connection.execute(sa.select(credit_settings)).first()
    return CreditSettings() if row is None else CreditSettings(row.enabled, row.price, row.payout)


def set_settings(connection: sa.Connection, settings: CreditSettings) -> None:
    """Replace the prices. Raise `RequestRejectedError` if they are invalid."""
    if not 0 <= settings.payout <= settings.price <= MAX_PRICE:
        raise RequestRejectedError(
            f"Invalid price {settings.price} or payout {settings.payout}. Use 0 <= payout <= price <= {MAX_PRICE}."
        )
    row = {"id": 1, "enabled": settings.enabled, "price": settings.price, "payout": settings.payout}
    upsert(connection, credit_settings, [row])


def grant(connection: sa.Connection, user: str, amount: int, note: str = "", key: str = "") -> bool:
    """Add credits to a user's balance, or withdraw them if `amount` is negative.

    Return False, and change nothing, if this grant was already made with the idempotency key `key`.
    """
    query = sa.select(credit_transfers).where(credit_transfers.c.idempotency_key == key)
    if key and (row := connection.execute(query).first()) is not None:
        stored = (row.destination, row.amount) if row.source == ISSUER_ACCOUNT else (row.source, -row.amount)
        if stored != (user, amount):
            raise RequestRejectedError(
                f"The idempotency key {key!r} belongs to a grant of {stored[1]} to {stored[0]}. Use another key.", 409
            )
        return False
    if not 0 < abs(amount) <= MAX_AMOUNT:
        raise RequestRejectedError(f"Invalid amount {amount}. Use a whole number other than 0, up to {MAX_AMOUNT}.")
    if amount > 0:
        _transfer(connection, TransferKind.GRANT, ISSUER_ACCOUNT, user, amount, note=note, key=key)
    elif (balance := get_account(connection, user).balance) < -amount:
        raise RequestRejectedError(f"Cannot withdraw {-amount} credits: {user} has {balance}. Use a lower amount.", 409)
    else:
        _transfer(connection, TransferKind.GRANT, user, ISSUER_ACCOUNT, -amount, note=note, key=key)
    return True


def quote(connection: sa.Connection, user: str, tasks: int) -> CreditSettings:
    """Return the prices for new tasks, which are 0 while credits are disabled.

    Raises
    ------
    RequestRejectedError
        If the user's balance does not cover the tasks.
    """
    settings = get_settings(connection)
    if not settings.enabled:
        return CreditSettings(price=0, payout=0)
    if (balance := get_account(connection, user).balance) < (total := tasks * settings.price):
        raise RequestRejectedError(
            f"Insufficient credits: the price of {format_count(tasks, 'task')} is {total}, but your balance is "
            f"{balance}. Submit fewer tasks, or ask an administrator to run `mesh credits grant {user} AMOUNT`.",
            402,
        )
    return settings


def reserve(connection: sa.Connection, user: str, job: str, tasks: int) -> CreditSettings:
    """Like `quote`, but also move the tasks' price to the user's reserve."""
    settings = quote(connection, user, tasks)
    _transfer(connection, TransferKind.RESERVE, user, user + RESERVE_SUFFIX, tasks * settings.price, job)
    return settings


def refund(connection: sa.Connection, user: str, job: str, task: int | None, amount: int) -> None:
    """Return reserved credits to the user's balance."""
    _transfer(connection, TransferKind.REFUND, user + RESERVE_SUFFIX, user, amount, job, task)


def pay(connection: sa.Connection, user: str, job: str, task: int, price: int, payout: int, owner: str) -> None:
    """Divide the reserved price of a succeeded task between the node's owner and the mesh."""
    _transfer(connection, TransferKind.PAYOUT, user + RESERVE_SUFFIX, owner, payout, job, task)
    _transfer(connection, TransferKind.FEE, user + RESERVE_SUFFIX, MESH_ACCOUNT, price - payout, job, task)


def get_account(connection: sa.Connection, name: str) -> CreditAccount:
    """Return the totals of a user. They are 0 if the user has no transfers."""
    return next(iter(list_accounts(connection, name)), CreditAccount(name))


def list_accounts(connection: sa.Connection, name: str | None = None) -> list[CreditAccount]:
    """Return the totals of one user, or of all users and the mesh."""
    query = sa.select(accounts).where(accounts.c.name != ISSUER_ACCOUNT)
    if name is not None:
        query = query.where(accounts.c.name.in_((name, name + RESERVE_SUFFIX)))
    rows = {row.name: row for row in connection.execute(query)}
    totals = []
    for key in sorted(key for key in rows if not key.endswith(RESERVE_SUFFIX)):
        held = rows.get(key + RESERVE_SUFFIX)
        reserved, spent = (0, 0) if held is None else (held.balance, held.spent)
        totals.append(CreditAccount(key, rows[key].balance, reserved, spent, rows[key].earned))
    return totals


def list_transfers(connection: sa.Connection, name: str | None, count: int, before: int = 0) -> list[Transfer]:
    """Return the newest transfers of one user or of all, newest first. `before` limits their sequence numbers."""
    columns = credit_transfers.c
    query = sa.select(credit_transfers).order_by(columns.sequence.desc()).limit(count)
    if before:
        query = query.where(columns.sequence < before)
    queries = [query]
    if name is not None:  # Separate queries can each read an index in order.
        own = (name, name + RESERVE_SUFFIX)
        queries = [query.where(column == key) for column in (columns.source, columns.destination) for key in own]
    rows = {row.sequence: row for part in queries for row in connection.execute(part)}
    newest = sorted(rows, reverse=True)[:count]
    return msgspec.convert([rows[sequence] for sequence in newest], list[Transfer], from_attributes=True)


def _transfer(
    connection: sa.Connection,
    kind: TransferKind,
    source: str,
    destination: str,
    amount: int,
    job: str = "",
    task: int | None = None,
    note: str = "",
    key: str = "",
) -> None:
    if not amount:
        return
    entry = {"kind": kind, "source": source, "destination": destination, "amount": amount, "job": job, "task": task}
    connection.execute(
        credit_transfers.insert(), {**entry, "time": time.time(), "note": note, "idempotency_key": key or None}
    )
    paid = amount if kind in _PAYMENTS else 0
    changes = [
        {"name": source, "balance": -amount, "spent": paid, "earned": 0},
        {"name": destination, "balance": amount, "spent": 0, "earned": paid},
    ]
    upsert(connection, accounts, changes, accumulate=True)

"""Each check of the database fails on data with one defect."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from computemesh.chaos.stored_state import (
    AccountRow,
    History,
    Outcome,
    RecordRow,
    StoredState,
    TaskRow,
    TransferRow,
    WriterRow,
    find_violations,
)

GRANT = TransferRow("grant", "@issuer", "bob", 100, note="first")
RESERVE = TransferRow("reserve", "bob", "bob/reserved", 10, "job-1")
PAYOUT = TransferRow("payout", "bob/reserved", "owner", 8, "job-1", 0)
FEE = TransferRow("fee", "bob/reserved", "@mesh", 2, "job-1", 0)


def set_transfers(state, *transfers):
    """Replace the ledger, with matching balances."""
    balances = Counter()
    for transfer in transfers:
        balances[transfer.source] -= transfer.amount
        balances[transfer.destination] += transfer.amount
    state.transfers, state.accounts = list(transfers), [AccountRow(*item) for item in balances.items()]


@pytest.fixture
def state():
    records = [
        RecordRow(1, 1, "driver-started"),
        RecordRow(2, 1, "token-created", token="stored"),
        RecordRow(3, 2, "driver-started"),
        RecordRow(4, 2, "token-created", token="interrupted"),
    ]
    writers = [WriterRow(1, "10.0.0.1"), WriterRow(2, "10.0.0.2")]
    state = StoredState(records, writers, [TaskRow("job-1", "squares", 0, "succeeded", "4")], [], [])
    set_transfers(state, GRANT, RESERVE, PAYOUT, FEE)
    return state


@pytest.fixture
def history():
    unknown = dict.fromkeys(["interrupted", "dropped"], Outcome.UNKNOWN)
    return History(
        tokens={"stored": Outcome.ACKNOWLEDGED, "refused": Outcome.REFUSED, **unknown},
        grants={"first": Outcome.ACKNOWLEDGED},
        jobs={"squares": Outcome.ACKNOWLEDGED},
        results={"squares": ["4"]},
    )


def test_valid_state(state, history):
    assert find_violations(state, history) == []
    assert history.count_acknowledged() == 3


@pytest.mark.parametrize("kind", ["token", "grant", "job"])
def test_lost_write(state, history, kind):
    getattr(history, f"{kind}s")["lost"] = Outcome.ACKNOWLEDGED
    assert find_violations(state, history) == [f"the acknowledged {kind} lost is stored 0 times"]


@pytest.mark.parametrize("outcome", [Outcome.ACKNOWLEDGED, Outcome.UNKNOWN])
def test_repeated_grant(state, history, outcome):
    history.grants["first"] = outcome
    set_transfers(state, *state.transfers, GRANT)
    assert find_violations(state, history) == [f"the {outcome.name.lower()} grant first is stored 2 times"]


def test_repeated_job(state, history):
    state.tasks.append(replace(state.tasks[0], job="job-2"))
    assert "the acknowledged job squares is stored 2 times" in find_violations(state, history)


@pytest.mark.parametrize(
    ("record", "violation"),
    [
        (RecordRow(5, 2, "token-created", token="refused"), "the refused token refused is stored 1 times"),
        (RecordRow(5, 1, "node-dead"), "record 5 has term 1, but follows a record of term 2"),
        (RecordRow(6, 2, "node-dead"), "the journal has a gap between the records 4 and 6"),
        (RecordRow(5, 2, "driver-started"), "term 2 was started 2 times"),
        (RecordRow(5, 3, "driver-started"), "the triggers recorded no write in term 3"),
    ],
)
def test_invalid_record(state, history, record, violation):
    state.records.append(record)
    assert find_violations(state, history) == [violation]


def test_write_from_old_leader(state, history):
    state.writers.append(WriterRow(2, "10.0.0.1"))
    assert find_violations(state, history) == ["the database accepted writes from 10.0.0.2 and 10.0.0.1 in term 2"]


@pytest.mark.parametrize(
    ("transfers", "violation"),
    [
        ([GRANT], "task 0 of squares has the payments []"),
        ([GRANT, *[RESERVE, PAYOUT, FEE] * 2], "task 0 of squares has the payments [('fee', 2), ('fee', 2), "),
        ([GRANT, RESERVE, PAYOUT, FEE, replace(FEE, source="bob", task=1)], "the unknown task 1 of job-1 was paid"),
        ([GRANT, RESERVE, RESERVE, PAYOUT, FEE], "bob/reserved still holds 10 credits"),
        ([replace(GRANT, amount=1), RESERVE, PAYOUT, FEE], "bob has the negative balance -9"),
    ],
)
def test_invalid_transfers(state, history, transfers, violation):
    set_transfers(state, *transfers)
    [found] = find_violations(state, history)
    assert found.startswith(violation)


def test_wrong_balance(state, history):
    state.accounts.append(AccountRow("eve", 5))
    assert find_violations(state, history) == [
        "the balances add up to 5 instead of 0",
        "eve has the balance 5, but its transfers add up to 0",
    ]


@pytest.mark.parametrize(
    ("change", "violation"),
    [
        ({"result": "5"}, "the client received the results ['4'] of squares, but ['5'] are stored"),
        ({"state": "running"}, "task 0 of squares is running"),
    ],
)
def test_changed_task(state, history, change, violation):
    state.tasks[0] = replace(state.tasks[0], **change)
    assert find_violations(state, history) == [violation]

"""Random sequences of submissions, concurrent claims, late results and crashes, compared with a simple model."""

import contextlib
import itertools
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from computemesh.driver.jobs import credits as ledger
from computemesh.driver.jobs import queries
from computemesh.driver.jobs.queue import JobQueue
from computemesh.exceptions import RequestRejectedError
from computemesh.models.batch import TaskCounts
from computemesh.models.credits import ISSUER_ACCOUNT, MESH_ACCOUNT, RESERVE_SUFFIX, CreditAccount, CreditSettings
from computemesh.protocol.batch import Outcome
from tests.driver.jobs.helpers import make_report, open_queue, submit

USERS = ("ada", "bob")
OWNERS = {"desk": "ada", "rack": "olga", "lab": "olga"}
crashes = st.none() | st.none() | st.integers(0, 8)
"""The number of statements after which the driver crashes, if it does."""


class CrashError(Exception):
    pass


@dataclass
class Task:
    user: str
    retries: int
    prices: CreditSettings
    state: str = "pending"
    attempts: int = 0
    lease: tuple[str, str] | None = None
    result: str = ""


class QueueMachine(RuleBasedStateMachine):
    def __init__(self, location):
        super().__init__()
        self.location = location
        self.queue = open_queue(location)
        self.tasks: dict[tuple[str, int], Task] = {}
        self.keys: dict[tuple[str, str], str] = {}
        self.leases: list[tuple[str, str]] = []
        """The node and the ID of every lease so far, including those that have ended."""
        self.granted, self.spent, self.earned = Counter(), Counter(), Counter()
        self.settings = CreditSettings()
        self.history = []

    def teardown(self):
        self.queue.store.close()

    @property
    def prices(self):
        return self.settings if self.settings.enabled else CreditSettings(price=0, payout=0)

    def get_account(self, name):
        unfinished = (task for task in self.tasks.values() if task.state in ("pending", "running"))
        reserved = sum(task.prices.price for task in unfinished if task.user == name)
        balance = self.granted[name] + self.earned[name] - self.spent[name] - reserved
        return CreditAccount(name, balance, reserved, self.spent[name], self.earned[name])

    def get_tasks(self, job, *states):
        return [task for (other, _), task in self.tasks.items() if other == job and task.state in states]

    def choose_job(self, data):
        return data.draw(st.sampled_from(list(dict.fromkeys(job for job, _ in self.tasks))))

    @contextlib.contextmanager
    def crash_after(self, statements):
        """Abandon the block in the middle of its transaction, and start a new driver."""
        engine, executed = self.queue.store._engine, itertools.count(-2)  # Two statements start a transaction.

        def count(*_):
            if next(executed) == statements:
                raise CrashError

        sa.event.listen(engine, "after_cursor_execute", count)
        try:
            yield
        except CrashError:
            self.restart()
        finally:
            sa.event.remove(engine, "after_cursor_execute", count)

    @initialize()
    def start(self):
        self.configure(CreditSettings(True))
        for user in USERS:
            self.grant(user, 80)
        self.submit("ada", 4, "", 2, None)

    @rule()
    def restart(self):
        self.queue.store.close()
        self.queue = open_queue(self.location)

    @rule(new=st.sampled_from([CreditSettings(True), CreditSettings(), CreditSettings(True, 7, 7)]))
    def configure(self, new):
        with self.queue.transaction() as transaction:
            ledger.set_settings(transaction.connection, new)
        self.settings = new

    @rule(user=st.sampled_from(USERS), amount=st.sampled_from([50, -30]))
    def grant(self, user, amount):
        allowed = self.get_account(user).balance + amount >= 0
        with expect(allowed), self.queue.transaction() as transaction:
            ledger.grant(transaction.connection, user, amount)
        self.granted[user] += amount * allowed

    @rule(
        user=st.sampled_from(USERS),
        count=st.integers(1, 4),
        key=st.sampled_from(["", "a"]),
        retries=st.integers(0, 2),
        crash=crashes,
    )
    def submit(self, user, count, key, retries, crash):
        key = key and f"{count}-{retries}"
        existing = self.keys.get((user, key)) if key else None
        affordable = existing is not None or self.get_account(user).balance >= count * self.prices.price
        with self.crash_after(crash), expect(affordable):
            job = submit(self.queue, user, range(1, count + 1), key, retries=retries)
            assert job == existing or (existing is None and (job, 0) not in self.tasks)
            self.keys[user, key] = job
            for index in range(count):
                self.tasks.setdefault((job, index), Task(user, retries, self.prices))

    @precondition(lambda self: self.queue.state.jobs)
    @rule(data=st.data(), nodes=st.lists(st.sampled_from(list(OWNERS)), min_size=1, max_size=4))
    def claim_concurrently(self, data, nodes):
        job = data.draw(st.sampled_from(list(self.queue.state.jobs)))

        def claim(node):
            with self.queue.transaction() as transaction:
                return transaction.claim(job, node)

        expected = min(len(nodes), len(self.get_tasks(job, "pending")))
        with ThreadPoolExecutor(len(nodes)) as executor:
            claims = [(node, task) for node, task in zip(nodes, executor.map(claim, nodes), strict=True) if task]
        assert len(claims) == expected
        for node, started in sorted(claims, key=lambda claim: claim[1].index):
            task = self.tasks[job, started.index]
            assert (task.state, started.attempt) == ("pending", task.attempts + 1)
            task.state, task.lease = "running", (node, started.lease)
            self.leases.append(task.lease)

    @precondition(lambda self: self.leases)
    @rule(data=st.data(), outcome=st.just(Outcome.SUCCEEDED) | st.sampled_from(Outcome), crash=crashes)
    def report(self, data, outcome, crash):
        """Report any lease so far, which can be late, repeated or from the wrong node."""
        node, lease = data.draw(st.sampled_from(self.leases[::-1]))
        node = data.draw(st.sampled_from([node, node, node, "lab"]))
        with self.crash_after(crash):
            self.record(node, lease, outcome, self.finish(node, lease, outcome))

    @precondition(lambda self: self.leases)
    @rule(data=st.data())
    def race_with_expiry(self, data):
        node, lease = data.draw(st.sampled_from(self.leases[::-1]))
        outcomes = (Outcome.SUCCEEDED, Outcome.INTERRUPTED, Outcome.SUCCEEDED)
        with ThreadPoolExecutor(3) as executor:
            accepted = list(executor.map(lambda outcome: self.finish(node, lease, outcome), outcomes))
        for was_accepted, outcome in sorted(zip(accepted, outcomes, strict=True), reverse=True):
            self.record(node, lease, outcome, was_accepted)

    def finish(self, node, lease, outcome):
        with self.queue.transaction() as transaction:
            return transaction.finish(node, make_report(lease, outcome, f'"{lease}"'.encode()), OWNERS[node])

    def record(self, node, lease, outcome, accepted):
        task = next((task for task in self.tasks.values() if task.lease == (node, lease)), None)
        assert accepted == (task is not None)
        if task is None:
            return
        task.lease, task.state = None, "pending"
        task.attempts += outcome not in (Outcome.INTERRUPTED, Outcome.REJECTED, Outcome.DENIED)
        if outcome is Outcome.SUCCEEDED:
            task.state, task.result = "succeeded", f'"{lease}"'
            self.spent[task.user] += task.prices.price
            self.earned[OWNERS[node]] += task.prices.payout
            self.earned[MESH_ACCOUNT] += task.prices.price - task.prices.payout
        elif outcome is Outcome.DENIED:
            job = next(job for (job, _), other in self.tasks.items() if other is task)
            for (other_job, _), other in self.tasks.items():
                if other_job == job and other.state in ("pending", "running"):
                    other.lease, other.state = None, "failed"
        elif outcome is Outcome.INVALID or task.attempts > task.retries:
            task.state = "failed"

    @rule(data=st.data(), error=st.sampled_from(["", "rejected"]), crash=crashes)
    def cancel(self, data, error, crash):
        job = self.choose_job(data)
        with self.crash_after(crash):
            with self.queue.transaction() as transaction:
                summary = transaction.cancel(job, error)
            assert summary.running == len(self.get_tasks(job, "running"))
            for task in self.get_tasks(job, "pending", "running"):
                task.state, task.lease = "failed" if error else "cancelled", None

    @rule(data=st.data(), crash=crashes)
    def retry(self, data, crash):
        tasks = self.get_tasks(job := self.choose_job(data), "failed", "cancelled")
        affordable = not tasks or self.get_account(tasks[0].user).balance >= len(tasks) * self.prices.price
        with self.crash_after(crash), expect(affordable):
            with self.queue.transaction() as transaction:
                assert transaction.retry(job) == len(tasks)
            for task in tasks:
                task.state, task.attempts, task.prices = "pending", 0, self.prices

    @invariant()
    def ledger_balances(self):
        with self.queue.store.read() as connection:
            transfers = ledger.list_transfers(connection, None, 10_000)[::-1]
            accounts = [ledger.get_account(connection, name) for name in (*USERS, "olga", MESH_ACCOUNT)]
        assert transfers[: len(self.history)] == self.history
        self.history, sums = transfers, Counter()
        for transfer in transfers:
            sums[transfer.source] -= transfer.amount
            sums[transfer.destination] += transfer.amount
            assert transfer.amount > 0
            assert transfer.source == ISSUER_ACCOUNT or sums[transfer.source] >= 0
        for account in accounts:
            assert account == self.get_account(account.name)
            assert (account.balance, account.reserved) == (sums[account.name], sums[account.name + RESERVE_SUFFIX])
        assert sum(account.balance + account.reserved for account in accounts) == self.granted.total()
        payouts = Counter((transfer.job, transfer.task) for transfer in transfers if transfer.kind == "payout")
        assert payouts == {key: 1 for key, task in self.tasks.items() if task.result and task.prices.payout}

    @invariant()
    def tasks_match(self):
        with self.queue.store.read() as connection:
            jobs = queries.list_jobs(connection, None, 1000)
            stored = {(job.id, t.index): t for job in jobs for t in queries.list_tasks(connection, job.id, 0, 9, None)}
        assert {key: (task.state, task.attempts, task.result_json) for key, task in stored.items()} == {
            key: (task.state, task.attempts, task.result) for key, task in self.tasks.items()
        }
        for job in jobs:
            assert job.counts == TaskCounts(
                **Counter(task.state for key, task in self.tasks.items() if key[0] == job.id)
            )
        assert self.queue.state == JobQueue(self.queue.store, 0).state
        assert list(self.queue.state.jobs) == [job.id for job in jobs[::-1] if not job.state.finished]


def expect(success):
    return contextlib.nullcontext() if success else pytest.raises(RequestRejectedError, match="credits")


@pytest.mark.parametrize("examples", [5, pytest.param(100, marks=[pytest.mark.e2e, pytest.mark.timeout(900)])])
def test_ledger_balances(create_location, examples):
    options = settings(
        max_examples=examples, stateful_step_count=50, deadline=None, suppress_health_check=list(HealthCheck)
    )
    run_state_machine_as_test(lambda: QueueMachine(create_location()), settings=options)


@pytest.mark.parametrize("outcome", Outcome)
def test_outcome_of_last_attempt(location, outcome):
    """Few random sequences reach each of these cases."""
    machine = QueueMachine(location)
    try:
        machine.configure(CreditSettings(True))
        machine.grant("ada", 10)
        machine.submit("ada", 1, "", 0, None)
        (((job, _), task),) = machine.tasks.items()
        with machine.queue.transaction() as transaction:
            task.lease = ("rack", transaction.claim(job, "rack").lease)
        machine.record(*task.lease, outcome, machine.finish(*task.lease, outcome))
        machine.ledger_balances()
        machine.tasks_match()
    finally:
        machine.teardown()

"""Direct access to a job queue."""

import json

import msgspec

from computemesh.driver.jobs.queue import JobQueue
from computemesh.driver.state.store import StateStore
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, TaskSpec, validate_request
from computemesh.protocol.batch import Outcome, TaskFinished


def open_queue(file, size_limit=10**9):
    store = StateStore(file)
    store.start_term()
    return JobQueue(store, size_limit)


def make_request(costs, key="", **options):
    tasks = [TaskSpec(msgspec.Raw(json.dumps({"cost": cost}).encode())) for cost in costs]
    return JobRequest(JobSpec(ExecutorKind.SHELL, "true", **options), tasks, idempotency_key=key)


def submit(queue, user, costs, key="", **options):
    request = make_request(costs, key, **options)
    with queue.transaction() as transaction:
        return transaction.submit(user, request, validate_request(request))


def make_report(lease, outcome=Outcome.SUCCEEDED, result=b"1", seconds=0.0):
    return TaskFinished(lease=lease, outcome=outcome, result=result * (outcome is Outcome.SUCCEEDED), seconds=seconds)

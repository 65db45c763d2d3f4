"""Lookups, listings and results, with a substitute for the driver."""

from __future__ import annotations

import csv
import io
from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from computemesh.exceptions import RequestRejectedError
from computemesh.kernel.batch import cli, terminal
from computemesh.kernel.batch.handle import BatchJob
from computemesh.kernel.client import jobs
from computemesh.models.batch import SDK_KIND, JobInfo, TaskCounts, TaskInfo, TaskState


def describe(job: str, name: str, kind: str = "shell", created_at: float = 1.0, **counts: int) -> JobInfo:
    tasks = TaskCounts(**counts)
    return JobInfo(job, "ada", name, kind, "", tasks.state, tasks, created_at)


class Queue:
    """Like the driver, it rejects a name that two jobs have."""

    def __init__(self, *listed: JobInfo) -> None:
        self.listed = sorted(listed, key=lambda info: -info.created_at)
        self.driver = SimpleNamespace(identity=SimpleNamespace(name="ada"))

    def list_jobs(self, all_users: bool = False, count: int = 200) -> list[JobInfo]:
        return self.listed

    def get(self, job: str, wait: float = 0.0) -> JobInfo:
        if len(matches := [info for info in self.listed if job in (info.id, info.name)]) != 1:
            raise RequestRejectedError(f"You have {len(matches)} jobs named {job!r}.", 409 if matches else 404)
        return matches[0]


@pytest.mark.parametrize(("batch_times", "kind"), [([], "map"), ([1.0], "map"), ([3.0], "shell")])
def test_name_selects_newest_job(monkeypatch, batch_times, kind):
    batch = [describe("job-0123456789", "twin", created_at=time) for time in batch_times]
    monkeypatch.setattr(jobs, "_open_queue", lambda _: Queue(describe("twin", "twin", SDK_KIND, 2.0), *batch))
    monkeypatch.setattr(jobs, "_find_cluster_job", lambda _: SimpleNamespace(kind="map", created_at=2.0))
    assert jobs.job("twin").kind == kind


def test_batch_listing_needs_no_cluster(monkeypatch):
    monkeypatch.setattr(jobs, "_open_queue", lambda _: Queue(describe("job-0123456789", "grid")))
    monkeypatch.setattr(jobs, "_local_jobs", {})
    monkeypatch.setattr(jobs, "get_open_mesh", lambda: None)
    monkeypatch.setattr(jobs, "get_mesh", lambda: pytest.fail("A cluster was started."))
    assert [job.name for job in jobs.jobs()] == ["grid"]


def test_csv_keeps_carriage_returns(capsys):
    task = TaskInfo(0, TaskState.SUCCEEDED, "{}", '"10%\\r20%"')
    terminal.show_results(BatchJob(Queue(), describe("job-1", "", succeeded=1)), [task], as_json=False, as_csv=True)
    rows = csv.DictReader(io.StringIO(capsys.readouterr().out, newline=""))
    assert [row["result"] for row in rows] == ["10%\r20%"]


def open_changing_job(*states: TaskState) -> BatchJob:
    """Return a job whose only task has the next of `states` in each request, and then keeps the last one."""
    remaining = iter(states)

    def get(*_: object) -> JobInfo:
        return describe("job-1", "", **{next(remaining, states[-1]).value: 1})

    def iterate_tasks(_: str) -> list[TaskInfo]:
        return [TaskInfo(0, next(remaining, states[-1]), "{}", "7")]

    return BatchJob(SimpleNamespace(get=get, iterate_tasks=iterate_tasks), describe("job-1", "", pending=1))


def test_finished_job_has_no_running_tasks():
    job = open_changing_job(TaskState.RUNNING, TaskState.SUCCEEDED)
    assert [task.state for task in job.tasks()] == [job.info.state]


@pytest.mark.parametrize("wait", [BatchJob.result, terminal.wait_for_tasks])
def test_wait_continues_after_retry(wait):
    job = open_changing_job(TaskState.FAILED, TaskState.PENDING, TaskState.RUNNING, TaskState.SUCCEEDED)
    wait(job)
    assert job.info.state is TaskState.SUCCEEDED


def test_status_of_failed_sdk_job(monkeypatch):
    monkeypatch.setattr(cli, "connect", lambda *_, **__: Queue(describe("bad", "bad", SDK_KIND, failed=1)))
    result = CliRunner().invoke(cli.jobs, ["status", "bad"])
    assert (result.exit_code, "1 failed" in result.stdout) == (0, True)


def test_list_explains_missing_sdk_jobs(monkeypatch):
    notice = replace(describe("c-1", "", SDK_KIND), state=TaskState.FAILED, error="Jobs are missing. No \x1bresponse.")
    queue = Queue(notice, describe("nightly", "nightly", SDK_KIND, running=2))
    monkeypatch.setattr(cli, "connect", lambda *_, **__: queue)
    result = CliRunner().invoke(cli.jobs, ["list"])
    assert [line.split()[:5] for line in result.stdout.splitlines()[1:]] == [
        ["nightly", "nightly", "ada", "sdk", "running"]
    ]
    assert result.stderr == "Jobs are missing. No \\x1bresponse.\n"

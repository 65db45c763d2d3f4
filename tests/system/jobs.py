"""Submits batch jobs to a real mesh as an ordinary user."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterable, Mapping
from io import BytesIO
from typing import Any

import msgspec
import psutil

from computemesh.kernel.batch.sql import plan_query
from computemesh.models.batch import (
    SQL_OUTPUT,
    ExecutorKind,
    JobFile,
    JobInfo,
    JobRequest,
    JobSpec,
    MissingFiles,
    SqlColumn,
    TaskInfo,
    TaskSpec,
)
from computemesh.net.api_client import DriverClient
from computemesh.net.job_client import JobClient
from computemesh.net.transfer import upload_file
from computemesh.security.credentials import Identity
from computemesh.storage.content import hash_content
from computemesh.testing import MeshHarness, wait_for

WAIT_FOR_FILE = 'echo started; until [ -e "$1/$MESH_TASK" ] || [ -e "$1/all" ]; do sleep 0.02; done; echo $MESH_TASK'
"""A shell command whose first argument is a directory. A task ends when a file has its index or the name ``all``."""


class User(JobClient):
    def __init__(self, identity: Identity) -> None:
        super().__init__(DriverClient(identity, timeout=30, rediscover=False))

    def start(
        self,
        executor: ExecutorKind,
        command: str,
        payloads: Iterable[object] = ({},),
        files: Mapping[str, bytes] = {},
        name: str = "",
        key: str = "",
        **options: Any,
    ) -> str:
        contents = {hash_content(data): data for data in files.values()}
        inputs = tuple(JobFile(path, hash_content(data), len(data)) for path, data in files.items())
        tasks = [TaskSpec(msgspec.Raw(json.dumps(payload).encode())) for payload in payloads]

        def upload(missing: MissingFiles) -> None:
            for digest in missing.files:
                data = contents[digest]
                upload_file(self.driver.identity, f"/v1/job-files/{digest}", BytesIO(data), len(data))

        spec = JobSpec(executor, command, inputs=inputs, **options)
        return self.submit(JobRequest(spec, tasks, name, idempotency_key=key), upload).id

    def shell(self, command: str, payloads: Iterable[object] = ({},), **options: Any) -> str:
        return self.start(ExecutorKind.SHELL, command, payloads, **options)

    def script(
        self, source: str, payloads: Iterable[object] = ({},), files: Mapping[str, bytes] = {}, **options: Any
    ) -> str:
        files = {"main.py": textwrap.dedent(source).encode(), **files}
        return self.start(ExecutorKind.SCRIPT, "main.py", payloads, files, **options)

    def sql(self, query: str, payloads: Iterable[Mapping[str, int]] = ({},), **options: Any) -> str:
        """Run a query. The input of a task has as many rows as its payload's ``x``."""
        files = {f"{index}.csv": b"a\n" + b"1\n" * payload.get("x", 0) for index, payload in enumerate(payloads)}
        sql = plan_query(query, "csv", (SqlColumn("a", "BIGINT"),))
        tasks = [{"files": [path]} for path in files]
        return self.start(ExecutorKind.SQL, query, tasks, files, sql=sql, outputs=(SQL_OUTPUT,), **options)

    def wait(self, job: str) -> JobInfo:
        return wait_for(lambda: (info := self.get(job, wait=1)).state.finished and info, f"{job} to finish", 120)

    def wait_for_counts(self, job: str, **counts: int) -> None:
        def has_counts() -> bool:
            actual = self.get(job).counts
            return all(getattr(actual, state) == count for state, count in counts.items())

        wait_for(has_counts, f"{job} to have {counts}")

    def wait_for_log(self, job: str, text: str, count: int = 1) -> None:
        wait_for(lambda: self.log(job).count(text) >= count, f"{text!r} in the log of {job}")

    def tasks(self, job: str) -> list[TaskInfo]:
        """Wait for a job, and return its tasks."""
        self.wait(job)
        return list(self.iterate_tasks(job))

    def results(self, job: str) -> list[Any]:
        tasks = self.tasks(job)
        assert all(task.state == "succeeded" for task in tasks), (self.get(job).error, tasks)
        return [json.loads(task.result_json) for task in tasks]

    def log(self, job: str) -> str:
        return "".join(entry.text for entry in self.iterate_logs(job))


def find_task_processes(job: str) -> list[psutil.Process]:
    """Return the processes of a job's tasks on this machine, wherever they are in the process tree."""
    found = []
    for process in psutil.process_iter():
        try:
            if process.status() != psutil.STATUS_ZOMBIE and process.environ().get("MESH_JOB") == job:
                found.append(process)
        except psutil.Error:
            continue
    return found


def set_policy(cluster: MeshHarness, node: str, text: str) -> None:
    (cluster.get_home(node) / "policy.toml").write_text(text)

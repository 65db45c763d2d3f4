"""Validation of batch jobs."""

import tracemalloc

import msgspec
import pytest

from computemesh.exceptions import InvalidJobError, InvalidRequirementError
from computemesh.models.batch import ExecutorKind, JobFile, JobRequest, JobSpec, TaskSpec, validate_request
from computemesh.models.requirements import Requirement


def validate(*payloads, name="", task_inputs=(), **options):
    tasks = [TaskSpec(msgspec.Raw(payload), task_inputs) for payload in payloads]
    return validate_request(JobRequest(JobSpec(ExecutorKind.SHELL, "true", **options), tasks, name))


def files(*paths):
    return tuple(JobFile(path, "0" * 64, 1) for path in paths)


def test_costs():
    assert validate(b'{"a": {"cost": -1}}', b'{"cost": 2.5}', b'{"cost": 1e2}') == [1, 2.5, 100]


@pytest.mark.parametrize("cost", [b"0", b"-1", b'"3"', b"true", b"null", b"[1]", b"1e999", b"1e-999", b"9" * 5000])
def test_bad_cost(cost):
    with pytest.raises(InvalidJobError, match="Payload 1 has the cost"):
        validate(b"{}", b'{"cost": %s}' % cost)


@pytest.mark.parametrize("payload", [b"[]", b"1", b'{"a": NaN}', b'{"a": "\xff"}', b'{"a": ' + b"[" * 50_000])
def test_bad_payload(payload):
    with pytest.raises(InvalidJobError, match="Payload 2 is not a JSON object"):
        validate(b"{}", b"{}", payload)


@pytest.mark.parametrize("path", ["/etc/passwd", "../a", "a/../b", "a//b", "", "a\\b", "C:a", "a\0", "\ud800"])
def test_unsafe_path(path):
    with pytest.raises(InvalidJobError, match="Invalid path"):
        validate(b"{}", inputs=files(path))
    with pytest.raises(InvalidJobError, match="Invalid output pattern"):
        validate(b"{}", outputs=(path,))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"inputs": files("a", "a/b")}, "a file and a directory"),
        ({"inputs": files("a"), "task_inputs": files("a/b")}, "Task 0 and the job"),
        ({"inputs": files("a", "a.b", "a/b")}, "a file and a directory"),
        ({"inputs": files("a", "a")}, "two files"),
        ({"inputs": files("a.b", "a/b/c", "b"), "task_inputs": files("a")}, "both have the input a\\."),
        ({"inputs": files("a", "b"), "task_inputs": files("b")}, "both have the input b"),
        ({"variables": {"A=B": "1"}}, "variable name"),
        ({"variables": {"A": "\0"}}, "NUL"),
        ({"variables": {"A": "\udcff"}}, "UTF-8"),
        ({"timeout": float("nan")}, "timeout"),
        ({"retries": -1}, "retries"),
        ({"name": "job-0123456789"}, "job name"),
    ],
)
def test_bad_option(options, message):
    with pytest.raises(InvalidJobError, match=message):
        validate(b"{}", **options)


def test_deep_paths_need_little_memory():
    paths = files(*(f"{index}/{'a/' * 490}b" for index in range(50)))
    tracemalloc.start()
    try:
        assert validate(b"{}", inputs=paths[:25], task_inputs=paths[25:]) == [1]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10**6


@pytest.mark.parametrize(
    "fields", [{"ram": 10**400}, {"network": 10**400}, {"packages": ("dask",) * 500}, {"nodes": ("desk",) * 30_000}]
)
def test_huge_requirement(fields):
    with pytest.raises((InvalidJobError, InvalidRequirementError)):
        validate(b"{}", requirement=Requirement(**fields))

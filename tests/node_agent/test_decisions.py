"""The agent's logic that needs no processes."""

from __future__ import annotations

import math
import signal
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from computemesh.exceptions import ConfigurationError, TaskDiedError, TaskInterruptedError
from computemesh.models.node import HarvestState
from computemesh.node_agent.cli.join import check_name, default_name
from computemesh.node_agent.connection.backoff import ExponentialBackoff
from computemesh.node_agent.connection.client import update_moving_average
from computemesh.node_agent.executors.process.outcomes import (
    Deliver,
    Died,
    Fail,
    Interrupted,
    NeverStarted,
    NoResult,
    NotOnNode,
    Reschedule,
    Returned,
    StopReason,
    choose_action,
    describe_exit,
)
from computemesh.node_agent.logs import OutputLog
from computemesh.node_agent.monitor.accounting import ProcessAccounting, TrackedProcess
from computemesh.node_agent.monitor.sampler import cpu_percent
from computemesh.node_agent.platforms.base import ProcessStats
from computemesh.node_agent.resources.capacity import parse_cpu_share, parse_memory_limit
from computemesh.node_agent.status import StatusSnapshot, format_status

OUTCOMES = st.one_of(
    st.just(Returned()),
    st.just(NeverStarted()),
    st.just(NotOnNode()),
    st.builds(Interrupted, st.text(max_size=5)),
    st.builds(NoResult, st.text(max_size=5)),
    st.builds(Died, st.one_of(st.none(), st.integers(-64, 255))),
)

GB = 10**9


@given(OUTCOMES, st.sampled_from(StopReason))
def test_every_outcome_has_a_verdict(outcome: object, stop_request: StopReason) -> None:
    result = choose_action(outcome, stop_request, "n1", 5.0, 2.0)  # type: ignore[arg-type]
    if stop_request is StopReason.CANCEL or (stop_request is StopReason.NONE and isinstance(outcome, NotOnNode)):
        assert result == Reschedule()
    elif isinstance(outcome, Returned):
        assert result == Deliver()
    else:
        assert isinstance(result, Fail)
        assert "n1" in str(result.error)


@pytest.mark.parametrize(
    ("outcome", "stop_request", "error_type", "message"),
    [
        (Interrupted(""), StopReason.INTERRUPT, TaskInterruptedError, "Interrupted on n1"),
        (Interrupted(""), StopReason.TIMEOUT, TaskInterruptedError, "Timed out on n1 after 5 s"),
        (
            Died(-9),
            StopReason.INTERRUPT,
            TaskInterruptedError,
            "did not stop within 2 s and was killed. Its variables are lost",
        ),
        (Died(-9), StopReason.TIMEOUT, TaskInterruptedError, "after 5 s. The task did not stop within 2 s"),
        (Died(-9), StopReason.KILL, TaskInterruptedError, "killed on request. Its variables are lost"),
        (Died(-9), StopReason.NONE, TaskDiedError, "was killed by SIGKILL. The node probably ran out of memory"),
        (Died(-11), StopReason.NONE, TaskDiedError, "was killed by SIGSEGV"),
        (Died(7), StopReason.NONE, TaskDiedError, "exited with code 7"),
        (Died(None), StopReason.NONE, TaskDiedError, "exited without a result"),
    ],
)
def test_failure_messages(outcome: object, stop_request: StopReason, error_type: type[Exception], message: str) -> None:
    result = choose_action(outcome, stop_request, "n1", 5.0, 2.0)  # type: ignore[arg-type]
    assert isinstance(result, Fail)
    assert type(result.error) is error_type
    assert message in str(result.error)


def test_every_signal_is_described() -> None:
    for number in signal.valid_signals():
        assert "was killed by" in describe_exit(-number)


@given(st.integers(1, 256), st.integers(1, 100), st.one_of(st.none(), st.integers(1, 512)))
def test_advertised_cpu_matches_quota(cores: int, percent: int, threads: int | None) -> None:
    share = parse_cpu_share(cores, f"{percent}%", threads)
    advertised = share.threads * share.thread_speed
    assert advertised == pytest.approx(min(share.quota, share.threads))
    assert 0 < share.thread_speed <= 1
    if threads is None:
        assert advertised == pytest.approx(share.quota) or share.threads < 2


@pytest.mark.parametrize("cpu", ["0%", "101%", "half", "-5%", "25", "1e2%"])
def test_invalid_cpu_option(cpu: str) -> None:
    with pytest.raises(ConfigurationError, match="--cpu"):
        parse_cpu_share(4, cpu, None)


def test_full_share_is_not_throttled() -> None:
    assert not parse_cpu_share(4, "", None).throttled
    assert not parse_cpu_share(4, "100%", None).throttled
    assert parse_cpu_share(4, "99%", None).throttled


@pytest.mark.parametrize(
    ("text", "expected"), [("", 12 * GB), ("50%", 8 * GB), ("4GB", 4 * GB), ("16000MB", 16 * GB), ("100%", 16 * GB)]
)
def test_memory_option(text: str, expected: int) -> None:
    assert parse_memory_limit(16 * GB, text) == expected


@pytest.mark.parametrize("text", ["0%", "101%", "17GB", "much", "-1GB"])
def test_invalid_memory_option(text: str) -> None:
    with pytest.raises(ConfigurationError, match="--memory"):
        parse_memory_limit(16 * GB, text)


@given(st.floats(0.01, 10), st.floats(10, 100), st.integers(1, 5000), st.integers())
def test_backoff_is_bounded(first: float, maximum: float, attempts: int, seed: int) -> None:
    delays = ExponentialBackoff(first, maximum, Random(seed))
    for count in range(min(attempts, 60)):
        ceiling = min(maximum, first * 2.0**count)
        assert ceiling / 2 <= delays.next() <= ceiling
    delays.reset()
    assert delays.next() <= first


def member(pid: int, cpu: float = 0.0, memory: int = 0, group: int | None = None) -> TrackedProcess:
    return TrackedProcess(pid, ProcessStats(cpu, memory, pid if group is None else group))


def test_cpu_time_includes_exited_processes() -> None:
    # Process 3 uses 5 s and exits. Its time is missing until its parent reaps it.
    samples = iter(
        [
            [member(1, 1.0), member(2, 0.5), member(3, 5.0)],
            [member(1, 1.0), member(2, 0.5)],
            [member(1, 1.0), member(2, 5.6)],
        ]
    )
    accounting = ProcessAccounting(own_time=lambda: 0.0, members=lambda _root: next(samples))
    accounting.track(1)
    assert accounting.sample()[0] == pytest.approx(6.5)
    assert accounting.sample()[0] == pytest.approx(6.5)
    assert accounting.sample()[0] == pytest.approx(6.6)
    accounting.untrack(1)
    assert accounting.sample()[0] == pytest.approx(6.6)


@given(st.lists(st.lists(st.floats(0, 100), max_size=4), min_size=2, max_size=8))
def test_cpu_time_is_monotonic(samples: list[list[float]]) -> None:
    remaining = iter(samples)
    accounting = ProcessAccounting(
        own_time=lambda: 0.0,
        members=lambda _root: [member(pid, cpu) for pid, cpu in enumerate(next(remaining))],
    )
    accounting.track(1)
    totals = [accounting.sample()[0] for _ in samples]
    assert totals == sorted(totals)


@given(st.floats(0, 1e6), st.floats(0, 1e6), st.floats(-1, 100), st.integers(1, 256))
def test_cpu_percent_range(before: float, after: float, seconds: float, cores: int) -> None:
    assert 0 <= cpu_percent(before, after, seconds, cores) <= 100


@given(st.floats(0.001, 1), st.lists(st.floats(0.001, 1), min_size=1))
def test_smoothed_round_trip_range(first: float, rest: list[float]) -> None:
    mean = update_moving_average(0.0, first)
    assert mean == first
    for newest in rest:
        mean = update_moving_average(mean, newest)
    assert min(first, *rest) - 1e-9 <= mean <= max(first, *rest) + 1e-9


@pytest.mark.parametrize(
    ("status", "text"),
    [
        (
            StatusSnapshot("laptop-7", "10.0.0.1:8790", True, ("ada", "bob"), HarvestState.AVAILABLE, 2, 12.2, 0.0031),
            "laptop-7 · available · driver 10.0.0.1:8790 · 2 tasks (ada, bob) · CPU 12 % · rtt 3 ms",
        ),
        (
            StatusSnapshot("laptop-7", "10.0.0.1:8790", True, (), HarvestState.IN_USE, 1, 0.0, 0.0002),
            "laptop-7 · in-use · driver 10.0.0.1:8790 · 1 task · CPU 0 % · rtt <1 ms",
        ),
        (
            StatusSnapshot(
                "laptop-7", "10.0.0.1:8790", True, (), HarvestState.BLOCKED_BY_POLICY, 0, 0.0, 0.0, (), "no sandbox"
            ),
            "laptop-7 · no sandbox · driver 10.0.0.1:8790 · 0 tasks · CPU 0 % · rtt –",
        ),
        (
            StatusSnapshot(
                "laptop-7", "10.0.0.1:8790", True, (), HarvestState.AVAILABLE, 0, 0.0, 0.003, ("is cordoned",)
            ),
            "laptop-7 · unschedulable (is cordoned) · driver 10.0.0.1:8790 · 0 tasks · CPU 0 % · rtt 3 ms",
        ),
        (
            StatusSnapshot("laptop-7", "10.0.0.1:8790", False, (), HarvestState.AVAILABLE, 2, 12.0, 0.003),
            "laptop-7 · connecting to the driver at 10.0.0.1:8790",
        ),
    ],
)
def test_status_line(status: StatusSnapshot, text: str) -> None:
    assert format_status(status) == text


@given(st.text(max_size=80))
def test_default_name_is_valid(hostname: str) -> None:
    check_name(default_name(hostname))


def test_output_log_rotates(tmp_path: Path) -> None:
    log = OutputLog(tmp_path / "logs" / "worker.log", max_bytes=1000, backup_count=2)
    for number in range(100):
        log.write(f"{number:03}".encode() * 30)
    log.close()
    files = sorted((tmp_path / "logs").iterdir())
    assert [file.name for file in files] == ["worker.log", "worker.log.1", "worker.log.2"]
    assert sum(file.stat().st_size for file in files) <= 3000
    assert (tmp_path / "logs" / "worker.log").read_bytes().endswith(b"099")
    assert math.isclose(len(files[1].read_bytes()), 990, abs_tol=90)


def test_output_log_survives_full_disk(tmp_path):
    file = tmp_path / "worker.log"
    file.symlink_to("/dev/full")
    log = OutputLog(file, max_bytes=1000, backup_count=2)
    log.write(b"lost")
    file.unlink()
    log._stream.close()  # as after a failed rotation
    log.write(b"kept")
    log.close()
    assert file.read_bytes() == b"kept"

"""Cooperative checkpoints under simulated node failures."""

from __future__ import annotations

import random
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

import computemesh as mesh
from computemesh.exceptions import InvalidRequirementError
from computemesh.kernel.checkpoint.loop_tracker import MAX_INTERVAL, LoopTracker, checkpoint_interval, update_checksum
from computemesh.runtime import checkpoints


class NodeFailure(BaseException):
    """Simulates a node failure, which task code must not catch."""


class MemoryBackend:
    """Stores checkpoints in a list."""

    save_duration = 0.0

    def __init__(self, saved: list[list[bytearray]]) -> None:
        self.saved, self.reports = saved, []
        self.tracker = LoopTracker(self, clock=lambda: work.done * work.seconds)
        self._newest = reversed(list(saved))

    def load(self) -> Any:
        return next(self._newest, None)

    def save(self, parts: Any) -> None:
        self.saved.append([bytearray(part) for part in parts])

    def progress(self, done: float, total: float) -> None:
        self.reports.append((done, total))

    def note(self, text: str) -> None:
        self.reports.append(text)


class Work:
    """Counts work steps, and simulates a failure at step `fail_at`."""

    def __init__(self) -> None:
        self.done, self.fail_at = 0, 0
        self.seconds = 60.0
        """Simulated duration of a step. At 60 seconds, a checkpoint is due after every step."""

    def __call__(self, value: Any = None) -> Any:
        self.done += 1
        if self.done == self.fail_at:
            raise NodeFailure
        return value


work = Work()


@pytest.fixture(autouse=True)
def reset_backend() -> Iterator[None]:
    work.__init__()
    yield
    checkpoints.install(None)


def run(task: Callable[[], Any], *failures: int) -> Any:
    """Fail one attempt of `task` after each number of steps, then let it finish."""
    saved: list[list[bytearray]] = []
    for fail_at in failures:
        work.fail_at = work.done + fail_at
        checkpoints.install(MemoryBackend(saved))
        try:
            return task()
        except NodeFailure:
            continue
    work.fail_at = 0
    checkpoints.install(MemoryBackend(saved))
    return task()


def total():
    total = 0
    for i in mesh.resume(range(10)):
        total += work(i)
    return total, i


def aliased_containers():
    results, seen, grid = [], {"found": 0}, np.zeros((4, 5))
    column = grid[:, 0]
    for name in mesh.resume(["a", "b", "c", "d", "e", "f"]):
        results.append(work(name))
        seen[name] = results
        seen["found"] += 1
        grid[1] += 1
        length = column.sum()
    return results, seen["a"] is results, seen["found"], grid.tolist(), length


def two_loops():
    words = {}
    for i in mesh.resume(range(5)):
        words[i] = work(i)
    words = list(words.items())  # This line fails if it runs on its own result.
    seconds = []
    for pair in mesh.resume(words):
        seconds.append(work(pair[1]))
    return words, seconds


def epochs():
    rate, losses = 1.0, []
    for epoch in mesh.resume(range(3)):
        rate *= 0.5
        loss = 0
        for batch in mesh.resume(range(4)):
            loss += work(batch) * rate
        losses.append((epoch, loss))
    return rate, losses


class Model:
    def __init__(self):
        self.weights, self.history = np.zeros(3), []

    def fit(self, steps):
        for step in mesh.resume(range(steps)):
            self.weights += work(step)
            self.history.append(self.weights.sum())

    def fitted(self):
        """Depends on `self` being restored in place."""
        self.fit(4)
        self.weights *= 2
        self.fit(4)
        return self.weights.tolist(), self.history


def model():
    instance = Model()
    alias = instance
    result = instance.fitted()
    return result, alias.history is result[1]


def closures():
    total, calls = 0, []

    def add(value):
        nonlocal total
        total += value
        calls.append(value)

    for i in mesh.resume(range(6)):
        add(work(i))
    return total, calls


def early_break():
    results = []
    for i in mesh.resume(range(100)):
        if i == 3:
            break
        results.append(work(i))
    else:
        raise AssertionError("the loop must exit with break")
    for i in mesh.resume(range(3)):
        results.append(work(i))
    return results


def random_walk():
    random.seed(1)
    position = 0.0
    for _ in mesh.resume(range(8)):
        position += work(random.random())
    return position


def explicit_state():
    state = mesh.restore({"step": 0, "sum": 0})
    while state["step"] < 8:
        state["sum"] += work(state["step"])
        state["step"] += 1
        mesh.checkpoint(state)
    return state


def one_shot_iterator():
    """The items cannot be iterated twice."""
    results = []
    for position, letter in mesh.resume(enumerate(iter("abcdef"))):
        results.append((position, work(letter)))
    return results


TASKS = [
    total,
    aliased_containers,
    two_loops,
    epochs,
    model,
    closures,
    early_break,
    random_walk,
    explicit_state,
    one_shot_iterator,
]


@pytest.mark.parametrize("seconds", [60.0, 0.4], ids=["saved often", "saved seldom"])
@pytest.mark.parametrize("task", TASKS, ids=lambda task: task.__name__)
def test_result_survives_failure_at_any_step(task, seconds):
    work.seconds = seconds
    expected = task()
    steps = work.done
    for fail_at in range(1, steps + 1):
        assert run(task, fail_at) == expected, f"failed at step {fail_at}"
    for fail_at in range(1, steps, 3):
        assert run(task, fail_at, 1, 2) == expected, f"failed at step {fail_at} and twice more"


@pytest.mark.parametrize("task", [item for item in TASKS if item is not early_break], ids=lambda task: task.__name__)
def test_only_current_item_is_repeated(task):
    task()
    steps = work.done
    for fail_at in range(1, steps + 1):
        work.done = 0
        run(task, fail_at)
        assert work.done <= steps + 1, f"failed at step {fail_at}"


def test_changed_order_restarts_loop():
    names = [*"abcdef"]

    def task():
        results = []
        for name in mesh.resume(names):
            results.append(work(name))
        return results

    saved = []
    work.fail_at = 4
    checkpoints.install(MemoryBackend(saved))
    with pytest.raises(NodeFailure):
        task()
    names.reverse()
    checkpoints.install(MemoryBackend(saved))
    with pytest.warns(RuntimeWarning, match="order of the items has changed; sort them"):
        assert task() == names


def test_unpicklable_body_variable_is_skipped(tmp_path):
    def task():
        results = []
        for name in mesh.resume("abcdef"):
            with (tmp_path / name).open("w") as file:
                file.write(name)
            stream = (item for item in name)
            results += [work(item) for item in stream]
        return results, file.closed

    expected = task()
    for fail_at in range(1, 7):
        assert run(task, fail_at) == expected


def test_getstate_error_warns():
    class Unpicklable:
        def __getstate__(self):
            raise ValueError("not me")

    def task():
        unpicklable, results = Unpicklable(), []
        for name in mesh.resume("abc"):
            results.append(work(name))
        return results, unpicklable is not None

    checkpoints.install(MemoryBackend([]))
    with pytest.warns(RuntimeWarning, match=r"cannot be saved \(ValueError: not me\)"):
        assert task() == ([*"abc"], True)


def test_unpicklable_variable_warns():
    def task():
        stream = (item for item in "abcdef")
        return read(stream)

    def read(stream):
        results = []
        for _ in mesh.resume(range(6)):
            results.append(work(next(stream)))
        return results

    backend = MemoryBackend([])
    checkpoints.install(backend)
    with pytest.warns(RuntimeWarning, match="`stream` cannot be saved .*generator"):
        assert task() == [*"abcdef"]
    assert any("`stream` cannot be saved" in str(report) for report in backend.reports)


@pytest.mark.parametrize(
    "source",
    [
        "[x for x in mesh.resume(range(3))]",
        "list(mesh.resume(range(3)))",
        "for i, x in enumerate(mesh.resume(range(3))): pass",
        "later = mesh.resume(range(3))",
    ],
)
def test_resume_requires_for_statement(source):
    with pytest.raises(TypeError, match="directly in a for statement"):
        exec(source, {"mesh": mesh})


def test_checkpoint_rejected_in_resume_loop():
    for i in mesh.resume(range(3)):
        with pytest.raises(TypeError, match="saves variables automatically"):
            mesh.checkpoint(i)


@pytest.mark.parametrize("every", [100, "100", "soon", "0 s"])
def test_invalid_interval(every):
    with pytest.raises(InvalidRequirementError, match="every="):
        for _ in mesh.resume(range(3), every=every):
            pass


def test_no_effect_outside_task():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert total() == (45, 9)
        assert total() == (45, 9)
        assert mesh.restore("default") == "default"
        assert mesh.restore() is None
        assert mesh.checkpoint("state") is False
        assert mesh.restore("default") == "default"
        mesh.progress(3, 10)


def test_automatic_and_explicit_progress():
    backend = MemoryBackend([])
    checkpoints.install(backend)
    total()
    assert backend.reports[-1] == (10, 10)
    work()
    mesh.progress(7, 20)
    assert backend.reports[-1] == (7, 20)


def test_checkpoint_interval():
    assert checkpoint_interval(0.0, 0.001, None) == 1
    assert checkpoint_interval(3600.0, 0.001, None) == MAX_INTERVAL
    assert checkpoint_interval(3600.0, 3.0, None) == pytest.approx(100)
    assert checkpoint_interval(3600.0, 3.0, 30.0) == 30


def test_item_checksum():
    assert update_checksum(0, "a") != update_checksum(0, "b")
    assert update_checksum(update_checksum(0, 1), 2) != update_checksum(update_checksum(0, 2), 1)
    # Memory addresses differ between attempts and must not affect the checksum.
    assert update_checksum(0, (1, object())) == update_checksum(0, (1, object()))

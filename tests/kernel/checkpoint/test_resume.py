"""A loop over `mesh.resume` comes to the same result wherever its node dies, however often, and does little twice."""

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


class Died(BaseException):
    """The node is gone; nothing of the task's may catch it."""


class Keeper:
    """Keeps checkpoints as bytes, as a node does."""

    save_duration = 0.0

    def __init__(self, kept: list[list[bytearray]]) -> None:
        self.kept, self.told = kept, []
        self.tracker = LoopTracker(self, clock=lambda: work.done * work.seconds)
        self._newest = reversed(list(kept))

    def load(self) -> Any:
        return next(self._newest, None)

    def save(self, parts: Any) -> None:
        self.kept.append([bytearray(part) for part in parts])

    def progress(self, done: float, total: float) -> None:
        self.told.append((done, total))

    def note(self, text: str) -> None:
        self.told.append(text)


class Work:
    """What the tasks below do: it can be counted, and the node dies in the middle of one."""

    def __init__(self) -> None:
        self.done, self.dies = 0, 0
        self.seconds = 60.0
        """How long a piece takes; with a minute it is time to save after each."""

    def __call__(self, value: Any = None) -> Any:
        self.done += 1
        if self.done == self.dies:
            raise Died
        return value


work = Work()


@pytest.fixture(autouse=True)
def _no_keeper_left() -> Iterator[None]:
    work.__init__()
    yield
    checkpoints.install(None)


def run(task: Callable[[], Any], *deaths: int) -> Any:
    """Run `task` on nodes that die within the so-manieth piece of work each, then on one that lives."""
    kept: list[list[bytearray]] = []
    for dies in deaths:
        work.dies = work.done + dies
        checkpoints.install(Keeper(kept))
        try:
            return task()
        except Died:
            continue
    work.dies = 0
    checkpoints.install(Keeper(kept))
    return task()


def total():
    total = 0
    for i in mesh.resume(range(10)):
        total += work(i)
    return total, i


def growing():
    found, seen, grid = [], {"found": 0}, np.zeros((4, 5))
    column = grid[:, 0]
    for name in mesh.resume(["a", "b", "c", "d", "e", "f"]):
        found.append(work(name))
        seen[name] = found
        seen["found"] += 1
        grid[1] += 1
        length = column.sum()
    return found, seen["a"] is found, seen["found"], grid.tolist(), length


def two_loops():
    words = {}
    for i in mesh.resume(range(5)):
        words[i] = work(i)
    words = list(words.items())  # would fail on what it has made itself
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
        """What the caller has seen of it is what it sees after a new start."""
        self.fit(4)
        self.weights *= 2
        self.fit(4)
        return self.weights.tolist(), self.history


def model():
    made = Model()
    same = made
    result = made.fitted()
    return result, same.history is result[1]


def closures():
    total, calls = 0, []

    def add(value):
        nonlocal total
        total += value
        calls.append(value)

    for i in mesh.resume(range(6)):
        add(work(i))
    return total, calls


def left_early():
    found = []
    for i in mesh.resume(range(100)):
        if i == 3:
            break
        found.append(work(i))
    else:
        raise AssertionError("the loop was to be left")
    for i in mesh.resume(range(3)):
        found.append(work(i))
    return found


def random_walk():
    random.seed(1)
    place = 0.0
    for _ in mesh.resume(range(8)):
        place += work(random.random())
    return place


def by_hand():
    state = mesh.restore({"step": 0, "sum": 0})
    while state["step"] < 8:
        state["sum"] += work(state["step"])
        state["step"] += 1
        mesh.checkpoint(state)
    return state


def once_only():
    """An iterator that gives its items once, with others inside."""
    found = []
    for place, letter in mesh.resume(enumerate(iter("abcdef"))):
        found.append((place, work(letter)))
    return found


TASKS = [
    total, growing, two_loops, epochs, model, closures, left_early, random_walk, by_hand, once_only,
]  # fmt: skip


@pytest.mark.parametrize("seconds", [60.0, 0.4], ids=["saved often", "saved seldom"])
@pytest.mark.parametrize("task", TASKS, ids=lambda task: task.__name__)
def test_the_result_is_the_same_wherever_the_node_dies(task, seconds):
    work.seconds = seconds
    expected = task()
    once = work.done
    for dies in range(1, once + 1):
        assert run(task, dies) == expected, f"died in {dies}"
    for dies in range(1, once, 3):
        assert run(task, dies, 1, 2) == expected, f"died in {dies}, then again at once, then soon"


@pytest.mark.parametrize("task", [each for each in TASKS if each is not left_early], ids=lambda task: task.__name__)
def test_only_the_item_that_was_running_runs_again(task):
    task()
    once = work.done
    for dies in range(1, once + 1):
        work.done = 0
        run(task, dies)
        assert work.done <= once + 1, f"died in {dies}"


def test_items_in_another_order_are_not_taken_for_those_that_are_done():
    names = [*"abcdef"]

    def task():
        found = []
        for name in mesh.resume(names):
            found.append(work(name))
        return found

    kept = []
    work.dies = 4
    checkpoints.install(Keeper(kept))
    with pytest.raises(Died):
        task()
    names.reverse()
    checkpoints.install(Keeper(kept))
    with pytest.warns(RuntimeWarning, match="order of the items has changed; sort them"):
        assert task() == names


def test_what_the_loops_body_makes_for_each_item_need_not_be_saved(tmp_path):
    def task():
        found = []
        for name in mesh.resume("abcdef"):
            with (tmp_path / name).open("w") as file:
                file.write(name)
            stream = (each for each in name)
            found += [work(each) for each in stream]
        return found, file.closed

    expected = task()
    for dies in range(1, 7):
        assert run(task, dies) == expected


def test_an_object_that_refuses_to_be_saved_is_named_too():
    class Shy:
        def __getstate__(self):
            raise ValueError("not me")

    def task():
        shy, found = Shy(), []
        for name in mesh.resume("abc"):
            found.append(work(name))
        return found, shy is not None

    checkpoints.install(Keeper([]))
    with pytest.warns(RuntimeWarning, match=r"cannot be saved \(ValueError: not me\)"):
        assert task() == ([*"abc"], True)


def test_what_cannot_be_saved_is_named_and_the_task_goes_on():
    def task():
        stream = (each for each in "abcdef")
        return read(stream)

    def read(stream):
        found = []
        for _ in mesh.resume(range(6)):
            found.append(work(next(stream)))
        return found

    keeper = Keeper([])
    checkpoints.install(keeper)
    with pytest.warns(RuntimeWarning, match="`stream` cannot be saved .*generator"):
        assert task() == [*"abcdef"]
    assert any("`stream` cannot be saved" in str(told) for told in keeper.told)


@pytest.mark.parametrize(
    "source",
    [
        "[x for x in mesh.resume(range(3))]",
        "list(mesh.resume(range(3)))",
        "for i, x in enumerate(mesh.resume(range(3))): pass",
        "later = mesh.resume(range(3))",
    ],
)
def test_a_place_where_nothing_could_be_saved_is_refused_everywhere(source):
    with pytest.raises(TypeError, match="directly in a for statement"):
        exec(source, {"mesh": mesh})


def test_a_checkpoint_within_such_a_loop_is_refused_everywhere():
    for i in mesh.resume(range(3)):
        with pytest.raises(TypeError, match="saves variables automatically"):
            mesh.checkpoint(i)


@pytest.mark.parametrize("every", [100, "100", "soon", "0 s"])
def test_every_is_a_time(every):
    with pytest.raises(InvalidRequirementError, match="every="):
        for _ in mesh.resume(range(3), every=every):
            pass


def test_outside_a_task_nothing_is_kept_and_nothing_disturbed():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert total() == (45, 9)
        assert total() == (45, 9)
        assert mesh.restore("default") == "default"
        assert mesh.restore() is None
        assert mesh.checkpoint("state") is False
        assert mesh.restore("default") == "default"
        mesh.progress(3, 10)


def test_progress_is_told_by_the_loop_or_by_the_task():
    keeper = Keeper([])
    checkpoints.install(keeper)
    total()
    assert keeper.told[-1] == (10, 10)
    work()
    mesh.progress(7, 20)
    assert keeper.told[-1] == (7, 20)


def test_saving_takes_a_small_share_of_the_time():
    assert checkpoint_interval(0.0, 0.001, None) == 1
    assert checkpoint_interval(3600.0, 0.001, None) == MAX_INTERVAL
    assert checkpoint_interval(3600.0, 3.0, None) == pytest.approx(100)
    assert checkpoint_interval(3600.0, 3.0, 30.0) == 30


def test_the_order_of_items_is_checked_by_what_they_are():
    assert update_checksum(0, "a") != update_checksum(0, "b")
    assert update_checksum(update_checksum(0, 1), 2) != update_checksum(update_checksum(0, 2), 1)
    # Where an object lies in memory is another thing each time.
    assert update_checksum(0, (1, object())) == update_checksum(0, (1, object()))

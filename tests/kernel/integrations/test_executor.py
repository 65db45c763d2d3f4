"""The concurrent.futures executor and the joblib backend."""

from __future__ import annotations

import concurrent.futures
import os
import subprocess
import sys
from unittest.mock import Mock

import numpy as np
import pytest

import computemesh
from computemesh.exceptions import InvalidRequirementError, SerializationError
from computemesh.kernel.integrations.concurrent import _copy_outcome
from computemesh.testing import wait_for
from computemesh.testing.waiting import DEFAULT_TIMEOUT


def test_submit_wait_and_as_completed(mesh):
    with computemesh.Executor(retries=1) as executor:
        assert isinstance(executor, concurrent.futures.Executor)
        futures = [executor.submit(pow, 2, number) for number in range(4)]
        done, not_done = concurrent.futures.wait(futures, timeout=DEFAULT_TIMEOUT)
        assert len(done) == 4
        assert not not_done
        results = {future.result() for future in concurrent.futures.as_completed(futures, timeout=DEFAULT_TIMEOUT)}
        assert results == {1, 2, 4, 8}
        assert executor.submit(os.getpid).result() != os.getpid()
        assert executor.submit(dict, cpu=1).result() == {"cpu": 1}, "all keywords go to the function"
    with pytest.raises(RuntimeError, match="shut down"):
        executor.submit(pow, 2, 3)


def test_call_errors(mesh):
    with computemesh.Executor() as executor:
        future = executor.submit(lambda: 1 / 0)
        assert isinstance(future.exception(timeout=DEFAULT_TIMEOUT), ZeroDivisionError)
        with pytest.raises(ZeroDivisionError):
            future.result()
        import threading

        with pytest.raises(SerializationError, match="argument number 1"):
            executor.submit(len, threading.Lock())


def test_future_as_argument(mesh):
    with computemesh.Executor() as executor:
        first = executor.submit(pow, 2, 3)
        assert executor.submit(pow, first, 2).result() == 64


def test_map_in_order_with_chunks_and_timeout(mesh, gate):
    with computemesh.Executor() as executor:
        assert list(executor.map(pow, [2, 3, 4], [2, 2, 2])) == [4, 9, 16]
        assert list(executor.map(abs, range(-25, 0), chunksize=10)) == list(range(25, 0, -1))
        with pytest.raises(TimeoutError):
            list(executor.map(wait_for, [lambda: True, gate.exists], timeout=0.4))
        gate.touch()
        with pytest.raises(ValueError, match="chunksize=0"):
            executor.map(abs, [1], chunksize=0)


def test_cancel_and_shutdown(mesh, gate):
    executor = computemesh.Executor()
    futures = [executor.submit(wait_for, gate.exists) for _ in range(8)]
    assert futures[-1].cancel()
    assert futures[-1].cancelled()
    concurrent.futures.wait([futures[-1]], timeout=DEFAULT_TIMEOUT)
    gate.touch()
    executor.shutdown(wait=True, cancel_futures=True)
    assert all(future.done() for future in futures)
    with pytest.raises(concurrent.futures.CancelledError):
        futures[-1].result()


def test_invalid_options(mesh):
    with pytest.raises(InvalidRequirementError, match="cpu='lots'"):
        computemesh.Executor(cpu="lots")
    with pytest.raises(InvalidRequirementError, match="'max_workers'"):
        computemesh.Executor(max_workers=4)


joblib = pytest.importorskip("joblib")


def get_pid(x):
    return os.getpid()


def test_joblib_backend(mesh):
    with joblib.parallel_config(backend="mesh"):
        assert joblib.Parallel()(joblib.delayed(pow)(number, 2) for number in range(50)) == [n * n for n in range(50)]
        assert os.getpid() not in joblib.Parallel(n_jobs=-1)(joblib.delayed(get_pid)(n) for n in range(8))
        assert joblib.effective_n_jobs(-1) == 2
        assert joblib.effective_n_jobs(8) == 2


def test_joblib_recovers_after_error(mesh):
    with joblib.parallel_config(backend="mesh", n_jobs=-1):
        with pytest.raises(ZeroDivisionError):
            joblib.Parallel()(joblib.delayed(divmod)(1, n) for n in range(4))
        assert joblib.Parallel()(joblib.delayed(abs)(n) for n in (-1, -2)) == [1, 2]


def test_joblib_uploads_array_once(mesh):
    big = np.random.default_rng(0).random(500_000)
    with joblib.parallel_config(backend="mesh", n_jobs=-1):
        sums = joblib.Parallel()(joblib.delayed(np.sum)(big) for _ in range(20))
    assert len(set(sums)) == 1
    assert mesh.upload_cache.bytes_sent == big.nbytes


def test_joblib_nested_calls_are_sequential(mesh):
    def outer(n):
        inner = joblib.Parallel(n_jobs=-1)(joblib.delayed(os.getpid)() for _ in range(3))
        return os.getpid(), set(inner)

    with joblib.parallel_config(backend="mesh", n_jobs=-1):
        for process, inner in joblib.Parallel()(joblib.delayed(outer)(n) for n in range(4)):
            assert inner == {process}


@pytest.mark.e2e
def test_sklearn_grid_search(mesh):
    pytest.importorskip("sklearn")
    from sklearn.datasets import make_classification
    from sklearn.ensemble import RandomForestClassifier
    from sklearn.model_selection import GridSearchCV

    x, y = make_classification(n_samples=8000, n_features=20, random_state=0)
    search = GridSearchCV(
        RandomForestClassifier(n_estimators=3, n_jobs=2, random_state=0), {"max_depth": [2, 4]}, cv=2, n_jobs=-1
    )
    with joblib.parallel_config(backend="mesh"):
        search.fit(x, y)
    local = GridSearchCV(RandomForestClassifier(n_estimators=3, random_state=0), {"max_depth": [2, 4]}, cv=2).fit(x, y)
    assert search.best_params_ == local.best_params_
    np.testing.assert_allclose(search.cv_results_["mean_test_score"], local.cv_results_["mean_test_score"])
    assert mesh.upload_cache.bytes_sent == x.nbytes, "the data is uploaded once for all candidates"


@pytest.mark.parametrize(
    "code",
    [
        "import computemesh as mesh; mesh.task; assert 'joblib' not in sys.modules; import joblib",
        "import joblib; import computemesh as mesh; mesh.task",
        "import computemesh as mesh; mesh.register_joblib(); import joblib",
    ],
)
def test_backend_registered_in_any_order(code):
    check = (
        "from joblib.parallel import BACKENDS; assert 'mesh' in BACKENDS; import importlib; importlib.reload(joblib)"
    )
    subprocess.run([sys.executable, "-c", f"import sys; {code}; {check}"], check=True, timeout=60)


def test_cancel_races_with_result(caplog):
    class CancelledAfterCheck(concurrent.futures.Future[int]):
        def cancelled(self):
            cancelled = super().cancelled()
            self.cancel()
            return cancelled

    future = CancelledAfterCheck()
    future.add_done_callback(computemesh.Executor()._on_done)
    _copy_outcome(future, Mock())
    assert concurrent.futures.wait([future], timeout=0).done == {future}
    assert not [record for record in caplog.records if record.name == "concurrent.futures"]

"""Inter-process file locks."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from computemesh.utils.concurrency import LockHeldError, file_lock

HOLDER_SCRIPT = (
    "import sys, pathlib, time\nfrom computemesh.utils.concurrency import file_lock\n"
    "with file_lock(pathlib.Path(sys.argv[1])):\n    print('held', flush=True)\n    time.sleep(600)"
)


@pytest.fixture
def holder(tmp_path):
    process = subprocess.Popen(
        [sys.executable, "-c", HOLDER_SCRIPT, tmp_path / "lock"], stdout=subprocess.PIPE, text=True
    )
    assert process.stdout.readline() == "held\n"
    yield process
    process.kill()
    process.wait()
    process.stdout.close()


def test_error_names_holder(holder, tmp_path):
    with pytest.raises(LockHeldError) as error, file_lock(tmp_path / "lock"):
        pytest.fail("held twice")
    assert error.value.holder == str(holder.pid)


def test_released_when_holder_dies(holder, tmp_path):
    def acquire():
        with file_lock(tmp_path / "lock", wait=True):
            return "acquired"

    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(acquire)
        acquired_early, _ = wait([waiter], timeout=0.2)
        holder.kill()
    assert not acquired_early
    assert waiter.result() == "acquired"


def test_reacquire(tmp_path):
    for _ in range(2):
        with file_lock(tmp_path / "lock"):
            pass

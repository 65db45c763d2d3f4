"""Chunking and process reuse for loops with many short runs."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from computemesh.kernel.magics.graph import MAX_CHUNK_SIZE, chunk_sizes
from computemesh.testing import wait_for


@given(st.integers(1, 5000), st.integers(1, 300))
def test_chunk_sizes_decrease(items, slots):
    sizes = chunk_sizes(items, slots)
    assert sum(sizes) == items
    assert sizes == sorted(sizes, reverse=True)
    assert sizes[0] <= MAX_CHUNK_SIZE
    assert sizes[-1] == 1 or slots == 1, "the last chunk has one item"
    remaining = items
    for size in sizes:
        # Enough items remain to keep every slot busy.
        assert size == 1 or size * slots <= remaining
        remaining -= size


def test_slow_run_is_shown_as_running(process_notebook, tmp_path):
    gate = tmp_path / "gate"
    code = f"""%%mesh for n in range(64) --no-wait
import os, time
while n == 1 and not os.path.exists({str(gate)!r}):
    time.sleep(0.01)
n
"""
    job = process_notebook.value(code)
    try:
        wait_for(lambda: 1 in job._execution.progress().running, "the long run to show as running")
    finally:
        gate.touch()
    assert job.result() == list(range(64))


def test_short_runs_share_tasks(process_notebook):
    values = process_notebook.value("%%mesh for n in range(200)\nsquare = n * n\nsquare")
    assert values == [n * n for n in range(200)]
    assert process_notebook.names["square"] == values
    assert len(set(process_notebook.names["_mesh"].keys)) < 100


def test_printing_allows_process_reuse(process_notebook):
    reply = process_notebook.cell("%%mesh for n in range(200)\nprint(n)\nimport os\nos.getpid()")
    assert reply.error is None
    assert len(set(reply.result)) <= 8


def test_process_state_reset_between_runs(process_notebook):
    code = """%%mesh for n in range(64)
import os, signal
seen = "left" in globals() or "LEFT" in os.environ or signal.getsignal(signal.SIGUSR1) is not signal.SIG_DFL
left = os.environ["LEFT"] = "here"
seen = seen or os.umask(0o007) == 0o007
signal.signal(signal.SIGUSR1, signal.SIG_IGN)
here = os.getcwd()
os.chdir("/")
(os.getpid(), seen, here)
"""
    results = process_notebook.value(code)
    assert len({process for process, _, _ in results}) <= 8
    assert not any(seen for _, seen, _ in results)
    assert "/" not in {directory for _, _, directory in results}


def test_output_is_attributed_to_run(process_notebook):
    reply = process_notebook.cell(
        "%%mesh for n in range(40) --show-all\nimport os\nprint('py', n)\nos.system(f'echo sh {n}')\nNone"
    )
    assert reply.error is None
    job = process_notebook.names["_mesh"]
    for n in range(40):
        assert sorted(str(job.output(n)).split("\n")[:2]) == [f"py {n}", f"sh {n}"]


def test_slow_run_does_not_block_others(process_notebook, tmp_path):
    # The first run waits for the last, so they would deadlock in one chunk.
    gate = tmp_path / "gate"
    code = f"""%%mesh for n in range(40)
import os, time
if n == 39:
    open({str(gate)!r}, "w").close()
while n == 0 and not os.path.exists({str(gate)!r}):
    time.sleep(0.01)
n
"""
    assert process_notebook.value(code) == list(range(40))


def test_exception_does_not_stop_chunk(process_notebook, tmp_path):
    log = tmp_path / "log"
    reply = process_notebook.cell(f"%%mesh for n in range(50)\nopen({str(log)!r}, 'a').write(f'{{n}} ')\n1 / (n - 7)")
    assert isinstance(reply.error, ZeroDivisionError)
    assert sorted(map(int, log.read_text().split())) == list(range(50))


def test_crash_is_attributed_to_run(process_notebook):
    reply = process_notebook.cell("%%mesh for n in range(50)\nimport os\nif n == 7:\n    os.kill(os.getpid(), 9)\nn")
    assert "SIGKILL" in str(reply.error)
    assert "1 of 50 runs failed: run 7" in reply.out


def test_leaked_child_prevents_reuse(process_notebook):
    code = """%%mesh for n in range(40)
import os, subprocess
if n == 3:
    subprocess.Popen(["sleep", "100"])
os.getpid()
"""
    results = process_notebook.value(code)
    assert results[3] not in results[4:]


def test_interrupt(process_notebook, interrupt_when):
    interrupt_when(process_notebook.running)
    reply = process_notebook.cell("%%mesh for n in range(2000)\nimport time\ntime.sleep(0.05)\nn")
    assert isinstance(reply.error, KeyboardInterrupt)
    assert process_notebook.value("%%mesh for n in range(40)\nn") == list(range(40))


def test_chunks_in_worker_threads(notebook):
    assert notebook.value("%%mesh for n in range(100)\nn * 2") == [2 * n for n in range(100)]
    reply = notebook.cell("%%mesh for n in range(50)\n1 / (n - 7)")
    assert isinstance(reply.error, ZeroDivisionError)


def test_retries_are_per_run(process_notebook, tmp_path):
    code = f"""%%mesh for n in range(40) --retries 1
import os
name = os.path.join({str(tmp_path)!r}, str(n))
first = not os.path.exists(name)
open(name, "w").close()
assert not (first and n % 10 == 0)
n
"""
    assert process_notebook.value(code) == list(range(40))
    assert len(list(tmp_path.iterdir())) == 40

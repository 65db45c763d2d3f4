"""The progress line under a cell that waits for Dask."""

import pytest
from jupyter_client.manager import start_new_kernel

from computemesh.testing import MeshHarness
from tests.system.lab import log_in

pytestmark = pytest.mark.e2e

SETUP = """%load_ext computemesh
import os, time, dask
from distributed import as_completed, get_client

def held(path):
    while not os.path.exists(path):
        time.sleep(0.01)

dask.config.set({"computemesh.notebook.progress-after": 0})
dask.delayed(abs)(-1).compute();
"""


def test_progress_line(shared_cluster: MeshHarness):
    home = shared_cluster.directory / "user-home"
    log_in(shared_cluster, home)
    environment = {**shared_cluster.environment, "COMPUTEMESH_HOME": str(home)}
    manager, kernel = start_new_kernel(kernel_name="python3", env=environment)

    def run(code: str, release_at: str = "") -> dict[str, list[str]]:
        """Run a cell, and create the file `gate` once a display contains `release_at`. Return each display's texts."""
        displays: dict[str, list[str]] = {}

        def collect(message) -> None:
            if message["msg_type"] in ("display_data", "update_display_data"):
                text = message["content"]["data"]["text/plain"]
                displays.setdefault(message["content"]["transient"]["display_id"], []).append(text)
                if release_at and release_at in text:
                    gate.touch()

        gate.unlink(missing_ok=True)
        reply = kernel.execute_interactive(code, timeout=120, output_hook=collect)
        assert reply["content"]["status"] == "ok", reply["content"]
        return displays

    gate = shared_cluster.shared / "progress-gate"
    compute = "dask.delayed(held)(dask.delayed(str)(gate)).compute()"
    try:
        run(f"{SETUP}gate = {str(gate)!r}")
        (texts,) = run(compute, "1 of 2 done, 1 running on").values()
        assert texts[-1] == "", "the line is removed"

        assert run("futures = get_client().map(held, [gate] * 3, pure=False)\ntime.sleep(1)") == {}, "not waiting"
        (texts,) = run("list(as_completed(futures))", "0 of 3 done").values()
        assert texts[-1] == ""

        (texts,) = run("%%mesh\ntime.sleep(1)").values()
        assert texts[-1].startswith("ran on"), "a cell has only its own progress"

        run("dask.config.set({'computemesh.notebook.progress-after': '1 h'});")
        assert run("dask.delayed(time.sleep)(1).compute()") == {}
    finally:
        gate.touch()
        kernel.stop_channels()
        manager.shutdown_kernel(now=True)

"""Suspending process trees."""

import os
import subprocess
import sys

import pytest

from computemesh.node_agent.platforms.processes import (
    get_process_state,
    is_stopped,
    kill_tree,
    resume_tree,
    suspend_trees,
    walk_tree,
)
from computemesh.testing import wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
SPAWN_LOOP = "import subprocess\nwhile True: subprocess.run(['true'])"


def test_suspend_during_vfork():
    busy = subprocess.Popen([sys.executable, "-c", SPAWN_LOOP])

    def state_when_suspended():
        stopped = suspend_trees([busy.pid])
        wait_for(lambda: all(map(is_stopped, stopped)), "all processes to stop")
        assert set(walk_tree(busy.pid)) <= stopped
        state = get_process_state(busy.pid)
        resume_tree(busy.pid)
        return state

    try:
        wait_for(lambda: any(state_when_suspended() == "D" for _ in range(20)), "a freeze between vfork and exec")
    finally:
        kill_tree(busy.pid)
        busy.wait()


def test_running_process_is_not_stopped():
    busy = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        assert not is_stopped(busy.pid)
    finally:
        busy.kill()
        busy.wait()
    assert is_stopped(busy.pid)


@pytest.mark.netns
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="switches to another user")
def test_denied_suspend_warns_once():
    code = (
        "import os; from computemesh.node_agent.platforms.processes import suspend_trees\n"
        "os.setuid(65534)\n"
        "for _ in range(2): suspend_trees([os.getppid()], frozenset({os.getpid()}))"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stderr.count(f"Cannot suspend process {os.getpid()}:") == 1


def test_suspend_after_exit_logs_nothing(caplog):
    process = subprocess.Popen(["true"])
    process.wait()
    suspend_trees([process.pid])
    assert "Cannot suspend" not in caplog.text

"""Suspending process trees."""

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

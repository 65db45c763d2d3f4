"""What was frozen stands still, whatever it was doing at that moment."""

import subprocess
import sys

import pytest

from computemesh.node_agent.platforms.processes import suspend_trees, kill_tree, is_stopped, get_process_state, resume_tree, walk_tree
from computemesh.testing import wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
STARTS_OTHERS = "import subprocess\nwhile True: subprocess.run(['true'])"


def test_a_process_that_was_just_starting_another_stands_still_as_that_one_does():
    busy = subprocess.Popen([sys.executable, "-c", STARTS_OTHERS])

    def state_when_frozen():
        stopped = suspend_trees([busy.pid])
        wait_for(lambda: all(map(is_stopped, stopped)), "all processes to stop")
        assert set(walk_tree(busy.pid)) <= stopped
        state = get_process_state(busy.pid)
        resume_tree(busy.pid)
        return state

    try:
        wait_for(lambda: any(state_when_frozen() == "D" for _ in range(20)), "a freeze between vfork and exec")
    finally:
        kill_tree(busy.pid)
        busy.wait()


def test_a_process_that_runs_does_not_stand_still():
    busy = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        assert not is_stopped(busy.pid)
    finally:
        busy.kill()
        busy.wait()
    assert is_stopped(busy.pid)

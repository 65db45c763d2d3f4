"""What was frozen stands still, whatever it was doing at that moment."""

import subprocess
import sys

import pytest

from computemesh.node_agent.platforms.processes import freeze, kill_tree, stands_still, state_of, thaw, tree_of
from computemesh.testing import wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
STARTS_OTHERS = "import subprocess\nwhile True: subprocess.run(['true'])"


def test_a_process_that_was_just_starting_another_stands_still_as_that_one_does():
    busy = subprocess.Popen([sys.executable, "-c", STARTS_OTHERS])

    def state_when_frozen():
        stopped = freeze([busy.pid])
        wait_for(lambda: all(map(stands_still, stopped)), "all processes to stop")
        assert set(tree_of(busy.pid)) <= stopped
        state = state_of(busy.pid)
        thaw(busy.pid)
        return state

    try:
        wait_for(lambda: any(state_when_frozen() == "D" for _ in range(20)), "a freeze between vfork and exec")
    finally:
        kill_tree(busy.pid)
        busy.wait()


def test_a_process_that_runs_does_not_stand_still():
    busy = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        assert not stands_still(busy.pid)
    finally:
        busy.kill()
        busy.wait()
    assert stands_still(busy.pid)

"""Control groups: on trees of files that look like the kernel's, and on this machine's real ones where it has them."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import dask
import pytest

from computemesh.exceptions import ConfigurationError
from computemesh.node_agent.platforms.linux import cgroups
from computemesh.node_agent.platforms.linux.cgroups import Cgroup, PriorityMechanism, CgroupLimits, create_cgroup, find_parent_cgroups, remove_stale

HARVESTED = CgroupLimits(dedicated=False, quota=None, memory=1 << 30, processes=100)
HALF_A_CORE = CgroupLimits(dedicated=False, quota=0.5, memory=1 << 30, processes=100)
DEDICATED = CgroupLimits(dedicated=True, quota=None, memory=1 << 30, processes=100)


def version_2(root: Path, enabled: str = "cpu memory io pids") -> tuple[Path, Path]:
    """Lay out a delegated group; return the file that names it, and its folder."""
    own = root / "own"
    own.write_text("0::/user.slice/agent.service\n")
    folder = root / "user.slice" / "agent.service"
    folder.mkdir(parents=True)
    (folder / "cgroup.controllers").write_text("cpu memory io pids\n")
    (folder / "cgroup.subtree_control").write_text(enabled + "\n")
    (folder / "cgroup.procs").write_text("")
    return own, folder


def version_1(root: Path) -> tuple[Path, dict[str, Path]]:
    own = root / "own"
    own.write_text("4:cpu,cpuacct:/user\n3:memory:/user\n2:pids:/\n1:name=systemd:/\n0::/\n")
    folders = {"cpu": root / "cpu,cpuacct" / "user", "memory": root / "memory" / "user", "pids": root / "pids"}
    for folder in folders.values():
        folder.mkdir(parents=True)
        (folder / "cgroup.procs").write_text("")
    return own, folders


def test_version_2_gives_idle_time_alone_and_bounds_the_rest(tmp_path: Path) -> None:
    own, folder = version_2(tmp_path)
    group, mechanism = create_cgroup("computemesh-1", HARVESTED, tmp_path, own)
    assert group is not None
    made = folder / "computemesh-1"
    assert {file.name: file.read_text() for file in made.iterdir()} == {
        "cpu.weight": "1",
        "cpu.idle": "1",
        "memory.high": str(1 << 30),
        "io.weight": "default 1",
        "pids.max": "100",
    }
    assert mechanism == PriorityMechanism("a control group (version 2, idle CPU time alone)")
    assert not group.has_quota


def test_a_dedicated_node_has_a_weight_and_is_not_idle(tmp_path: Path) -> None:
    own, folder = version_2(tmp_path)
    create_cgroup("computemesh-1", DEDICATED, tmp_path, own)
    assert (folder / "computemesh-1" / "cpu.weight").read_text() == "50"
    assert not (folder / "computemesh-1" / "cpu.idle").exists()


@pytest.mark.parametrize(("layout", "quota"), [(version_1, "cpu.cfs_quota_us"), (version_2, "cpu.max")])
def test_normal_priority_sets_limits_only(tmp_path: Path, layout, quota: str) -> None:
    own, _ = layout(tmp_path)
    group, mechanism = create_cgroup("computemesh-1", replace(HALF_A_CORE, lower_priority=False), tmp_path, own)
    written = {file.name for folder in group.directories for file in folder.iterdir()}
    assert quota in written
    assert not written & {"cpu.weight", "cpu.shares", "cpu.idle", "io.weight"}
    assert "normal priority" in mechanism.name


def test_lower_priority_setting() -> None:
    assert cgroups.lowers_priority()
    with (
        dask.config.set({"computemesh.agent.lower-priority": "no"}),
        pytest.raises(ConfigurationError, match="is 'no'"),
    ):
        cgroups.lowers_priority()


def test_version_2_holds_to_a_quota(tmp_path: Path) -> None:
    own, folder = version_2(tmp_path)
    group, _ = create_cgroup("computemesh-1", HALF_A_CORE, tmp_path, own)
    assert group is not None
    assert group.has_quota
    assert (folder / "computemesh-1" / "cpu.max").read_text() == "25000 50000"


def test_a_group_that_is_not_delegated_is_said_and_left_alone(tmp_path: Path) -> None:
    own, folder = version_2(tmp_path, enabled="")
    (folder / "cgroup.subtree_control").unlink()
    (folder / "cgroup.subtree_control").mkdir()  # what may be read and written by nobody
    group, mechanism = create_cgroup("computemesh-1", HARVESTED, tmp_path, own)
    assert group is None
    assert mechanism.name == "low priority of each process"
    assert "version 2" in mechanism.fallback_reason
    assert not (folder / "computemesh-1").exists()


def test_a_group_hands_its_controllers_on_when_asked(tmp_path: Path) -> None:
    own, folder = version_2(tmp_path, enabled="")
    assert cgroups._enable_controllers(find_parent_cgroups(tmp_path, own, [])[0]) == {"+cpu", "+io", "+memory", "+pids"}
    assert (folder / "cgroup.subtree_control").read_text() == "+cpu +io +memory +pids"


def test_version_1_uses_each_hierarchy(tmp_path: Path) -> None:
    own, folders = version_1(tmp_path)
    for each in ("memory.soft_limit_in_bytes", "pids.max"):
        for folder in folders.values():
            (folder / "computemesh-1").mkdir(exist_ok=True)
            (folder / "computemesh-1" / each).touch()
    group, mechanism = create_cgroup("computemesh-1", HALF_A_CORE, tmp_path, own)
    assert group is not None
    assert set(group.directories) == {folder / "computemesh-1" for folder in folders.values()}
    cpu = folders["cpu"] / "computemesh-1"
    assert (cpu / "cpu.shares").read_text() == "2"
    assert (cpu / "cpu.idle").read_text() == "1"
    assert (cpu / "cpu.cfs_quota_us").read_text() == "25000"
    assert (folders["memory"] / "computemesh-1" / "memory.soft_limit_in_bytes").read_text() == str(1 << 30)
    assert (folders["pids"] / "computemesh-1" / "pids.max").read_text() == "100"
    assert mechanism.name == "a control group (version 1, idle CPU time alone)"
    group.add(os.getpid())
    assert (cpu / "cgroup.procs").read_text()


def test_without_control_groups_each_process_steps_back(tmp_path: Path) -> None:
    group, mechanism = create_cgroup("ours", HARVESTED, tmp_path, tmp_path / "none")
    assert group is None
    assert mechanism.name == "low priority of each process"
    assert "No such file" in mechanism.fallback_reason


def test_groups_of_agents_that_were_killed_are_removed(tmp_path: Path) -> None:
    child = subprocess.Popen([sys.executable, "-c", ""])
    child.wait()
    for name in (f"computemesh-{child.pid}", f"computemesh-{os.getpid()}", "computemesh-agent", "others"):
        (tmp_path / name).mkdir()
    remove_stale(tmp_path)
    assert {folder.name for folder in tmp_path.iterdir()} == {
        f"computemesh-{os.getpid()}", "computemesh-agent", "others",
    }  # fmt: skip


def test_this_machines_own_groups_hold_a_whole_tree_and_are_gone_at_the_end() -> None:
    name = f"computemesh-test-{os.getpid()}"
    group, mechanism = create_cgroup(name, HARVESTED)
    if group is None:
        # An ordinary user without a delegated group: then the reason must be told.
        assert mechanism.fallback_reason
        return
    tree = "import subprocess, sys, time; subprocess.Popen(['sleep', '600']); print('x', flush=True); time.sleep(600)"
    parent = subprocess.Popen([sys.executable, "-c", tree], stdout=subprocess.PIPE, start_new_session=True)
    try:
        assert parent.stdout is not None
        parent.stdout.readline()
        group.add(parent.pid)
        for folder in group.directories:
            assert len((folder / "cgroup.procs").read_text().split()) == 2
        with contextlib.suppress(FileNotFoundError):
            assert (group.directories[0] / "cpu.idle").read_text().strip() == "1"
    finally:
        os.killpg(parent.pid, 9)
        parent.wait()
        assert parent.stdout is not None
        parent.stdout.close()
    group.remove()
    assert not any(folder.exists() for folder in group.directories)


@pytest.mark.parametrize("line", ["", "7:hugetlb:/\n"])
def test_hierarchies_of_no_use_are_no_place(tmp_path: Path, line: str) -> None:
    own = tmp_path / "own"
    own.write_text(line)
    assert find_parent_cgroups(tmp_path, own, []) == []


def test_an_idle_group_is_hurried_for_a_moment_and_a_dedicated_one_left_alone(tmp_path: Path) -> None:
    for name, idle in (("lent", "1"), ("dedicated", "0")):
        folder = tmp_path / name
        folder.mkdir()
        (folder / "cpu.idle").write_text(idle)
        group = Cgroup((folder, tmp_path / "not-there"), has_quota=False)
        group.boost()
        assert (folder / "cpu.idle").read_text() == "0"
        group.unboost()
        assert (folder / "cpu.idle").read_text() == idle


@pytest.mark.parametrize("writable", [True, False])
def test_stale_groups_need_write_access(tmp_path, monkeypatch, writable):
    stale = tmp_path / "computemesh-999999999"
    stale.mkdir()
    monkeypatch.setattr(cgroups.os, "access", lambda *_: writable)
    cgroups.remove_stale(tmp_path)
    assert stale.exists() is not writable

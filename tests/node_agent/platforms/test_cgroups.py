"""Cgroups, on a simulated cgroup file system and on the real one where available."""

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
from computemesh.node_agent.platforms.linux.cgroups import (
    Cgroup,
    CgroupLimits,
    PriorityMechanism,
    create_cgroup,
    find_parent_cgroups,
    remove_stale,
)

HARVESTED = CgroupLimits(dedicated=False, quota=None, memory=1 << 30, processes=100)
HALF_A_CORE = CgroupLimits(dedicated=False, quota=0.5, memory=1 << 30, processes=100)
DEDICATED = CgroupLimits(dedicated=True, quota=None, memory=1 << 30, processes=100)


def make_v2_tree(root: Path, enabled: str = "cpu memory io pids") -> tuple[Path, Path]:
    """Simulate a delegated cgroup. Return the fake /proc/self/cgroup and the cgroup's directory."""
    proc_file = root / "own"
    proc_file.write_text("0::/user.slice/agent.service\n")
    directory = root / "user.slice" / "agent.service"
    directory.mkdir(parents=True)
    (directory / "cgroup.controllers").write_text("cpu memory io pids\n")
    (directory / "cgroup.subtree_control").write_text(enabled + "\n")
    (directory / "cgroup.procs").write_text("")
    return proc_file, directory


def make_v1_tree(root: Path) -> tuple[Path, dict[str, Path]]:
    proc_file = root / "own"
    proc_file.write_text("4:cpu,cpuacct:/user\n3:memory:/user\n2:pids:/\n1:name=systemd:/\n0::/\n")
    directories = {"cpu": root / "cpu,cpuacct" / "user", "memory": root / "memory" / "user", "pids": root / "pids"}
    for directory in directories.values():
        directory.mkdir(parents=True)
        (directory / "cgroup.procs").write_text("")
    return proc_file, directories


def test_v2_idle_priority_and_limits(tmp_path: Path) -> None:
    proc_file, directory = make_v2_tree(tmp_path)
    group, mechanism = create_cgroup("computemesh-1", HARVESTED, tmp_path, proc_file)
    assert group is not None
    created = directory / "computemesh-1"
    assert {file.name: file.read_text() for file in created.iterdir()} == {
        "cpu.weight": "1",
        "cpu.idle": "1",
        "memory.high": str(1 << 30),
        "io.weight": "default 1",
        "pids.max": "100",
    }
    assert mechanism == PriorityMechanism("cgroup v2, idle priority")
    assert not group.has_quota


def test_dedicated_weight(tmp_path: Path) -> None:
    proc_file, directory = make_v2_tree(tmp_path)
    create_cgroup("computemesh-1", DEDICATED, tmp_path, proc_file)
    assert (directory / "computemesh-1" / "cpu.weight").read_text() == "50"
    assert not (directory / "computemesh-1" / "cpu.idle").exists()


@pytest.mark.parametrize(("layout", "quota"), [(make_v1_tree, "cpu.cfs_quota_us"), (make_v2_tree, "cpu.max")])
def test_normal_priority_sets_limits_only(tmp_path: Path, layout, quota: str) -> None:
    proc_file, _ = layout(tmp_path)
    group, mechanism = create_cgroup("computemesh-1", replace(HALF_A_CORE, lower_priority=False), tmp_path, proc_file)
    written = {file.name for directory in group.directories for file in directory.iterdir()}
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


def test_v2_quota(tmp_path: Path) -> None:
    proc_file, directory = make_v2_tree(tmp_path)
    group, _ = create_cgroup("computemesh-1", HALF_A_CORE, tmp_path, proc_file)
    assert group is not None
    assert group.has_quota
    assert (directory / "computemesh-1" / "cpu.max").read_text() == "25000 50000"


def test_v2_not_delegated(tmp_path: Path) -> None:
    proc_file, directory = make_v2_tree(tmp_path, enabled="")
    (directory / "cgroup.subtree_control").unlink()
    (directory / "cgroup.subtree_control").mkdir()  # makes reads and writes fail, even for root
    group, mechanism = create_cgroup("computemesh-1", HARVESTED, tmp_path, proc_file)
    assert group is None
    assert mechanism.name == "low priority per process"
    assert "version 2" in mechanism.fallback_reason
    assert not (directory / "computemesh-1").exists()


def test_enable_controllers(tmp_path: Path) -> None:
    proc_file, directory = make_v2_tree(tmp_path, enabled="")
    assert cgroups._enable_controllers(find_parent_cgroups(tmp_path, proc_file, [])[0]) == {
        "+cpu",
        "+io",
        "+memory",
        "+pids",
    }
    assert (directory / "cgroup.subtree_control").read_text() == "+cpu +io +memory +pids"


def test_v1_hierarchies(tmp_path: Path) -> None:
    proc_file, directories = make_v1_tree(tmp_path)
    for name in ("memory.soft_limit_in_bytes", "pids.max"):
        for directory in directories.values():
            (directory / "computemesh-1").mkdir(exist_ok=True)
            (directory / "computemesh-1" / name).touch()
    group, mechanism = create_cgroup("computemesh-1", HALF_A_CORE, tmp_path, proc_file)
    assert group is not None
    assert set(group.directories) == {directory / "computemesh-1" for directory in directories.values()}
    cpu = directories["cpu"] / "computemesh-1"
    assert (cpu / "cpu.shares").read_text() == "2"
    assert (cpu / "cpu.idle").read_text() == "1"
    assert (cpu / "cpu.cfs_quota_us").read_text() == "25000"
    assert (directories["memory"] / "computemesh-1" / "memory.soft_limit_in_bytes").read_text() == str(1 << 30)
    assert (directories["pids"] / "computemesh-1" / "pids.max").read_text() == "100"
    assert mechanism.name == "cgroup v1, idle priority"
    group.add(os.getpid())
    assert (cpu / "cgroup.procs").read_text()


def test_fallback_without_cgroups(tmp_path: Path) -> None:
    group, mechanism = create_cgroup("ours", HARVESTED, tmp_path, tmp_path / "none")
    assert group is None
    assert mechanism.name == "low priority per process"
    assert "No such file" in mechanism.fallback_reason


def test_remove_stale(tmp_path: Path) -> None:
    child = subprocess.Popen([sys.executable, "-c", ""])
    child.wait()
    for name in (f"computemesh-{child.pid}", f"computemesh-{os.getpid()}", "computemesh-agent", "others"):
        (tmp_path / name).mkdir()
    remove_stale(tmp_path)
    assert {directory.name for directory in tmp_path.iterdir()} == {
        f"computemesh-{os.getpid()}", "computemesh-agent", "others",
    }  # fmt: skip


def test_real_cgroup() -> None:
    name = f"computemesh-test-{os.getpid()}"
    group, mechanism = create_cgroup(name, HARVESTED)
    if group is None:
        # An unprivileged user may have no delegated cgroup.
        assert mechanism.fallback_reason
        return
    tree = "import subprocess, sys, time; subprocess.Popen(['sleep', '600']); print('x', flush=True); time.sleep(600)"
    parent = subprocess.Popen([sys.executable, "-c", tree], stdout=subprocess.PIPE, start_new_session=True)
    try:
        assert parent.stdout is not None
        parent.stdout.readline()
        group.add(parent.pid)
        for directory in group.directories:
            assert len((directory / "cgroup.procs").read_text().split()) == 2
        with contextlib.suppress(FileNotFoundError):
            assert (group.directories[0] / "cpu.idle").read_text().strip() == "1"
    finally:
        os.killpg(parent.pid, 9)
        parent.wait()
        assert parent.stdout is not None
        parent.stdout.close()
    group.remove()
    assert not any(directory.exists() for directory in group.directories)


@pytest.mark.parametrize("line", ["", "7:hugetlb:/\n"])
def test_unusable_hierarchies(tmp_path: Path, line: str) -> None:
    proc_file = tmp_path / "own"
    proc_file.write_text(line)
    assert find_parent_cgroups(tmp_path, proc_file, []) == []


def test_boost(tmp_path: Path) -> None:
    for name, idle in (("shared", "1"), ("dedicated", "0")):
        directory = tmp_path / name
        directory.mkdir()
        (directory / "cpu.idle").write_text(idle)
        group = Cgroup((directory, tmp_path / "not-there"), has_quota=False)
        group.boost()
        assert (directory / "cpu.idle").read_text() == "0"
        group.unboost()
        assert (directory / "cpu.idle").read_text() == idle


@pytest.mark.parametrize("writable", [True, False])
def test_stale_groups_need_write_access(tmp_path, monkeypatch, writable):
    stale = tmp_path / "computemesh-999999999"
    stale.mkdir()
    monkeypatch.setattr(cgroups.os, "access", lambda *_: writable)
    cgroups.remove_stale(tmp_path)
    assert stale.exists() is not writable


def test_v1_io_weight_is_below_default(tmp_path: Path) -> None:
    proc_file, directories = make_v1_tree(tmp_path)
    weight = directories["cpu"] / "computemesh-1" / "blkio.bfq.weight"
    weight.parent.mkdir()
    weight.write_text("100")
    create_cgroup("computemesh-1", DEDICATED, tmp_path, proc_file)
    assert weight.read_text() == "50"


def test_v2_child_accounting(tmp_path: Path) -> None:
    (tmp_path / "cgroup.subtree_control").touch()
    child = Cgroup((tmp_path,), has_quota=False).create_child("tree-1")
    assert (tmp_path / "cgroup.subtree_control").read_text() == "+memory"
    assert (child.read_cpu_time(), child.read_memory()) == (0, 0)
    (tmp_path / "tree-1" / "cpu.stat").write_text("usage_usec 2500000\nuser_usec 1\n")
    (tmp_path / "tree-1" / "memory.stat").write_text("anon 100\nfile 5020\nshmem 20\n")
    assert (child.read_cpu_time(), child.read_memory()) == (2.5, 120)

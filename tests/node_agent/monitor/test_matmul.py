"""The node's device and its matrix multiplication benchmark. PyTorch is replaced at its interface."""

import asyncio
import itertools
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, call

import psutil
import pytest

from computemesh.driver.cli.tables import show_nodes
from computemesh.driver.nodes.registry import describe_nodes
from computemesh.models.node import GpuInfo, MatmulSpeed, Node, NodeInfo
from computemesh.node_agent.monitor import matmul
from computemesh.node_agent.monitor.accounting import ProcessAccounting
from computemesh.node_agent.monitor.inventory import detect_device
from computemesh.node_agent.resources.benchmark import MatmulBenchmark
from computemesh.node_agent.resources.capacity import Capacity, CpuShare, apply_policy
from computemesh.placement.filters import EligibilityLimits
from computemesh.placement.scoring import ScoreWeights
from computemesh.policy.model import Policy

CAPACITY = Capacity(CpuShare(2, 1.0, 1), 10**9)


@pytest.mark.parametrize(
    ("gpus", "system", "architecture", "share", "device"),
    [
        (0, "Linux", "aarch64", 100, "cpu"),
        (0, "Darwin", "x86_64", 100, "cpu"),
        (0, "Darwin", "arm64", 100, "mps"),
        (0, "Darwin", "arm64", 50, "cpu"),
        (2, "Linux", "x86_64", 50, "cuda"),
        (1, "Windows", "AMD64", 50, "cpu"),
    ],
)
def test_device(gpus, system, architecture, share, device):
    info = NodeInfo("desk", gpus=(GpuInfo("A100", 1),) * gpus, device=detect_device(gpus > 0, system, architecture))
    assert apply_policy(CAPACITY, info, Policy(gpu=share), 10**9)[1].device == device


def test_best_round_counts():
    clock = iter([0, 5, 5, 5.5, 6, 7])
    assert matmul.time_product(lambda: None, 1000, lambda: next(clock)) == 4


@pytest.mark.parametrize("device", ["cuda", "mps"])
def test_gpu_is_synchronized(device, monkeypatch):
    torch = Mock()
    monkeypatch.setitem(sys.modules, "torch", torch)
    monkeypatch.setattr(matmul, "DURATION", 0)
    assert matmul.measure(device, 1).device == device
    assert torch.rand.call_args.kwargs == {"dtype": torch.float32, "device": device}
    matrix = torch.rand.return_value
    assert torch.mock_calls[-2:] == [call.matmul(matrix, matrix), getattr(call, device).synchronize()]


@pytest.mark.parametrize("torch", [None, Mock(rand=Mock(side_effect=AssertionError("not compiled with CUDA")))])
def test_unusable_gpu_reports_cpu(torch, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", torch)
    monkeypatch.setattr(matmul, "measure_cpu", lambda _: 7.0)
    assert matmul.measure("cuda", 1) == MatmulSpeed("cpu", 7.0)


def test_table_marks_cpu_figure(capsys):
    info = NodeInfo("a", device="cuda", gpus=(GpuInfo("A100", 1),) * 2)
    nodes = [Node(info, matmul=MatmulSpeed("cpu", 410.2)), Node(info, matmul=MatmulSpeed("cuda", 19000)), Node(info)]
    show_nodes({**row, "allocations": []} for row in describe_nodes(nodes, ScoreWeights(), EligibilityLimits()))
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()[1:]]
    for row, text in zip(rows, ("410 (cpu)", "19000", "-"), strict=True):
        assert f"cuda x2 {text} 0 %" in row


def create_benchmark(directory: Path, is_idle, capacity: Capacity = CAPACITY, accounting=None) -> MatmulBenchmark:
    resources = capacity, NodeInfo("desk")
    return MatmulBenchmark(directory / "matmul.json", lambda: resources, is_idle, accounting or ProcessAccounting())


async def test_result_is_cached_per_share(tmp_path):
    first = create_benchmark(tmp_path, lambda: True)
    await first.update()
    assert first.speed is not None
    assert first.speed.device == "cpu"
    same = create_benchmark(tmp_path, lambda: False)
    smaller = create_benchmark(tmp_path, lambda: False, replace(CAPACITY, cpu=CpuShare(2, 0.25, 1)))
    await asyncio.gather(same.update(), smaller.update())
    assert (same.speed, smaller.speed) == (first.speed, None)


async def test_owner_cancels_measurement(tmp_path):
    accounting, idle = Mock(), itertools.chain([True], itertools.repeat(False))
    benchmark = create_benchmark(tmp_path, lambda: next(idle), accounting=accounting)
    await benchmark.update()
    (pid,) = accounting.track.call_args.args
    assert not psutil.pid_exists(pid)
    assert benchmark.speed is None
    accounting.untrack.assert_called_once_with(pid)


async def test_failure_is_logged_once(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(matmul, "__name__", "missing_module")
    benchmark = create_benchmark(tmp_path, lambda: True)
    await benchmark.update()
    await benchmark.update()
    assert benchmark.speed is None
    assert caplog.text.count("No module named missing_module") == 1

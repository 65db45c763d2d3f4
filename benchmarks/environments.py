"""Time to build an environment in a sandbox, compared with plain `uv venv` and `uv pip sync` of the same packages."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import dask.config
import uv

from benchmarks.result import Direction, Result, median, min_max
from computemesh.driver.clusters.sandboxes import SchedulerSandboxes
from computemesh.environments.builder import EnvironmentBuilder
from computemesh.environments.capture import CapturedEnvironment, capture_environment
from computemesh.environments.installer import get_index_settings
from computemesh.models.environment import Package
from computemesh.sandbox.scheduler import choose_sandbox
from computemesh.sandbox.users import SandboxUsers
from computemesh.testing.environments import capture_subset

GOAL = 1.3


def _time_uv(captured: CapturedEnvironment, directory: Path, name: str, index: str) -> float:
    requirements = directory / "requirements.txt"
    requirements.write_text(
        "\n".join(
            captured.wheels[package.sha256].as_uri() if package.wheel else f"{package.name}=={package.version}"
            for package in captured.spec.packages
        )
    )
    command = [uv.find_uv_bin(), "--quiet", "--no-config", "--cache-dir", str(directory / "uv-cache")]
    start = time.perf_counter()
    subprocess.run([*command, "venv", "--no-project", "-p", sys.executable, directory / name], check=True)
    subprocess.run(
        [*command, "pip", "sync", "--default-index", index, "-p", directory / name, requirements], check=True
    )
    return time.perf_counter() - start


async def _time_builder(builder: EnvironmentBuilder, captured: CapturedEnvironment, name: str) -> float:
    # Each name gives a new environment. The fingerprint keeps the builder from using this interpreter.
    packages = tuple(replace(item, fingerprint="0") if item.wheel else item for item in captured.spec.packages)
    start = time.perf_counter()
    await builder.prepare("user", name, replace(captured.spec, packages=packages, excluded=(name,)), lambda _: None)
    duration = time.perf_counter() - start
    builder.release(name)  # This cancels the compilation of bytecode, which plain uv does not do either.
    await builder.wait_for_maintenance()
    return duration


async def _run_round(captured: CapturedEnvironment, index: str, builder_first: bool) -> dict[str, float]:
    async def fetch(user: str, package: Package, destination: Path) -> None:
        shutil.copyfile(captured.wheels[package.sha256], destination)

    durations = {}
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        await asyncio.to_thread(directory.chmod, 0o711)
        sandboxes = SchedulerSandboxes(choose_sandbox("auto", directory / "home"), SandboxUsers(directory / "users"))
        builder = EnvironmentBuilder(directory / "cache", sandboxes.run_build, fetch)
        for state in ("cold", "warm"):
            for uses_builder in (builder_first, not builder_first):
                if uses_builder:
                    durations[state] = await _time_builder(builder, captured, state)
                else:
                    durations[f"uv {state}"] = _time_uv(captured, directory, state, index)
        durations["cached"] = await _time_builder(builder, captured, "warm")
        await builder.close()
    return durations


def run(quick: bool) -> list[Result]:
    """Alternate the builder and uv, first with empty download caches and then with full ones."""
    captured = capture_subset(*(["computemesh"] if quick else ["computemesh", "pandas", "scikit-learn", "ipykernel"]))
    start = time.perf_counter()
    capture_environment()
    capture_duration = time.perf_counter() - start
    index = get_index_settings().default or "https://pypi.org/simple"
    with dask.config.set({"computemesh.environments.index-url": index}):
        rounds = [asyncio.run(_run_round(captured, index, number % 2 == 0)) for number in range(1 if quick else 4)]
    medians = {name: median([durations[name] for durations in rounds]) for name in rounds[0]}
    results = []
    for state in ("cold", "warm"):
        ratios = [durations[state] / durations[f"uv {state}"] for durations in rounds]
        results.append(
            Result(
                name=f"environment build, {state} download cache",
                value=median(ratios),
                unit="x uv",
                spread=min_max(ratios),
                goal=GOAL,
                direction=Direction.AT_MOST,
                compared_with=f"uv venv and uv pip sync without a sandbox: {medians[f'uv {state}']:.2f} s",
                detail={"packages": len(captured.spec.packages), "build": f"{medians[state]:.2f} s"},
            )
        )
    results[-1].detail["cached environment"] = f"{medians['cached'] * 1000:.0f} ms"
    results[-1].detail["capture of an unchanged environment"] = f"{capture_duration * 1000:.0f} ms"
    return results

"""Migration support for tasks that use NVIDIA GPUs.

CRIU's CUDA plugin runs ``cuda-checkpoint`` to move GPU state to host memory for a dump, and back after a restore. Both
nodes need the plugin, the tool, and the same driver and GPUs.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from computemesh.node_agent.migration import MigrationError

DRIVER_DIRECTORY = Path("/proc/driver/nvidia")
CHECKPOINT_TOOL = "cuda-checkpoint"
PLUGIN = "cuda_plugin.so"
MIN_DRIVER_VERSION = 570
"""The first version that supports process trees and processes that use NVML."""
PLUGIN_DIRECTORIES = ("/usr/lib/criu", "/usr/lib64/criu", "/usr/local/lib/criu", "/usr/lib/x86_64-linux-gnu/criu")
NOT_NVIDIA = "only NVIDIA GPUs are supported"
TOOL_TIMEOUT = 300.0
_VERSION = re.compile(r"NVRM version:.*?(\d+)\.(\d+(?:\.\d+)*)")


@dataclass(frozen=True, slots=True)
class CudaSupport:
    """The NVIDIA GPUs and checkpoint software of a machine."""

    driver: str = ""
    models: tuple[str, ...] = ()
    has_tool: bool = False
    has_plugin: bool = False

    def __str__(self) -> str:
        """Describe the GPUs and driver, which must match on both nodes. Empty if GPU tasks cannot migrate."""
        if self.unsupported_reason:
            return ""
        counts = {model: self.models.count(model) for model in sorted(self.models)}
        return f"{', '.join(f'{count} × {model}' for model, count in counts.items())} with driver {self.driver}"

    @property
    def summary(self) -> str:
        """A sentence for ``mesh doctor``, or an empty string without NVIDIA GPUs."""
        if not self.models:
            return ""
        reason = self.unsupported_reason
        return f"GPU tasks cannot migrate: {reason}." if reason else f"GPU tasks can migrate using {self}."

    @property
    def unsupported_reason(self) -> str:
        """The reason why GPU tasks cannot be dumped, or an empty string."""
        if not self.models:
            return NOT_NVIDIA
        if int(self.driver.partition(".")[0] or 0) < MIN_DRIVER_VERSION:
            return f"NVIDIA driver {MIN_DRIVER_VERSION} or later is required (found {self.driver or 'no version'})"
        if not self.has_tool:
            return f"{CHECKPOINT_TOOL} is not installed"
        return "" if self.has_plugin else f"CRIU's CUDA plugin ({PLUGIN}) is not installed"


def parse_driver_version(text: str) -> str:
    """Parse ``/proc/driver/nvidia/version``."""
    match = _VERSION.search(text)
    return f"{match[1]}.{match[2]}" if match else ""


def parse_model(text: str) -> str:
    """Return the model name from a GPU's ``information`` file."""
    return next((line.partition(":")[2].strip() for line in text.splitlines() if line.startswith("Model:")), "")


def parse_memory_usage(table: str, pids: Iterable[int]) -> int:
    """Return the total bytes used by `pids`, given nvidia-smi rows of PID and MiB."""
    selected, total = set(pids), 0
    for line in table.splitlines():
        pid, _, used = line.partition(",")
        if pid.strip().isdigit() and int(pid) in selected and used.strip().isdigit():
            total += int(used) << 20
    return total


def detect(criu: str, driver: Path = DRIVER_DIRECTORY) -> CudaSupport:
    """Detect this machine's GPUs and checkpoint software."""
    try:
        version = parse_driver_version((driver / "version").read_text("utf-8", "replace"))
        models = [parse_model(gpu.read_text("utf-8", "replace")) for gpu in (driver / "gpus").glob("*/information")]
    except OSError:
        return CudaSupport()  # No NVIDIA driver is loaded.
    bundled = Path(criu).parent / "usr/lib/criu"  # The CRIU from `install` searches only here.
    plugin = any(Path(path, PLUGIN).exists() for path in ([bundled] if bundled.exists() else PLUGIN_DIRECTORIES))
    return CudaSupport(version, tuple(sorted(models)), shutil.which(CHECKPOINT_TOOL) is not None, plugin)


def get_memory_usage(pids: Iterable[int]) -> int:
    """Return the bytes of GPU memory used by `pids`. A dump needs as much additional host memory."""
    command = ["nvidia-smi", "--query-compute-apps=pid,used_memory", "--format=csv,noheader,nounits"]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True)
        return parse_memory_usage(result.stdout, pids)
    except (OSError, subprocess.SubprocessError) as error:
        raise MigrationError(f"cannot measure the task's GPU memory: {error}") from None


def restore_state(pids: Iterable[int]) -> None:
    """Move the state of dumped processes back to their GPUs, or raise `MigrationError`."""
    for pid in pids:
        state = _run_tool("--get-state", "--pid", str(pid), check=False)
        # Processes that never used a GPU have no state.
        for action in {"checkpointed": ("restore", "unlock"), "locked": ("unlock",)}.get(state, ()):
            _run_tool("--action", action, "--pid", str(pid))


def _run_tool(*arguments: str, check: bool = True) -> str:
    try:
        result = subprocess.run(
            [CHECKPOINT_TOOL, *arguments], capture_output=True, text=True, timeout=TOOL_TIMEOUT, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise MigrationError(f"{CHECKPOINT_TOOL}: {error}") from None
    if result.returncode and check:
        raise MigrationError(f"{CHECKPOINT_TOOL} {arguments[1]}: {(result.stderr or result.stdout).strip()[:200]}")
    return result.stdout.strip() if result.returncode == 0 else ""

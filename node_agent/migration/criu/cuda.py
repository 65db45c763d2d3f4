"""Tasks that use NVIDIA GPUs: whether they can move, and how one that stays after all gets back what it had there.

CRIU's plugin has the driver's own program, ``cuda-checkpoint``, copy all that a process has on GPUs into its memory,
and back where it is made anew. Either side needs the plugin, the program, and GPUs of the same kind and number.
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
"""Where the driver says what it is, and what it drives."""
CHECKPOINT_TOOL = "cuda-checkpoint"
PLUGIN = "cuda_plugin.so"
MIN_DRIVER_VERSION = 570
"""The first driver that can do it for whole trees of processes, and for those that asked NVML."""
PLUGIN_DIRECTORIES = ("/usr/lib/criu", "/usr/lib64/criu", "/usr/local/lib/criu", "/usr/lib/x86_64-linux-gnu/criu")
"""Where systems have CRIU's plugins."""
TOOL_TIMEOUT = 300.0
_VERSION = re.compile(r"NVRM version:.*?(\d+)\.(\d+(?:\.\d+)*)")


@dataclass(frozen=True, slots=True)
class CudaSupport:
    """What a machine has for it."""

    driver: str = ""
    models: tuple[str, ...] = ()
    has_tool: bool = False
    has_plugin: bool = False

    def __str__(self) -> str:
        """Return what must be the same on both sides; empty where nothing can move with a GPU."""
        if self.unsupported_reason:
            return ""
        counts = {model: self.models.count(model) for model in sorted(self.models)}
        return f"{', '.join(f'{count} × {model}' for model, count in counts.items())} with driver {self.driver}"

    @property
    def summary(self) -> str:
        """For people: whether tasks that use its GPUs can move; empty for a machine that has none of NVIDIA's."""
        if not self.models:
            return ""
        return (
            f"Tasks that use its GPUs cannot: {self.unsupported_reason}."
            if self.unsupported_reason
            else f"So can those that use {self}."
        )

    @property
    def unsupported_reason(self) -> str:
        """Why a task that uses a GPU cannot be saved here; empty when it can."""
        if not self.models:
            return "its GPU is none of NVIDIA's"
        if int(self.driver.partition(".")[0] or 0) < MIN_DRIVER_VERSION:
            return f"NVIDIA's driver can save it from version {MIN_DRIVER_VERSION} on, and this is {self.driver or 'unknown'}"
        if not self.has_tool:
            return f"NVIDIA's program {CHECKPOINT_TOOL} is not installed"
        return "" if self.has_plugin else f"CRIU's plugin for GPUs ({PLUGIN}) is not installed"


def parse_driver_version(text: str) -> str:
    """Read ``/proc/driver/nvidia/version``."""
    match = _VERSION.search(text)
    return f"{match[1]}.{match[2]}" if match else ""


def parse_model(text: str) -> str:
    """Read the ``information`` of one GPU."""
    return next((line.partition(":")[2].strip() for line in text.splitlines() if line.startswith("Model:")), "")


def parse_memory_usage(table: str, pids: Iterable[int]) -> int:
    """Return the bytes that `processes` have on GPUs, from nvidia-smi's rows of process and MiB."""
    selected, total = set(pids), 0
    for line in table.splitlines():
        pid, _, used = line.partition(",")
        if pid.strip().isdigit() and int(pid) in selected and used.strip().isdigit():
            total += int(used) << 20
    return total


def detect(criu: str, driver: Path = DRIVER_DIRECTORY) -> CudaSupport:
    """Look at this machine."""
    try:
        version = parse_driver_version((driver / "version").read_text("utf-8", "replace"))
        models = [parse_model(gpu.read_text("utf-8", "replace")) for gpu in (driver / "gpus").glob("*/information")]
    except OSError:
        return CudaSupport()  # it has none
    bundled = Path(criu).parent / "usr/lib/criu"  # of one that `installing` brought, which looks nowhere else
    plugin = any(Path(path, PLUGIN).exists() for path in ([bundled] if bundled.exists() else PLUGIN_DIRECTORIES))
    return CudaSupport(version, tuple(sorted(models)), shutil.which(CHECKPOINT_TOOL) is not None, plugin)


def get_memory_usage(pids: Iterable[int]) -> int:
    """Return the bytes that `processes` have on GPUs, for which there must be room in the machine's own memory."""
    command = ["nvidia-smi", "--query-compute-apps=pid,used_memory", "--format=csv,noheader,nounits"]
    try:
        return parse_memory_usage(
            subprocess.run(command, capture_output=True, text=True, timeout=10, check=True).stdout, pids
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise MigrationError(f"what it has on its GPU cannot be measured: {error}") from None


def restore_state(pids: Iterable[int]) -> None:
    """Give processes what they had on GPUs before they were saved; they run here again, and wait for it.

    Raises:
        MigrationError: the driver cannot, and they would wait for ever.
    """
    for pid in pids:
        state = _run_tool("--get-state", "--pid", str(pid), check=False)
        # Others of its tree have never used one.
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

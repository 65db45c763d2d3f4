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

DRIVER = Path("/proc/driver/nvidia")
"""Where the driver says what it is, and what it drives."""
PROGRAM = "cuda-checkpoint"
PLUGIN = "cuda_plugin.so"
OLDEST = 570
"""The first driver that can do it for whole trees of processes, and for those that asked NVML."""
PLACES = ("/usr/lib/criu", "/usr/lib64/criu", "/usr/local/lib/criu", "/usr/lib/x86_64-linux-gnu/criu")
"""Where systems have CRIU's plugins."""
SECONDS = 300.0
_VERSION = re.compile(r"NVRM version:.*?(\d+)\.(\d+(?:\.\d+)*)")


@dataclass(frozen=True, slots=True)
class Graphics:
    """What a machine has for it."""

    driver: str = ""
    models: tuple[str, ...] = ()
    program: bool = False
    plugin: bool = False

    def __str__(self) -> str:
        """Return what must be the same on both sides; empty where nothing can move with a GPU."""
        if self.lacks:
            return ""
        kinds = {model: self.models.count(model) for model in sorted(self.models)}
        return f"{', '.join(f'{count} × {model}' for model, count in kinds.items())} with driver {self.driver}"

    @property
    def about(self) -> str:
        """For people: whether tasks that use its GPUs can move; empty for a machine that has none of NVIDIA's."""
        if not self.models:
            return ""
        return f"Tasks that use its GPUs cannot: {self.lacks}." if self.lacks else f"So can those that use {self}."

    @property
    def lacks(self) -> str:
        """Why a task that uses a GPU cannot be saved here; empty when it can."""
        if not self.models:
            return "its GPU is none of NVIDIA's"
        if int(self.driver.partition(".")[0] or 0) < OLDEST:
            return f"NVIDIA's driver can save it from version {OLDEST} on, and this is {self.driver or 'unknown'}"
        if not self.program:
            return f"NVIDIA's program {PROGRAM} is not installed"
        return "" if self.plugin else f"CRIU's plugin for GPUs ({PLUGIN}) is not installed"


def driver_in(text: str) -> str:
    """Read ``/proc/driver/nvidia/version``."""
    found = _VERSION.search(text)
    return f"{found[1]}.{found[2]}" if found else ""


def model_in(text: str) -> str:
    """Read the ``information`` of one GPU."""
    return next((line.partition(":")[2].strip() for line in text.splitlines() if line.startswith("Model:")), "")


def memory_in(table: str, processes: Iterable[int]) -> int:
    """Return the bytes that `processes` have on GPUs, from nvidia-smi's rows of process and MiB."""
    wanted, total = set(processes), 0
    for line in table.splitlines():
        process, _, used = line.partition(",")
        if process.strip().isdigit() and int(process) in wanted and used.strip().isdigit():
            total += int(used) << 20
    return total


def look(criu: str, driver: Path = DRIVER) -> Graphics:
    """Look at this machine."""
    try:
        version = driver_in((driver / "version").read_text("utf-8", "replace"))
        models = [model_in(gpu.read_text("utf-8", "replace")) for gpu in (driver / "gpus").glob("*/information")]
    except OSError:
        return Graphics()  # it has none
    own = Path(criu).parent / "usr/lib/criu"  # of one that `installing` brought, which looks nowhere else
    plugin = any(Path(place, PLUGIN).exists() for place in ([own] if own.exists() else PLACES))
    return Graphics(version, tuple(sorted(models)), shutil.which(PROGRAM) is not None, plugin)


def parse_memory_limit(processes: Iterable[int]) -> int:
    """Return the bytes that `processes` have on GPUs, for which there must be room in the machine's own memory."""
    asked = ["nvidia-smi", "--query-compute-apps=pid,used_memory", "--format=csv,noheader,nounits"]
    try:
        return memory_in(
            subprocess.run(asked, capture_output=True, text=True, timeout=10, check=True).stdout, processes
        )
    except (OSError, subprocess.SubprocessError) as error:
        raise MigrationError(f"what it has on its GPU cannot be measured: {error}") from None


def give_back(processes: Iterable[int]) -> None:
    """Give processes what they had on GPUs before they were saved; they run here again, and wait for it.

    Raises:
        MigrationError: the driver cannot, and they would wait for ever.
    """
    for process in processes:
        state = _ask("--get-state", "--pid", str(process), needed=False)
        # Others of its tree have never used one.
        for action in {"checkpointed": ("restore", "unlock"), "locked": ("unlock",)}.get(state, ()):
            _ask("--action", action, "--pid", str(process))


def _ask(*words: str, needed: bool = True) -> str:
    try:
        done = subprocess.run([PROGRAM, *words], capture_output=True, text=True, timeout=SECONDS, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise MigrationError(f"{PROGRAM}: {error}") from None
    if done.returncode and needed:
        raise MigrationError(f"{PROGRAM} {words[1]}: {(done.stderr or done.stdout).strip()[:200]}")
    return done.stdout.strip() if done.returncode == 0 else ""

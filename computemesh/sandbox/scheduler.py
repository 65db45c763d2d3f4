"""The scheduler's sandbox: a stricter variant of the worker's, because it runs next to the driver's keys.

A *layer* is a sandbox mechanism, such as bubblewrap or Landlock. A *confinement* lists a process's permissions.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import site
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from computemesh.exceptions import ConfigurationError
from computemesh.sandbox import landlock
from computemesh.sandbox.confinement import Confinement
from computemesh.sandbox.layers import (
    SYSTEM,
    Layer,
    Sandbox,
    SandboxLimits,
    editable_directories,
    python_paths,
    sandbox_uid,
)
from computemesh.sandbox.paths import contains_user_home, exclude, private_paths
from computemesh.sandbox.selection import (
    AUTO,
    PROBE_TIMEOUT,
    SandboxSupport,
    candidates,
    configured_directories,
    detect_support,
)

ISOLATING_LAYERS = (Layer.BUBBLEWRAP, Layer.LANDLOCK)
"""The layers that hide files."""
_LIMITS = SandboxLimits(disk=2**40, memory=0, open_files=2**16, processes=2048)  # `memory` only sizes /dev/shm.
_DEVICES = ("/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom")
_CONFIG_SECTIONS = ("distributed", "computemesh", "admin", "array", "dataframe", "optimization", "tokenize")
"""Other sections of Dask's configuration belong to third-party packages and can hold credentials."""
_PROBE_MODULES = ("distributed", "computemesh.security.dask_tls", "computemesh.sandbox.launcher")


@dataclass(frozen=True)
class SchedulerSandbox(Sandbox):
    """A sandbox that outlives its parent. Call `with_work` before starting a process in it."""

    installs: bool = False
    """Whether the sandbox is for the build of an environment."""

    def with_work(self, work: Path) -> SchedulerSandbox:
        """Prepare the empty directory `work` and return a sandbox that uses it."""
        sandbox = replace(self, work=work)
        sandbox.prepare()
        return sandbox

    @property
    def confinement(self) -> Confinement:
        """The worker's confinement without terminals, GPUs, the host's shared memory or a writable /proc."""
        import resource

        worker = super().confinement
        # Linux counts the descriptors in transit on Unix sockets per user ID, against the sender's limit. A scheduler
        # with the same limit as the router could keep it from passing connections to any cluster.
        _, router_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        namespaces = self.layer is Layer.BUBBLEWRAP
        return replace(
            worker,
            landlock=self.layer in ISOLATING_LAYERS and landlock.version() > 0,
            readable=(*worker.readable, "/proc"),
            writable=worker.writable if namespaces else (str(self.work / "home"), *self.writable),
            devices=_DEVICES,
            open_files=min(worker.open_files, router_limit // 2) if router_limit > 0 else worker.open_files,
            strict=True,  # Also apply `seccomp.deny_host_access`.
            namespaces=namespaces,
            installs=self.installs,
        )

    def environment(self, parent: Mapping[str, str]) -> dict[str, str]:
        """Return the variables of `parent` that the scheduler may see. Those of libpq configure the state store."""
        import dask.config

        variables = {name: value for name, value in super().environment(parent).items() if not name.startswith("PG")}
        if self.layer is Layer.OFF:
            return {**variables, "TMPDIR": str(self.work)}
        allowed = tuple(f"DASK_{section.upper()}_" for section in _CONFIG_SECTIONS)
        variables = {
            name: value for name, value in variables.items() if not name.startswith("DASK_") or name.startswith(allowed)
        }
        sections = {name: value for name, value in dask.config.config.items() if name in _CONFIG_SECTIONS}
        paths = [str(Path(path).absolute()) for path in variables.get("PYTHONPATH", "").split(os.pathsep) if path]
        # A driver started with `python -m` in a source tree can import from that tree, so the scheduler must too.
        if sys.path[0] in editable_directories():
            paths.append(sys.path[0])
        return {
            **variables,
            "DASK_INTERNAL_INHERIT_CONFIG": dask.config.serialize(sections),
            "PYTHONPATH": os.pathsep.join(paths),
            "PYTHONUSERBASE": site.getuserbase(),
            "PYTHONSAFEPATH": "1",
            "TMPDIR": self.local_directory,
        }

    def popen(
        self,
        command: Iterable[str],
        pass_fds: Sequence[int] = (),
        stdout: int = subprocess.DEVNULL,
        stderr: int = subprocess.PIPE,
    ) -> subprocess.Popen[bytes]:
        """Start `command` through `computemesh.sandbox.launcher` in a new session. It waits for `release`."""
        return subprocess.Popen(
            self.command([sys.executable, "-m", "computemesh.sandbox.launcher", *command]),
            stdin=subprocess.PIPE,
            stdout=stdout,
            stderr=stderr,
            pass_fds=pass_fds,
            cwd=None if self.layer is Layer.OFF else "/",
            env=self.environment(os.environ),
            start_new_session=True,
        )

    def get_launcher_input(self, variables: Mapping[str, str]) -> bytes:
        """Serialize the confinement, and the environment variables to set once it is in effect."""
        confinement = None if self.layer is Layer.OFF else asdict(self.confinement)
        return json.dumps({"confinement": confinement, "variables": dict(variables)}).encode()

    def release(self, process: subprocess.Popen[bytes], variables: Mapping[str, str]) -> None:
        """Let a process from `popen` run its command with these additional environment variables."""
        if process.stdin is not None:
            with contextlib.suppress(BrokenPipeError), process.stdin:
                process.stdin.write(self.get_launcher_input(variables))


def choose_sandbox(setting: str, home: Path, secrets: Iterable[Path] = ()) -> SchedulerSandbox:
    """Return the strongest sandbox that passes a probe on this machine.

    Parameters
    ----------
    setting
        ``auto`` or the name of a `Layer`.
    home
        The driver's home. The sandbox hides it, also inside a readable directory.
    secrets
        Further files to hide.

    Returns
    -------
    SchedulerSandbox
        With ``auto``, its layer is ``off`` if no probe passes.

    Raises
    ------
    ConfigurationError
        `setting` names a layer that does not work here.
    """
    explicit = f"computemesh.driver.sandbox is {setting}"
    if setting == Layer.OFF:
        return SchedulerSandbox(Layer.OFF, Path(), _LIMITS, reason=explicit)
    machine = detect_support()
    layers, reasons = candidates(setting, machine)
    template = _create_template(machine, home, secrets)
    for layer, other_user in sorted(layers, key=lambda candidate: list(Layer).index(candidate[0])):
        sandbox = replace(template, layer=layer, user=sandbox_uid(home / "scheduler") if other_user else None)
        failure = _probe(sandbox)
        if not failure:
            return replace(sandbox, reason="; ".join(reasons) if setting == AUTO else explicit)
        reasons.append(f"{sandbox} does not work here: {failure}")
    if setting != AUTO:
        raise ConfigurationError(f"{explicit}, but {'; '.join(reasons)}. Set it to auto, or fix that cause")
    return replace(template, reason="; ".join(reasons))


def check_hidden(file: Path, home: Path) -> None:
    """Raise `ConfigurationError` if a scheduler of the driver in `home` could read `file`, which holds the mesh's keys.

    The file's mode is no protection, because schedulers can run under the driver's user ID.
    """
    real = file.resolve()
    if any(map(real.is_relative_to, private_paths(home))):
        return
    for directory in (*map(Path, SYSTEM), *_list_shared_paths()):
        if real.is_relative_to(directory.resolve()):
            raise ConfigurationError(
                f"Users' code can read {directory}, so it could take the mesh's keys from {file}. Keep this file in "
                "another directory, such as your home directory."
            )


def _list_shared_paths() -> list[Path]:
    """Return the paths that a scheduler needs besides `SYSTEM`."""
    # sys.path adds the entries of .pth files. Its first entry can be the working directory.
    modules = (*python_paths(), *sys.path[1:])
    # Dask optimizes DataFrame queries in the scheduler, and reads the metadata of their files there.
    data = (*configured_directories("read"), *configured_directories("write"))
    paths = [Path(os.path.abspath(path)) for path in (*modules, *data) if path]  # noqa: PTH100
    return [path for path in paths if os.access(path, os.R_OK) and not contains_user_home(path)]


def _create_template(machine: SandboxSupport, home: Path, secrets: Iterable[Path]) -> SchedulerSandbox:
    """Return a sandbox with the paths that all layers share. The caller sets the layer and the user."""
    if not machine.linux:
        return SchedulerSandbox(Layer.OFF, Path(), _LIMITS)
    private = [*private_paths(home), *(path.resolve() for path in secrets)]
    # A directory that contains a private path is *split*: it is replaced by its other entries.
    system, split_system = exclude(SYSTEM, private)
    python, split_python = exclude(_list_shared_paths(), private)
    readable: list[Path] = []
    for path in sorted(python):
        # bubblewrap cannot mount on a symbolic link inside another mount, so mount the link's target.
        for name in (path, path.resolve()):
            if not any(name.is_relative_to(parent) for parent in (*system, *readable)):
                readable.append(name)
    return SchedulerSandbox(
        Layer.OFF,
        Path(),
        _LIMITS,
        root=machine.root,
        bwrap=machine.bwrap,
        seccomp=machine.seccomp,
        detached=True,
        system=tuple(map(str, system)),
        readable=tuple(map(str, readable)),
        listable=tuple(map(str, split_system + split_python)),  # Python must list a directory to import from it.
    )


def _probe(sandbox: SchedulerSandbox) -> str:
    """Return why `sandbox` does not work, or an empty string."""
    if sandbox.layer is Layer.LANDLOCK and not sandbox.seccomp:
        return "it needs libseccomp to block Unix sockets and chmod"
    try:
        with tempfile.TemporaryDirectory(prefix="computemesh-") as work:
            sandbox = sandbox.with_work(Path(work))
            with sandbox.popen(["--check", *_PROBE_MODULES]) as process:
                try:
                    _, errors = process.communicate(sandbox.get_launcher_input({}), PROBE_TIMEOUT)
                except subprocess.TimeoutExpired:
                    os.killpg(process.pid, signal.SIGKILL)
                    return f"the probe took more than {PROBE_TIMEOUT:g} s"
    except OSError as error:
        return str(error)
    if process.returncode == 0:
        return ""
    return errors.decode(errors="replace").strip().rpartition("\n")[2] or f"exit code {process.returncode}"

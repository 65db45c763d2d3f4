"""Runs Podman. As a program, this module checks that containers work, and pulls an image.

Podman cannot run in the task sandbox, so it runs as a trusted process in namespaces of its own (see `isolate`):

- When the first process of the PID namespace exits, the kernel kills all others. No container can outlive the agent.
- Each runner has a private container store, which is deleted with its other files. Only images are shared.
- Containers get no cgroup from Podman, so the node's limits apply to them as to any other task.
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import msgspec

from computemesh.exceptions import ComputeMeshError
from computemesh.node_agent.batch.messages import WORK_DIRECTORY, Container
from computemesh.sandbox import seccomp

PROGRAMS = ("podman", "crun", "unshare", "mount")
"""crun is required because runc cannot run a container without a new cgroup."""
INPUT_MOUNT = "/mesh/inputs"
WORK_MOUNT = "/mesh/work"
RUNTIME_DIRECTORY = "/dev/shm"  # noqa: S108 - `set_up` makes it private
HOOKS_DIRECTORY = f"{RUNTIME_DIRECTORY}/hooks"
"""Stays empty. The host's OCI hooks would run with the agent's privileges, and can add devices."""
TEMPORARY_MOUNT = "/tmp"  # noqa: S108 - in the container
RUNTIME_ANNOTATIONS = ("run.oci.", "io.podman.", "io.containers.", "io.kubernetes.", "org.systemd.", "module.wasm.")
"""Some Podman versions pass an image's annotations to the runtime, where these prefixes change the isolation."""


class ContainerError(ComputeMeshError):
    """This node cannot run a container."""


def explain_missing_programs() -> str:
    """Return why this machine cannot run Podman. Empty if all programs are installed."""
    if sys.platform != "linux":
        return "only Linux nodes run containers"
    missing = [name for name in PROGRAMS if not shutil.which(name)]
    return f"install {' and '.join(missing)}" if missing else ""


def isolate(command: Sequence[str]) -> list[str]:
    """Return a command that runs `command` as the first process of new PID and mount namespaces."""
    user = ["--user", "--map-root-user"] if os.geteuid() else []
    return ["unshare", *user, "--pid", "--mount-proc", "--fork", "--kill-child", "--", *command]


def set_up(container: Container) -> None:
    """Prepare the namespaces of `isolate` and this process's environment for Podman."""
    if os.getpid() != 1:
        raise ContainerError("Podman must run in its own namespaces")
    database = Path(container.images, "libpod")
    database.parent.mkdir(mode=0o700, exist_ok=True)
    database.mkdir(exist_ok=True)
    # Podman's locks and databases hold PIDs of one namespace. crun refuses hosts that mount both cgroup versions.
    for directory in filter(Path.is_dir, (Path(RUNTIME_DIRECTORY), database, Path("/sys/fs/cgroup/unified"))):
        _call(["mount", "--no-mtab", "--types=tmpfs", "--options=mode=700", "tmpfs", str(directory)])
    Path(HOOKS_DIRECTORY).mkdir()
    # The owner's settings could add mounts, devices or variables.
    os.environ.update(CONTAINERS_CONF=os.devnull, XDG_RUNTIME_DIR=RUNTIME_DIRECTORY)
    if container.rootless:
        # Podman then uses this user namespace, and needs neither subordinate IDs nor a process that outlives it.
        os.environ.update(_CONTAINERS_USERNS_CONFIGURED="done", _CONTAINERS_ROOTLESS_UID=str(container.user))


def build_run_command(
    container: Container, command: Sequence[str], variables: Mapping[str, str], directory: Path
) -> list[str]:
    """Return the command that runs a task whose files are in `directory`. Writes `variables` to a file there.

    If the first item of `command` is empty, the others are arguments for the image's entry point.
    """
    # Podman's own environment would let a job control Podman, and all local users can read its command line.
    file = directory / "variables"
    file.touch(mode=0o600)
    defaults = {"HOME": TEMPORARY_MOUNT, "TMPDIR": TEMPORARY_MOUNT}
    file.write_text("".join(f"{name}={value}\n" for name, value in {**defaults, **variables}.items()), "utf-8")
    return [
        *_build_run_options(container),
        "--interactive",
        f"--env-file={file}",
        f"--volume={directory / WORK_DIRECTORY}:{WORK_MOUNT}:nosuid,nodev",
        f"--volume={directory / 'tmp'}:{TEMPORARY_MOUNT}:nosuid,nodev",
        f"--volume={container.inputs}:{INPUT_MOUNT}:ro",
        f"--workdir={WORK_MOUNT}",
        *(f"--device=nvidia.com/gpu={index}" for index in container.gpus),
        *([f"--entrypoint={command[0]}"] if command[0] else []),
        "--",
        container.image,
        *command[1:],
    ]


def _build_options(container: Container, store: str, state: str) -> list[str]:
    return [
        "podman",
        f"--root={store}",
        f"--runroot={RUNTIME_DIRECTORY}/{state}/storage",
        f"--tmpdir={RUNTIME_DIRECTORY}/{state}/libpod",
        f"--network-config-dir={RUNTIME_DIRECTORY}/networks",
        "--storage-driver=overlay",
        *(["--storage-opt=overlay.ignore_chown_errors=true"] if container.rootless else []),
        "--runtime=crun",
        f"--runtime-flag=root={RUNTIME_DIRECTORY}/crun",
        "--cgroup-manager=cgroupfs",
        "--events-backend=none",
        f"--hooks-dir={HOOKS_DIRECTORY}",
        f"--default-mounts-file={os.devnull}",
    ]


def _build_run_options(container: Container) -> list[str]:
    import resource

    limits, user = container.limits, 0 if container.rootless else container.user
    ulimits = []
    for name, rlimit, value in (
        ("nofile", resource.RLIMIT_NOFILE, limits["open_files"]),
        ("nproc", resource.RLIMIT_NPROC, limits["processes"]),
        ("fsize", resource.RLIMIT_FSIZE, limits["disk"]),
        ("core", resource.RLIMIT_CORE, 0),
    ):
        _, hard = resource.getrlimit(rlimit)
        allowed = value if hard == resource.RLIM_INFINITY else min(value, hard)
        ulimits.append(f"--ulimit={name}={allowed}:{allowed}")
    return [
        *_build_options(container, str(Path.home() / "containers"), "run"),
        f"--storage-opt=overlay.imagestore={container.images}",
        "run",
        "--rm",
        "--pull=never",
        "--cgroups=disabled",
        # The host's network namespace would expose abstract Unix sockets, such as those of the owner's desktop.
        f"--network={'slirp4netns' if container.network else 'none'}",
        f"--user={user}:{user}",
        "--cap-drop=all",
        "--security-opt=no-new-privileges",
        "--security-opt=label=disable",
        # The sandbox's filter. Podman's own filter allows user namespaces and setuid files.
        f"--annotation=run.oci.seccomp_bpf_data={base64.b64encode(seccomp.program()).decode()}",
        "--read-only",
        "--read-only-tmpfs=false",
        "--image-volume=ignore",
        "--log-driver=none",
        "--http-proxy=false",
        "--no-healthcheck",
        "--systemd=false",
        f"--shm-size={max(64 * 2**20, limits['memory'] // 2)}",
        *ulimits,
    ]


def probe(container: Container) -> None:
    """Run the host's ``true`` with all restrictions of a task. Raise `ContainerError` if that fails."""
    _call([*_build_options(container, container.images, "pull"), "images", "--quiet"])  # creates the image store
    (root := Path.home() / "probe").mkdir()
    root.chmod(0o755)
    paths = [path for path in ("/usr", "/bin", "/lib", "/lib64") if Path(path).exists()]
    _call([*_build_run_options(container), *(f"--volume={p}:{p}:ro" for p in paths), "--rootfs", str(root), "true"])


def pull(container: Container) -> str:
    """Pull the image unless the node has it, and return its ID. Raise `ContainerError` if it is not usable."""
    podman = _build_options(container, container.images, "pull")
    inspect = [*podman, "image", "inspect", "--", container.image]
    try:
        description = _call(inspect)
    except ContainerError:
        # Tasks must not use the owner's registry accounts.
        (credentials := Path.home() / "auth.json").write_text("{}", "ascii")
        _call([*podman, "pull", "--quiet", f"--authfile={credentials}", "--", f"docker://{container.image}"])
        description = _call(inspect)
    (image,) = json.loads(description)
    check_image(image.get("Annotations") or (), (image.get("Config") or {}).get("Env") or ())
    return str(image["Id"])


def check_image(annotations: Iterable[str], variables: Iterable[str]) -> None:
    """Raise `ContainerError` if an image's metadata could weaken the isolation of its containers."""
    for name in annotations:
        if name.startswith(RUNTIME_ANNOTATIONS):
            raise ContainerError(f"its annotation {name!r:.100} could change the container's isolation")
    for entry in variables:
        if "=" not in entry:  # Podman would copy its own variable, which can hold a proxy's password.
            raise ContainerError(f"its variable {entry!r:.100} has no value")


def _call(command: Sequence[str]) -> str:
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    if result.returncode:
        error = result.stderr.decode(errors="replace").strip().rpartition("\n")[2].removeprefix("Error: ")
        raise ContainerError(error or f"{command[0]} exited with code {result.returncode}")
    return result.stdout.decode(errors="replace")


def build_prepare_command(container: Container) -> list[str]:
    """Return a command that runs `probe`, and `pull` if there is an image. It prints the image's ID or an error."""
    return isolate([sys.executable, "-m", __name__, msgspec.json.encode(container).decode()])


def _main(argument: str) -> None:
    container = msgspec.json.decode(argument, type=Container)
    try:
        set_up(container)
        probe(container)
    except (ContainerError, OSError) as error:
        sys.exit(f"Podman does not work on this node: {error}")
    try:
        print(pull(container) if container.image else "")
    except ContainerError as error:
        sys.exit(f"Cannot get the image {container.image}: {error}. Check its name, and that it is public.")


if __name__ == "__main__":
    _main(sys.argv[1])

"""The agent's side of container jobs. See `computemesh.node_agent.batch.podman` for how containers are isolated."""

from __future__ import annotations

import asyncio
import os
import subprocess
import tempfile
from asyncio.subprocess import Process
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import cast

import msgspec

from computemesh.models.batch import JobSpec
from computemesh.node_agent.allocations.sandboxes import SandboxFactory
from computemesh.node_agent.batch import podman
from computemesh.node_agent.batch.executors import TaskFailedError
from computemesh.node_agent.batch.messages import Container
from computemesh.node_agent.monitor.accounting import measure_tree_memory, sample_tree
from computemesh.node_agent.platforms.processes import list_children, walk_tree
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.sandbox.layers import DYNAMIC_UIDS, PROXY_VARIABLES, Layer, Sandbox, SandboxLimits
from computemesh.sandbox.selection import PROBE_TIMEOUT
from computemesh.utils.formatting import format_size


def create_podman_sandbox(sandboxes: SandboxFactory, user: str) -> Sandbox:
    """Return the directories and variables for an unconfined process that runs Podman. Only the agent can use them."""
    return replace(sandboxes.create(user), layer=Layer.SECCOMP, user=None, variables=PROXY_VARIABLES)


def describe_container(spec: JobSpec, inputs: Sandbox, images: Path) -> Container:
    """Return the settings of a job's containers. `inputs` is the sandbox of its input files.

    Raises
    ------
    ContainerError
        If the containers would run as root.
    """
    if not (user := inputs.user or os.geteuid()):
        raise podman.ContainerError("The agent runs as root, and its sandbox has no other user for containers.")
    return Container(
        spec.image, str(images), str(inputs.work), user, bool(os.geteuid()), spec.network, asdict(inputs.limits)
    )


async def prepare_image(
    container: Container, user: str, resources: ResourceManager, sandboxes: SandboxFactory
) -> Container:
    """Pull the image within the node's limits, and return `container` with its ID. Cancellation ends the pull.

    Raises
    ------
    ContainerError
        If Podman does not work, or the image is not available.
    """
    await resources.enabled.wait()
    tree = resources.add_tree(user, create_podman_sandbox(sandboxes, user))
    tree.slots, output = 1, [b"", b""]

    async def communicate(process: Process) -> None:
        streams = (cast(asyncio.StreamReader, stream) for stream in (process.stdout, process.stderr))
        output[:] = await asyncio.gather(*(stream.read() for stream in streams))

    try:
        tree.prepare()
        code = await tree.run(podman.build_prepare_command(container), communicate, confined=False)
    finally:
        resources.remove_tree(tree)
        sandboxes.remove(tree.sandbox)
    image, error = (data.decode(errors="replace").strip() for data in output)
    if code:
        raise podman.ContainerError(error or f"The pull of {container.image} was killed. It may exceed a node limit.")
    return msgspec.structs.replace(container, image=image)


def check_memory(runner: int, limit: int) -> None:
    """Raise `TaskFailedError` if the container of the process `runner` uses more than `limit` bytes.

    Containers have no cgroup of their own, in which Podman could enforce the limit.
    """
    for pid in walk_tree(runner):
        with suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_bytes() == b"conmon\n":  # the parent of the container's processes
                roots = list_children(pid)
                rss = sum(member.usage.memory for root in roots for member in sample_tree(root))
                if rss > limit and (used := measure_tree_memory(roots)) > limit:  # RSS is a cheap upper bound.
                    sizes = f"{format_size(used)} of memory, but its limit is {format_size(limit)}"
                    raise TaskFailedError(f"The container was killed. It used {sizes}. Raise --ram.")
                return


def explain_unavailable() -> str:
    """Start a test container, and return why that has failed. Empty if it works."""
    if reason := podman.explain_missing_programs():
        return reason
    limits = asdict(SandboxLimits(disk=10**6, memory=10**8, open_files=256, processes=256))
    with tempfile.TemporaryDirectory(prefix="computemesh-doctor-") as home:
        container = Container(
            "", f"{home}/images", "", os.geteuid() or DYNAMIC_UIDS[0], bool(os.geteuid()), False, limits
        )
        command, variables = podman.build_prepare_command(container), {**os.environ, "HOME": home}
        try:
            result = subprocess.run(command, env=variables, capture_output=True, timeout=PROBE_TIMEOUT, check=False)
        except subprocess.TimeoutExpired:
            return f"Podman did not respond within {PROBE_TIMEOUT:g} s"
    return (result.stderr.decode(errors="replace").strip() or "Podman was killed") if result.returncode else ""


def assign_gpus(container: Container, spec: JobSpec, variables: Mapping[str, str]) -> tuple[Container, dict[str, str]]:
    """Give a container the GPUs that a task's variables select. Return it with the variables for its inside."""
    inside = dict(variables)
    visible = inside.pop("CUDA_VISIBLE_DEVICES", "")  # The container's GPUs are numbered from 0.
    gpus = tuple(map(int, visible.split(","))) if spec.requirement.gpu and visible else ()
    return msgspec.structs.replace(container, gpus=gpus), inside

"""Image references, the owner's patterns, and the validation of container jobs."""

from __future__ import annotations

from dataclasses import asdict
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import msgspec
import pytest

from computemesh.driver.dashboard.batch import list_node_tasks
from computemesh.exceptions import ConfigurationError, InvalidJobError
from computemesh.models.batch import ExecutorKind, JobRequest, JobSpec, RunningTask, TaskSpec, validate_request
from computemesh.models.images import intersect_patterns, is_image_allowed
from computemesh.models.requirements import parse_requirement
from computemesh.node_agent.batch import podman
from computemesh.node_agent.batch.containers import assign_gpus
from computemesh.node_agent.batch.messages import Container
from computemesh.policy.model import build_policy, parse_fields, resolve_settings
from computemesh.sandbox.layers import SandboxLimits

DIGEST = "@sha256:" + "a" * 64
CONTAINER = Container("a.io/x", "/images", "/inputs", 1000, True, False, asdict(SandboxLimits(1, 1, 1, 1)))


def validate(command: str = "true", **options: Any) -> None:
    validate_request(JobRequest(JobSpec(ExecutorKind.SHELL, command, **options), [TaskSpec(msgspec.Raw(b"{}"))]))


@pytest.mark.parametrize(
    "image",
    ["python", "library/python", "--privileged", "oci:/etc", "dir:1/x", "docker-archive:a.io/x", "docker://a.io/x",
     "a.io/x/../y", "a.io//x", "a.io/x\n", "a.io/X", "a.io/*", f"a.io/x:1{DIGEST}"],
)  # fmt: skip
def test_invalid_reference(image: str) -> None:
    assert not is_image_allowed(image, ["*"])
    with pytest.raises(InvalidJobError, match="Invalid image"):
        validate(image=image)


def test_invalid_job() -> None:
    validate("", image="a.io/x")
    with pytest.raises(InvalidJobError, match="command is empty"):
        validate("")
    with pytest.raises(InvalidJobError, match="only to containers"):
        validate(network=True)
    with pytest.raises(InvalidJobError, match="line break"):
        validate(image="a.io/x", variables={"A": "1\nHOST_SECRET"})


MATCHES = {
    "a.io/*": {"a.io/x", "a.io/x:1", f"a.io/x{DIGEST}", "a.io/x/y", "a.io/xy"},
    "a.io/x/*": {"a.io/x/y"},
    "a.io/x": {"a.io/x", "a.io/x:1", f"a.io/x{DIGEST}"},
    "a.io/x:1": {"a.io/x:1"},
    "a.io/x:latest": {"a.io/x"},
    f"a.io/x{DIGEST}": {f"a.io/x{DIGEST}"},
}
MATCHES["*"] = IMAGES = MATCHES["a.io/*"] | {"a.io.evil.com/x", "a.io:5000/x"}


def test_patterns_and_intersections() -> None:
    for left, right in product(MATCHES, repeat=2):
        patterns = intersect_patterns([left], [right])
        assert {image for image in IMAGES if is_image_allowed(image, patterns)} == MATCHES[left] & MATCHES[right]


@pytest.mark.parametrize(
    ("owner", "ceiling", "expected"),
    [([], ["*"], set()), ("all", "none", set()), (["a.io/*", "b.io/x"], ["a.io/x", "c.io/*"], {"a.io/x"})],
)
def test_ceiling(owner: object, ceiling: object, expected: set[str]) -> None:
    settings = resolve_settings(parse_fields({"images": owner}), {}, parse_fields({"images": ceiling}))
    assert build_policy(settings).images == expected


@pytest.mark.parametrize("pattern", ["python", "a.io*", "a.io/x*", "*/x"])
def test_invalid_pattern(pattern: str) -> None:
    with pytest.raises(ConfigurationError, match="not an image pattern"):
        parse_fields({"images": [pattern]})


def test_gpus_use_cdi(tmp_path: Path) -> None:
    spec = JobSpec(ExecutorKind.SHELL, "true", requirement=parse_requirement({"gpu": 2}))
    container, variables = assign_gpus(CONTAINER, spec, {"CUDA_VISIBLE_DEVICES": "1,3"})
    command = podman.build_run_command(container, ["true"], variables, tmp_path)
    assert [item for item in command if "--device" in item] == [f"--device=nvidia.com/gpu={gpu}" for gpu in (1, 3)]
    assert not variables
    assert not assign_gpus(CONTAINER, JobSpec(ExecutorKind.SHELL, "true"), {"CUDA_VISIBLE_DEVICES": "0"})[0].gpus


def test_runtime_annotation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(podman, "_call", lambda _: '[{"Id": "1", "Annotations": {"run.oci.hooks.stdout": "/etc/x"}}]')
    with pytest.raises(podman.ContainerError, match="annotation"):
        podman.pull(CONTAINER)


def test_dashboard_hides_images() -> None:
    jobs = MagicMock(describe_node=lambda _: [RunningTask("ada", "job-1", 0, ExecutorKind.SHELL, 0.0, "a.io/x")])
    images = [list_node_tasks(jobs, user, "desk", ())[0]["image"] for user in (None, "ada", "grace")]
    assert images == ["a.io/x", "a.io/x", ""]

"""Select the PyTorch build for a node's hardware."""

from __future__ import annotations

import re
from dataclasses import dataclass

from computemesh.models.environment import EnvironmentSpec, Package

PYTORCH_PACKAGES = frozenset({"torch", "torchaudio", "torchvision"})
_BUILD_LABEL = re.compile(r"cpu|cu\d+|rocm[\d.]+|xpu")
# From the table of toolkit and driver versions in NVIDIA's CUDA release notes. Minor versions are compatible.
_DRIVER_VERSIONS = {11: "520.61.05", 12: "575.51.03", 13: "580.65.06"}


@dataclass(frozen=True, slots=True)
class PyTorchBuild:
    """How a node installs PyTorch."""

    backend: str = ""
    """The value of uv's ``--torch-backend``. Empty if the pinned packages are installed like all others."""
    driver: str = ""
    """The NVIDIA driver version from which the backend ``auto`` selects a CUDA version."""

    @property
    def is_flexible(self) -> bool:
        """Whether any build of the pinned version is acceptable, with the dependencies that it needs."""
        return self.backend in {"auto", "cpu"}


def is_pytorch(name: str, version: str) -> bool:
    """Return whether a release is one of the builds that the PyTorch project publishes."""
    label = version.partition("+")[2]
    return name in PYTORCH_PACKAGES and (not label or _BUILD_LABEL.fullmatch(label) is not None)


def select_build(spec: EnvironmentSpec, cuda: tuple[int, int]) -> PyTorchBuild:
    """Select the build for a node whose driver supports the CUDA version `cuda`, or ``(0, 0)`` without a GPU.

    A GPU build of the client is kept. A CPU build is replaced with a CUDA build on GPU nodes.

    Examples
    --------
    >>> select_build(EnvironmentSpec("3.12", (Package("torch", "2.5.1+cpu"),)), (12, 4)).backend
    'auto'
    """
    torch = next((package for package in spec.packages if package.name == "torch" and not package.wheel), None)
    if torch is None or not is_pytorch(torch.name, torch.version):
        return PyTorchBuild()
    label = torch.version.partition("+")[2]
    if label and label != "cpu":
        return PyTorchBuild(label)
    if not label and not spec.platform.startswith(("darwin", "win32")):  # PyPI has CUDA builds only for Linux.
        return PyTorchBuild()
    if cuda == (0, 0):
        return PyTorchBuild("cpu")
    return PyTorchBuild("auto", _DRIVER_VERSIONS[min(max(cuda[0], min(_DRIVER_VERSIONS)), max(_DRIVER_VERSIONS))])


def get_pinned_version(package: Package, build: PyTorchBuild) -> str:
    """Return the version to install. Without a label such as ``+cpu``, it matches every build."""
    flexible = build.is_flexible and is_pytorch(package.name, package.version)
    return package.version.partition("+")[0] if flexible else package.version

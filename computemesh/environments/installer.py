"""Run uv in a user's sandbox.

A build can write only to the user's ``build`` directory. It holds both uv's cache and the new environment, because
uv cannot create hard links between two mounts. The result is then moved to a directory that no build can write.
"""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol

from computemesh import config
from computemesh.environments import files
from computemesh.environments.compatibility import checksums_match, normalize_name
from computemesh.environments.distributions import compute_checksum, get_platform
from computemesh.environments.indexes import (
    IndexSettings,
    get_local_path,
    is_available,
    read_index_settings,
    redact_credentials,
)
from computemesh.environments.interpreters import Interpreter, get_executable_name
from computemesh.environments.pytorch import PYTORCH_PACKAGES, PyTorchBuild, get_pinned_version
from computemesh.environments.venv import get_interpreter
from computemesh.exceptions import ComputeMeshError
from computemesh.models.environment import EnvironmentSpec, Package

MAX_REASON_LENGTH = 600
MAX_HEADER_SIZE = 2**18
"""Characters to read from the metadata files of which only the first fields are needed."""
INHERITED_VARIABLES = re.compile(
    r"SSL_CERT_DIR|UV_(CONCURRENT_\w+|HTTP_\w+|INSECURE_HOST|NATIVE_TLS|SYSTEM_CERTS|OFFLINE|PYTHON_INSTALL_MIRROR"
    r"|INDEX_STRATEGY)"
)
_PROGRESS = re.compile(r"(Downloading|Building|Resolved|Prepared|Installed) ")
_UNAVAILABLE = re.compile(r"No solution found|can't be installed|Failed to build")
_TRANSIENT = re.compile(r"No space left|Failed to fetch|Failed to download `|network was disabled|could not be queried")


class EnvironmentBuildError(ComputeMeshError):
    """An environment cannot be built on this machine. The message contains the installer's reason."""


class CommandRunner(Protocol):
    """Runs a command in a sandbox of a user."""

    async def __call__(
        self,
        user: str,
        command: Sequence[str],
        *,
        writable: Sequence[Path],
        readable: Sequence[Path],
        variables: Mapping[str, str],
        on_output: Callable[[str], None],
    ) -> int:
        """Return the exit status, after passing each line of stdout and stderr to `on_output`.

        The runner makes the `writable` directories writable for the user's sandbox, and adds `variables` and this
        machine's proxy variables to the environment. No process of the command may outlive the call, even if it is
        cancelled. Calls for one user never overlap.
        """


class _CommandError(EnvironmentBuildError):
    def __init__(self, action: str, lines: Sequence[str], hint: str = "") -> None:
        self.output = " ".join(" ".join(lines).split())
        super().__init__(f"{action}: {summarize_failure(lines)} {hint}".strip())


def summarize_failure(lines: Sequence[str]) -> str:
    """Return uv's reason for a failure as one short line, without credentials."""
    start = next((index for index, line in enumerate(lines) if line.lstrip().startswith(("error:", "×"))), 0)
    text = re.sub(r"\x1b\[[\d;]*m|[\x00-\x1f×│├╰─▶]|^error:", " ", " ".join(lines[start:]))
    text = " ".join(redact_credentials(text).split())
    if len(text) > MAX_REASON_LENGTH:  # A failed build names the package first and the cause last.
        text = f"{text[: MAX_REASON_LENGTH // 2]} … {text[-MAX_REASON_LENGTH // 2 :]}"
    return text or "The installer printed no reason."


def get_index_settings() -> IndexSettings:
    """Return the package sources of this machine. ``environments.index-url`` replaces those of pip and uv."""
    settings = read_index_settings(os.environ)
    url = config.get("environments.index-url")
    return IndexSettings(default=url, certificate=settings.certificate) if url else settings


def get_site_packages(environment: Path, python: str) -> Path | None:
    """Return the package directory of a virtual environment, unless a build has removed it or made it a link."""
    names = ("Lib",) if sys.platform == "win32" else ("lib", f"python{python}")
    return files.find_directory(environment, *names, "site-packages")


def verify_packages(site: Path, packages: Iterable[Package]) -> None:
    """Raise `EnvironmentBuildError` if the index has provided another package than the client's.

    A build script can add any number of metadata directories, so only one is read for each package.
    """
    checksums = {package.name: package for package in packages if package.checksum}
    different = []
    for entry in site.iterdir():
        name = normalize_name(entry.name.partition("-")[0])
        if name in checksums and entry.suffix == ".dist-info" and files.is_directory(entry):
            package = checksums.pop(name)
            checksum = compute_checksum(partial(_read_metadata, entry))
            if not checksums_match(checksum, package.checksum):
                different.append(f"{package.name} {package.version}")
    if different:
        raise EnvironmentBuildError(
            f"The package index has a different {', '.join(sorted(different))} than the notebook. List private and "
            "modified packages in computemesh.environments.upload, in the notebook's Dask configuration."
        )


def _read_metadata(directory: Path, name: str) -> str:
    return files.read_text(directory / name, files.MAX_METADATA_SIZE if name == "RECORD" else MAX_HEADER_SIZE)


class Installer:
    """One build for one user. The caller must not run two builds of a user at once.

    Parameters
    ----------
    directory : Path
        The user's directory, which no sandbox can write.
    wheels : callable
        Returns the file of an uploaded package, which must be below ``directory / "wheels"``.
    """

    def __init__(
        self,
        user: str,
        directory: Path,
        run: CommandRunner,
        wheels: Callable[[Package], Path],
        progress: Callable[[str], None],
    ) -> None:
        self._user, self._directory, self._runner, self._wheels, self._progress = user, directory, run, wheels, progress
        self._build = files.create_directory(directory / "build", 0o700)
        self._inputs = files.create_directory(directory / "inputs")
        self._settings = get_index_settings()
        self._readable = [self._inputs, files.create_directory(directory / "wheels")]

    async def install_python(self, version: str, destination: Path) -> None:
        """Download a Python version into the new directory `destination`."""
        self._progress(f"Downloading Python {version}")
        staging = self._create_staging_path()
        await self._run_uv(
            ["python", "install", "--no-bin", "--no-registry", "--install-dir", str(staging), version],
            f"Python {version} is not installed on this machine, and uv cannot download it",
            hint=f"Install Python {version} there, or use a kernel with another version.",
        )
        _publish(staging, destination)

    async def create_environment(
        self, interpreter: Interpreter, spec: EnvironmentSpec, build: PyTorchBuild, destination: Path
    ) -> None:
        """Create a virtual environment with all packages of `spec` in the new directory `destination`."""
        self._readable.append(Path(interpreter.prefix))
        staging = self._create_staging_path()
        await self._run_uv(
            ["venv", "--no-project", "--relocatable", "--python", interpreter.executable, str(staging)],
            f"Cannot create a Python {spec.python} environment",
        )
        await self._install(spec.packages, spec, build, ["--python", str(get_interpreter(staging))])
        _publish(staging, destination)
        if (site := get_site_packages(destination, spec.python)) is None:
            raise EnvironmentBuildError("A build script has removed the environment. Check the source packages.")
        await asyncio.to_thread(verify_packages, site, spec.packages)

    async def install_additions(
        self,
        interpreter: Interpreter,
        packages: Sequence[Package],
        spec: EnvironmentSpec,
        build: PyTorchBuild,
        destination: Path,
    ) -> None:
        """Install some packages of `spec` directly into the new directory `destination`."""
        self._readable.append(Path(interpreter.prefix))
        staging = self._create_staging_path()
        target = ["--python", interpreter.executable, "--target", str(staging), "--compile-bytecode"]
        await self._install(packages, spec, build, target)
        _publish(staging, destination)
        await asyncio.to_thread(verify_packages, destination, packages)

    async def install_requirements(
        self, interpreter: Interpreter, requirements: Sequence[str], destination: Path
    ) -> None:
        """Resolve PEP 508 requirements, and install the result directly into the new directory `destination`."""
        self._readable.append(Path(interpreter.prefix))
        staging = self._create_staging_path()
        target = ["--python", interpreter.executable, "--target", str(staging), "--compile-bytecode"]
        inputs = ["--requirements", self._write_input("requirements.txt", requirements)]
        inputs += ["--excludes", self._write_input("excludes.txt", ["computemesh"])]
        hint = "Correct the requirement with `mesh env install`, or remove it with `mesh env uninstall`."
        await self._run_uv(["pip", "install", *target, *inputs], "Cannot install the libraries", hint=hint)
        _publish(staging, destination)

    def _create_staging_path(self) -> Path:
        return self._build / f"staging-{secrets.token_hex(8)}"

    async def _install(
        self, packages: Sequence[Package], spec: EnvironmentSpec, build: PyTorchBuild, target: Sequence[str]
    ) -> None:
        """Install `packages`. Optional ones that are unavailable are found by bisection, and skipped."""
        try:
            await self._install_all(packages, spec, build, target)
        except _CommandError as error:
            optional = [package for package in packages if package.optional]
            if not optional or not _UNAVAILABLE.search(error.output) or _TRANSIENT.search(error.output):
                raise
            if len(packages) == 1:
                self._progress(f"Skipping {packages[0].name} {packages[0].version}, which is not available here")
                return
            required = [package for package in packages if not package.optional]
            half = len(optional) // 2
            for group in (required, optional) if required else (optional[:half], optional[half:]):
                await self._install(group, spec, build, target)

    async def _install_all(
        self, packages: Sequence[Package], spec: EnvironmentSpec, build: PyTorchBuild, target: Sequence[str]
    ) -> None:
        if not packages:
            return None
        requirements = self._write_input("requirements.txt", (self._format(package, build) for package in packages))
        command = ["pip", "install", *target, "--requirements", requirements]
        # Another platform or PyTorch build needs more packages than the client has. Overrides keep the pins even if
        # they conflict.
        others = {"computemesh", *spec.excluded, *(package.name for package in spec.packages)}
        excludes = self._write_input("excludes.txt", sorted(others - {package.name for package in packages}))
        resolve = ["--overrides", requirements, "--excludes", excludes]
        options = ["--no-deps"] if spec.platform == get_platform() else resolve
        action = "Cannot install the packages"
        hint = "List private packages in computemesh.environments.upload, and unneeded ones in its exclude setting."
        if build.backend and any(package.name in PYTORCH_PACKAGES for package in packages):
            backend = ["--torch-backend", build.backend, *(resolve if build.backend == "auto" else options)]
            try:
                return await self._run_uv([*command, *backend], action, {"UV_CUDA_DRIVER_VERSION": build.driver}, hint)
            except _CommandError:
                if build.backend == "auto" and sys.platform != "linux":  # PyPI has CUDA builds only for Linux.
                    raise
            self._progress("Looking for PyTorch on the default package index")
            options = resolve
            if build.backend == "auto":
                # Another source of this machine can have the CPU build. "===" rejects a label such as +cpu.
                lines = [self._format(package, build) for package in packages]
                exact = [re.sub(r"^(torch|torchaudio|torchvision)==", r"\1===", line) for line in lines]
                self._write_input("requirements.txt", exact)
        return await self._run_uv([*command, *options], action, hint=hint)

    def _format(self, package: Package, build: PyTorchBuild) -> str:
        if package.wheel:
            return f"{package.name} @ {self._wheels(package).as_uri()}"
        return f"{package.name}=={get_pinned_version(package, build)}"

    def _write_input(self, name: str, lines: Iterable[str]) -> str:
        # uv splits the values of some options at spaces, but not in a URL.
        path = files.write_file(self._inputs / name, "".join(f"{line}\n" for line in lines).encode())
        return path.as_uri() if " " in str(path) else str(path)

    async def _run_uv(
        self, arguments: Sequence[str], action: str, variables: Mapping[str, str] | None = None, hint: str = ""
    ) -> None:
        import uv

        executable = Path(uv.find_uv_bin())
        lines: deque[str] = deque(maxlen=200)

        def on_output(text: str) -> None:
            for line in text.splitlines():
                if not line.startswith((" + ", "Using ")):
                    lines.append(line[:2000])
                if _PROGRESS.match(line.lstrip()):
                    self._progress(redact_credentials(line.strip().partition(" @ ")[0])[:200])

        sources = (*self._settings.indexes, *self._settings.find_links)
        # The pages of a local index can link to files beside it.
        local = [path for path in map(get_local_path, sources) if path is not None and path.is_dir()]
        local = [path.parent if path.name == "simple" else path for path in local]
        local = [path for path in local if not Path(os.environ.get("HOME", "/")).is_relative_to(path)]
        status = await self._runner(
            self._user,
            [str(executable), "--no-config", "--color", "never", *arguments],
            writable=[self._build],
            readable=list(dict.fromkeys([executable.parent, *self._readable, *local])),
            variables={name: value for name, value in {**self._get_variables(), **(variables or {})}.items() if value},
            on_output=on_output,
        )
        if status:
            relevant = hint if arguments[0] != "pip" or any("No solution" in line for line in lines) else ""
            raise _CommandError(action, list(lines) or [f"uv exited with status {status}."], relevant)

    def _get_variables(self) -> dict[str, str]:
        """Return uv's settings. Unlike arguments, variables are hidden from the other accounts of this machine."""
        settings = self._settings
        variables = {
            # All indexes count, as in pip. The first one that lists a version may lack a wheel for this machine.
            "UV_INDEX_STRATEGY": "unsafe-best-match",
            **{name: value for name, value in os.environ.items() if INHERITED_VARIABLES.fullmatch(name)},
            "UV_CACHE_DIR": str(self._build / "cache"),
            "UV_PYTHON_INSTALL_DIR": str(self._build / "python"),
            "UV_NO_WRAP": "1",
            "UV_DEFAULT_INDEX": self._inputs.as_uri() if settings.no_index else settings.default,
            "UV_INDEX": "" if settings.no_index else " ".join(settings.extra),
            "UV_FIND_LINKS": ",".join(filter(is_available, settings.find_links)),
        }
        if settings.certificate and Path(settings.certificate).is_file():  # The sandbox may hide the original.
            copy = files.write_file(self._inputs / "certificates.pem", Path(settings.certificate).read_bytes())
            variables["SSL_CERT_FILE"] = str(copy)
        return variables


def _publish(staging: Path, destination: Path) -> None:
    """Move the result of a build out of the build's reach, and only then check that it is a directory."""
    try:
        staging.rename(destination)
    except FileNotFoundError:
        files.create_directory(destination)  # No package was installed.
    if not files.is_directory(destination):
        destination.unlink()
        raise EnvironmentBuildError("A build script has replaced the environment. Check the source packages.")


def find_downloaded_python(directory: Path, version: str) -> Interpreter | None:
    """Return the interpreter that `Installer.install_python` has put into ``directory / "python"``."""
    root = files.find_directory(directory, "python")
    for entry in sorted(root.glob(f"cpython-{version}.*")) if root else ():
        if binaries := files.find_directory(entry.parent, entry.name, *(() if sys.platform == "win32" else ("bin",))):
            return Interpreter(str(binaries / get_executable_name(version)), str(directory))
    return None

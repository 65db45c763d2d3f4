"""Provide the environments of clusters: on a node for workers, and on the driver for schedulers.

A cluster uses a *base*, which is the running interpreter if that has all packages, and otherwise a cached virtual
environment. Packages that are added later go into the cluster's *overlay*, a directory on its ``PYTHONPATH``.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from weakref import WeakValueDictionary

from computemesh import config
from computemesh.environments import files
from computemesh.environments.cache import (
    CacheDirectory,
    CacheEntry,
    ClusterRecord,
    EnvironmentRecord,
    default_directory,
    read_record,
    select_evictions,
    write_record,
)
from computemesh.environments.compatibility import merge_environments, validate_environment
from computemesh.environments.distributions import get_python_version, hash_values
from computemesh.environments.installer import CommandRunner, EnvironmentBuildError, Installer, find_downloaded_python
from computemesh.environments.interpreters import HostEnvironment, Interpreter, find_interpreter, provides
from computemesh.environments.library import (
    LIBRARY_USER,
    LibrarySet,
    LibraryStore,
    make_readable,
    parse_library_requirement,
    read_library,
)
from computemesh.environments.limits import DiskLimitedRunner, DiskLimitError
from computemesh.environments.pytorch import PyTorchBuild, select_build
from computemesh.environments.venv import get_interpreter
from computemesh.exceptions import ComputeMeshError
from computemesh.models.environment import EnvironmentSpec, Package
from computemesh.utils.directories import measure_size
from computemesh.utils.formatting import format_count

__all__ = [
    "CommandRunner",
    "EnvironmentBuildError",
    "EnvironmentBuilder",
    "PreparedEnvironment",
    "default_directory",
]

logger = logging.getLogger(__name__)

ORPHAN_LIFETIME = 3600
"""Seconds after a restart for which the environments of earlier clusters are kept, so that they can be recovered."""
_COMPILE_SCRIPT = """\
import compileall, contextlib, os, re, sys
with contextlib.suppress(AttributeError, OSError):
    os.nice(19)
compileall.compile_dir(sys.argv[1], rx=re.compile(r"site-packages.*[/\\\\]tests[/\\\\]"), quiet=2)
"""

Progress = Callable[[str], None]


@dataclass(frozen=True)
class PreparedEnvironment:
    """How to start the processes of a cluster."""

    python: str
    """Path of the interpreter. If `built` is set, it must be executed only in the user's sandbox."""
    readable: tuple[str, ...]
    """Directories that the sandbox must add read-only."""
    built: bool
    """False if `python` is the running interpreter."""
    spec: EnvironmentSpec
    pythonpath: tuple[str, ...] = ()
    """Directories for ``PYTHONPATH``. If `built` is set, they replace the variable's inherited value."""


class EnvironmentBuilder:
    """Builds and caches the environments of all users on this machine.

    Parameters
    ----------
    directory : Path
        The cache, which sandboxes must be able to reach. See `default_directory`.
    run : CommandRunner
        Runs a command in a user's sandbox.
    fetch_wheel : callable
        Takes a user, an uploaded package and a path, and writes the wheel to that path.
    """

    def __init__(
        self, directory: Path, run: CommandRunner, fetch_wheel: Callable[[str, Package, Path], Awaitable[None]]
    ) -> None:
        self._cache, self._run, self._fetch_wheel = CacheDirectory(directory), DiskLimitedRunner(run), fetch_wheel
        self.library = LibraryStore(self._cache)
        self._host = HostEnvironment()
        self._clusters: dict[str, ClusterRecord] = {}
        self._cluster_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._build_locks: defaultdict[Path, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._download_sizes: dict[Path, int] = {}
        self._compilers: dict[Path, asyncio.Task[None]] = {}
        self._cleaner: asyncio.Task[None] | None = None
        self._needs_cleaning = False
        self._started = time.monotonic()

    async def prepare(
        self, user: str, cluster: str, spec: EnvironmentSpec, progress: Progress, cuda: tuple[int, int] = (0, 0)
    ) -> PreparedEnvironment:
        """Make the environment of a cluster available, and keep it until `release`.

        If the cluster was prepared before, the packages that `spec` adds are installed in place, and the paths in the
        result stay the same. Running processes can import the packages after `importlib.invalidate_caches`.

        Parameters
        ----------
        progress : callable
            Receives short messages during a build.
        cuda : tuple of int
            The CUDA version that the GPU driver supports, or ``(0, 0)`` without a GPU.

        Raises
        ------
        ConfigurationError
            If `spec` is invalid.
        EnvironmentBuildError
            If the build fails, or `spec` changes a package of the cluster. The previous environment stays usable.
        """
        validate_environment(spec)
        async with self._cluster_locks.setdefault(cluster, asyncio.Lock()):
            try:
                return await self._prepare(user, cluster, spec, progress, cuda)
            except OSError as error:
                raise EnvironmentBuildError(
                    f"Cannot build the environment in {self._cache.directory}: {error}."
                ) from error
            finally:
                self._start_maintenance()

    def release(self, cluster: str) -> None:
        """Remove the overlay of a cluster whose processes have exited. Its environment stays in the cache."""
        if (record := self._clusters.pop(cluster, None)) is None:
            return
        with contextlib.suppress(OSError):
            self._cache.discard(self._locate_cluster(record.user, cluster))
            if record.environment:
                os.utime(self._locate_environment(record))
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            self._cache.empty_trash()
        else:
            self._start_maintenance()

    async def build_library(self, requirements: tuple[str, ...], progress: Progress) -> LibrarySet:
        """Install PEP 508 requirements for this interpreter's version, as the new current set of `library`.

        Raises
        ------
        ConfigurationError
            If a requirement is invalid.
        EnvironmentBuildError
            If the build fails. The previous set stays the current one.
        """
        lines = [str(parse_library_requirement(text)) for text in requirements]
        try:
            if not requirements:
                return self.library.clear()
            home = self._cache.get_user_directory(LIBRARY_USER)
            async with self._start_build(LIBRARY_USER, progress) as installer:
                interpreter = await self._provide_interpreter(home, get_python_version(), installer)
                self._cache.discard(site := home / "site")
                await installer.install_requirements(interpreter, lines, site)
                await asyncio.to_thread(make_readable, site)
                library = self.library.publish(await asyncio.to_thread(read_library, requirements, site), site)
                self._cache.discard(site)  # It remains if an identical set exists.
                return library
        except OSError as error:
            raise EnvironmentBuildError(f"Cannot install the libraries in {self._cache.directory}: {error}.") from error
        finally:
            self._start_cleaning()

    def prune_library(self, keep: Collection[LibrarySet]) -> None:
        """Remove the other sets of `library` in the background. Raise `OSError` on failure."""
        if self.library.prune(keep):
            self._start_cleaning()

    async def wait_for_maintenance(self) -> None:
        """Wait until bytecode is compiled, sizes are measured and the cache is within its limit."""
        while tasks := self._list_background_tasks():
            await asyncio.wait(tasks)

    async def close(self) -> None:
        """Stop the background work and unlock the cache. The environments of running clusters stay usable."""
        for task in self._list_background_tasks():
            task.cancel()
        await self.wait_for_maintenance()
        self._cache.close()

    async def _prepare(
        self, user: str, cluster: str, spec: EnvironmentSpec, progress: Progress, cuda: tuple[int, int]
    ) -> PreparedEnvironment:
        directory = self._locate_cluster(user, cluster)
        record = self._clusters.get(cluster) or await self._recover(directory, spec, cuda)
        if record is None:
            environment = await self._provide_base(user, spec, progress, select_build(spec, cuda))
            record = ClusterRecord(user, spec, environment)
            self._cache.discard(directory)
            files.create_directory(files.create_directory(directory) / "site")
            write_record(directory, record)
        self._clusters[cluster] = record
        merged = merge_environments(record.spec, spec)
        if merged is None or record.user != user:
            raise EnvironmentBuildError(
                f"Cluster {cluster} runs with another version of Python or of a package. Restart the kernel."
            )
        if merged is not record.spec:
            record = await self._add_packages(cluster, record, merged, progress, select_build(merged, cuda))
        overlay = (str(directory / "site"),)
        if not record.environment:
            return PreparedEnvironment(sys.executable, (str(directory),), False, record.spec, overlay)
        base = self._locate_environment(record)
        os.utime(base)
        readable = (str(directory), str(base), self._get_base_interpreter(record).prefix)
        return PreparedEnvironment(str(get_interpreter(base / "venv")), readable, True, record.spec, overlay)

    async def _recover(self, directory: Path, spec: EnvironmentSpec, cuda: tuple[int, int]) -> ClusterRecord | None:
        """Return the record of a cluster from before a restart, if its base is still usable."""
        record = read_record(directory, ClusterRecord)
        if record is None or merge_environments(record.spec, spec) is None:
            return None
        if record.environment:
            return record if self._is_complete(self._locate_environment(record)) else None
        base = replace(record.spec, packages=tuple(set(record.spec.packages) - set(record.added)))
        return record if await asyncio.to_thread(self._host_satisfies, base, select_build(base, cuda)) else None

    def _host_satisfies(self, spec: EnvironmentSpec, build: PyTorchBuild) -> bool:
        installed = self._host.scan()
        return (
            spec.python == get_python_version()
            and all(package.name in installed for package in spec.packages)  # This check reads no files.
            and all(provides(installed[package.name], package, build) for package in spec.packages)
        )

    async def _provide_base(self, user: str, spec: EnvironmentSpec, progress: Progress, build: PyTorchBuild) -> str:
        """Return the name of a cached environment for `spec`, or an empty string for the running interpreter."""
        home = self._cache.get_user_directory(user)
        directory = home / "environments" / hash_values(home.name, spec.digest, build)
        if self._is_complete(directory):
            return directory.name
        if await asyncio.to_thread(self._host_satisfies, spec, build):
            return ""
        async with self._start_build(user, progress) as installer:
            if self._is_complete(directory):  # An identical build has finished in the meantime.
                return directory.name
            interpreter = await self._provide_interpreter(home, spec.python, installer)
            progress(f"Installing {format_count(len(spec.packages), 'package')} for Python {spec.python}")
            await self._fetch_wheels(user, spec.packages)
            self._cache.discard(directory)
            await installer.create_environment(interpreter, spec, build, files.create_directory(directory) / "venv")
            write_record(directory, EnvironmentRecord(user, spec, interpreter))
        return directory.name

    async def _provide_interpreter(self, home: Path, version: str, installer: Installer) -> Interpreter:
        directory = home / "pythons" / version
        if interpreter := find_interpreter(version) or find_downloaded_python(directory, version):
            return interpreter
        self._cache.discard(directory)
        await installer.install_python(version, files.create_directory(directory) / "python")
        if interpreter := find_downloaded_python(directory, version):
            return interpreter
        raise EnvironmentBuildError(f"uv did not provide Python {version}. Install it on this machine.")

    async def _add_packages(
        self, cluster: str, record: ClusterRecord, spec: EnvironmentSpec, progress: Progress, build: PyTorchBuild
    ) -> ClusterRecord:
        present = {package.name for package in record.spec.packages}
        packages = [package for package in spec.packages if package.name not in present]
        installed = {} if record.environment else await asyncio.to_thread(self._host.scan)
        for package in packages:
            # A running process may have imported the other version.
            if package.name in installed and not await asyncio.to_thread(
                provides, installed[package.name], package, build
            ):
                raise EnvironmentBuildError(
                    f"Cannot add {package.name} {package.version}, because cluster {cluster} already has a different "
                    f"{package.name} {installed[package.name].version} here. Stop the cluster and connect again."
                )
        packages = [package for package in packages if package.name not in installed]
        directory = self._locate_cluster(record.user, cluster)
        if packages:
            async with self._start_build(record.user, progress) as installer:
                progress(f"Installing {format_count(len(packages), 'package')}")
                await self._fetch_wheels(record.user, packages)
                staging, interpreter = directory / "staging", self._get_base_interpreter(record)
                self._cache.discard(staging)
                protected = replace(spec, excluded=(*spec.excluded, *installed))
                await installer.install_additions(interpreter, packages, protected, build, staging)
                await asyncio.to_thread(files.merge_directory, staging, directory / "site")
        record = replace(record, spec=spec, added=(*record.added, *packages))
        write_record(directory, record)  # This fails if the cluster was released in the meantime.
        self._clusters[cluster] = record
        return record

    @contextlib.asynccontextmanager
    async def _start_build(self, user: str, progress: Progress) -> AsyncIterator[Installer]:
        """Wait for the user's other builds, and limit the duration of this one."""
        home, timeout = self._cache.get_user_directory(user), config.get_seconds("environments.build-timeout")
        if self._build_locks[home].locked():
            progress("Waiting for another build")
        async with self._build_locks[home]:
            if compiler := self._compilers.get(home):
                compiler.cancel()
                await asyncio.wait([compiler])
            try:
                async with asyncio.timeout(timeout) as deadline:
                    yield Installer(user, home, self._run, lambda package: _locate_wheel(home, package), progress)
            except DiskLimitError:
                self._cache.discard(home / "build")
                raise
            except TimeoutError:
                if not deadline.expired():
                    raise
                raise EnvironmentBuildError(
                    f"The build took more than {timeout:g} s. Raise computemesh.environments.build-timeout."
                ) from None
            finally:
                self._download_sizes.pop(home, None)
                files.write_file(home / "last-build", b"")
                for entry in (home / "build").glob("staging-*"):
                    self._cache.discard(entry)

    async def _fetch_wheels(self, user: str, packages: Sequence[Package]) -> None:
        home = self._cache.get_user_directory(user)
        for package in packages:
            if package.wheel and not (path := _locate_wheel(home, package)).exists():
                staging = files.create_directory(path.parent) / "incomplete"
                staging.unlink(missing_ok=True)  # A cancelled transfer may still be writing to it.
                try:
                    await self._fetch_wheel(user, package, staging)
                except ComputeMeshError as error:
                    raise EnvironmentBuildError(f"Cannot get the wheel of {package.name}: {error}") from error
                staging.chmod(0o644)
                staging.replace(path)

    def _locate_cluster(self, user: str, cluster: str) -> Path:
        return self._cache.get_user_directory(user) / "clusters" / hash_values(cluster)[:16]

    def _locate_environment(self, record: ClusterRecord) -> Path:
        return self._cache.get_user_directory(record.user) / "environments" / record.environment

    @staticmethod
    def _is_complete(directory: Path) -> bool:
        record = read_record(directory, EnvironmentRecord)
        return record is not None and os.path.lexists(record.interpreter.executable)

    def _get_base_interpreter(self, record: ClusterRecord) -> Interpreter:
        if not record.environment:
            interpreter = find_interpreter(get_python_version())
        else:
            environment = read_record(self._locate_environment(record), EnvironmentRecord)
            interpreter = environment.interpreter if environment else None
        if interpreter is None:
            raise EnvironmentBuildError("The cluster's environment was deleted. Stop the cluster and connect again.")
        return interpreter

    def _list_background_tasks(self) -> list[asyncio.Task[None]]:
        return [task for task in (self._cleaner, *self._compilers.values()) if task is not None and not task.done()]

    def _start_maintenance(self) -> None:
        with contextlib.suppress(OSError):
            users = {record.user for record in self._clusters.values() if record.environment}
            homes = {self._cache.get_user_directory(user): user for user in users}
            for home, compiler in list(self._compilers.items()):
                if compiler.done():
                    del self._compilers[home]
                elif home not in homes:
                    compiler.cancel()
            for home, user in homes.items():
                if home not in self._compilers and not self._build_locks[home].locked():
                    self._compilers[home] = asyncio.create_task(self._compile(user))
        self._start_cleaning()

    def _start_cleaning(self) -> None:
        self._needs_cleaning = True
        if self._cleaner is None or self._cleaner.done():
            self._cleaner = asyncio.create_task(self._clean())

    async def _compile(self, user: str) -> None:
        """Compile the environments that a user's clusters use.

        Tasks cannot write bytecode, so each process would compile its imports again. Compiling during the build would
        take several times as long as installing, so it is done afterwards, at the lowest priority.
        """
        attempted = {""}
        while pending := [
            cluster
            for cluster in self._clusters.values()
            if cluster.user == user and cluster.environment not in attempted
        ]:
            attempted.add(pending[0].environment)
            try:
                directory = self._locate_environment(pending[0])
                record = read_record(directory, EnvironmentRecord)
                if record is None or record.compiled:
                    continue
                status = await self._run(
                    user,
                    [record.interpreter.executable, "-I", "-S", "-c", _COMPILE_SCRIPT, str(directory / "venv")],
                    writable=[directory / "venv"],
                    readable=[Path(record.interpreter.prefix)],
                    variables={},
                    on_output=lambda line: None,
                )
                _update_record(directory, size=None, compiled=status == 0)
            except (OSError, ComputeMeshError) as error:
                logger.warning("Cannot compile an environment of %s: %s", user, error)
            self._start_cleaning()

    async def _clean(self) -> None:
        while self._needs_cleaning:
            self._needs_cleaning = False
            try:
                await self._measure()
                for entry in select_evictions(self._list_entries(), config.get_bytes("environments.cache-size")):
                    for path in entry.paths:
                        self._cache.discard(path)
                        self._download_sizes.pop(path.parent, None)
                if any(self._cache.root.glob("trash/*")):
                    await asyncio.to_thread(self._cache.empty_trash)
            except OSError as error:
                logger.warning("Cannot clean %s: %s", self._cache.directory, error)

    async def _measure(self) -> None:
        for directory in list(self._cache.list_directories("environments")):
            if (record := read_record(directory, EnvironmentRecord)) and record.size is None:
                size = await asyncio.to_thread(measure_size, directory / "venv")
                _update_record(directory, size=size, compiled=False)
        for home in [marker.parent for marker in self._cache.root.glob("*/last-build")]:
            if home not in self._download_sizes and not self._build_locks[home].locked():
                self._download_sizes[home] = 0  # A build that ends during the measurement removes this entry.
                sizes = [await asyncio.to_thread(measure_size, home / name) for name in ("build", "wheels")]
                if home in self._download_sizes:
                    self._download_sizes[home] = sum(sizes)

    def _list_entries(self) -> list[CacheEntry]:
        """Return the environments and download caches, after discarding the leftovers of failures and restarts."""
        used = {record.environment for record in self._clusters.values()}
        active = {self._locate_cluster(record.user, cluster) for cluster, record in self._clusters.items()}
        for directory in set(self._cache.list_directories("clusters")) - active:
            cluster = read_record(directory, ClusterRecord)
            if cluster is None or time.monotonic() - self._started > ORPHAN_LIFETIME:
                self._cache.discard(directory)
            else:
                used.add(cluster.environment)
        entries = []
        for directory in list(self._cache.list_directories("environments")):
            idle = not self._build_locks[directory.parent.parent].locked()
            if record := read_record(directory, EnvironmentRecord):
                removable = directory.name not in used
                entries.append(CacheEntry((directory,), record.size or 0, directory.stat().st_mtime, removable))
            elif idle:
                self._cache.discard(directory)
        for home, size in self._download_sizes.items():
            last_build, idle = (home / "last-build").stat().st_mtime, not self._build_locks[home].locked()
            entries.append(CacheEntry((home / "build", home / "wheels"), size, last_build, idle))
        return entries


def _locate_wheel(home: Path, package: Package) -> Path:
    return home / "wheels" / package.sha256 / package.wheel


def _update_record(directory: Path, size: int | None, compiled: bool) -> None:
    """Set the size, and mark the environment as compiled if `compiled` is set. The time of last use is preserved."""
    if record := read_record(directory, EnvironmentRecord):
        status = directory.stat()
        write_record(directory, replace(record, size=size, compiled=record.compiled or compiled))
        os.utime(directory, ns=(status.st_atime_ns, status.st_mtime_ns))

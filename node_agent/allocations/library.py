"""Keeps the node's library in line with the driver's requirements, and passes it to the workers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable

from computemesh.environments.builder import EnvironmentBuilder
from computemesh.environments.distributions import get_python_version
from computemesh.environments.interpreters import HostEnvironment
from computemesh.environments.library import LibrarySet
from computemesh.exceptions import ComputeMeshError
from computemesh.models.libraries import LibraryState
from computemesh.node_agent.allocations.allocation import MAX_ERROR_LENGTH, Allocation
from computemesh.protocol.agent import LibraryReport, SetLibrary
from computemesh.utils.errors import log_and_suppress

logger = logging.getLogger(__name__)

RETRY_DELAY = 600.0
"""Seconds after which a failed build is repeated."""


class LibraryManager:
    """Builds the library while the node is being shared. A failed build leaves the previous set in use.

    Parameters
    ----------
    enabled
        Set while the node is being shared.
    allocations
        Yields the current allocations each time it is iterated.
    send
        Sends a report to the driver, if it is connected.
    """

    def __init__(
        self,
        builder: EnvironmentBuilder,
        enabled: asyncio.Event,
        allocations: Iterable[Allocation],
        send: Callable[[LibraryReport], object],
    ) -> None:
        self._builder, self._enabled, self._allocations, self._send = builder, enabled, allocations, send
        self._current: LibrarySet | None = None  # None until it is loaded.
        self._host_versions: dict[str, str] = {}
        self._loaded: dict[Allocation, dict[str, LibrarySet]] = {}
        """The sets on each worker's search path, by directory."""
        self._kept: set[LibrarySet] = set()
        self._request: SetLibrary | None = None
        self._state, self._message = LibraryState.READY, ""
        self._reported: LibraryReport | None = None
        self._interrupted = asyncio.Event()

    async def run(self) -> None:
        """Load the stored set, and then follow the driver's requests until cancelled."""
        await self._use(await asyncio.to_thread(self._builder.library.load))
        while True:
            self._interrupted.clear()
            task = asyncio.create_task(self._converge())
            try:
                await self._interrupted.wait()
            finally:
                task.cancel()
                await asyncio.wait([task])

    def configure(self, request: SetLibrary) -> None:
        """Start to build the requested packages, in place of any running build."""
        if request != self._request:
            self._request = request
            self.interrupt()

    def interrupt(self) -> None:
        """Kill a running build. It starts again when the node is being shared."""
        self._state, self._message = LibraryState.INSTALLING, ""
        self._interrupted.set()

    def resend(self) -> None:
        """Report to a driver that has just accepted the connection."""
        self._reported = None
        self.update()

    def update(self) -> None:
        """Pass the current set to the workers, and report changes."""
        if (current := self._current) is None:
            return
        self._loaded = {item: self._offer(item, current) for item in self._allocations}
        versions, workers = current.versions, {}
        for allocation in self._loaded:
            if (importable := self._get_importable(allocation)) not in (None, versions):
                workers[allocation.cluster] = importable or {}
        waiting = self._state is LibraryState.INSTALLING and not self._enabled.is_set()
        report = LibraryReport(
            request=self._request,
            state=LibraryState.WAITING if waiting else self._state,
            message="The node is not being shared." if waiting else self._message,
            python=get_python_version(),
            packages=current.packages,
            satisfied=current.requirements,
            workers=workers,
        )
        if report != self._reported:
            self._reported = report
            self._send(report)
        in_use = {current, *(library for sets in self._loaded.values() for library in sets.values())}
        if in_use != self._kept and self._state is not LibraryState.INSTALLING:  # A build may be publishing a set.
            self._kept = in_use
            with log_and_suppress(OSError):
                self._builder.prune_library(in_use)

    def _offer(self, allocation: Allocation, current: LibrarySet) -> dict[str, LibrarySet]:
        """Offer the current set to a worker, and return all sets that the worker has or will have."""
        supervisor, known = allocation.supervisor, self._loaded.get(allocation, {})
        environment = supervisor.environment
        if current.packages and environment is not None and environment.spec.python == current.python:
            if current not in known.values():
                known = {**known, str(self._builder.library.directory / current.name): current}
            supervisor.set_library(next(path for path, library in known.items() if library == current))
        else:
            supervisor.set_library("")
        return {path: known[path] for path in supervisor.libraries}

    def _get_importable(self, allocation: Allocation) -> dict[str, str] | None:
        """Return the versions that a worker imports for the library's packages. None if there is no environment yet."""
        if (environment := allocation.supervisor.environment) is None:
            return None
        versions: dict[str, str] = {}
        for library in self._loaded[allocation].values():
            versions = library.versions | versions
        # The agent's own packages precede the library on the search path of a worker that uses them.
        shadowing = {} if environment.built else self._host_versions
        return {name: shadowing.get(name, version) for name, version in versions.items()}

    async def _converge(self) -> None:
        if self._request is None or self._current is None:
            self._set_state(LibraryState.READY)
            return
        requirements = self._request.requirements
        while requirements != self._current.requirements:
            self._set_state(LibraryState.INSTALLING)
            try:
                if requirements:
                    await self._enabled.wait()
                    self.update()
                await self._use(await self._builder.build_library(requirements, self._set_progress))
            except Exception as error:  # A build must not stop the agent.
                expected = isinstance(error, ComputeMeshError | OSError)
                logger.warning("Cannot install the libraries: %s", error, exc_info=not expected)
                self._set_state(LibraryState.FAILED, str(error) or type(error).__name__)
                await asyncio.sleep(RETRY_DELAY)
        self._set_state(LibraryState.READY)

    async def _use(self, library: LibrarySet) -> None:
        def read_host_versions() -> dict[str, str]:
            installed = HostEnvironment().scan()
            return {name: installed[name].version for name in library.versions if name in installed}

        if library.packages:
            with contextlib.suppress(OSError):
                self._host_versions |= await asyncio.to_thread(read_host_versions)
        self._current = library

    def _set_progress(self, text: str) -> None:
        self._set_state(LibraryState.INSTALLING, text)

    def _set_state(self, state: LibraryState, message: str = "") -> None:
        if not self._interrupted.is_set():  # Otherwise the state belongs to the previous request.
            self._state, self._message = state, message[:MAX_ERROR_LENGTH]
            self.update()

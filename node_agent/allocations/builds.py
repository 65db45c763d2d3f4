"""Runs the commands that build a user's environment, in that user's sandbox and within the node's limits."""

from __future__ import annotations

import asyncio
from asyncio.subprocess import Process
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import cast

from computemesh.node_agent.allocations.sandboxes import SandboxFactory
from computemesh.node_agent.resources.manager import ResourceManager
from computemesh.node_agent.resources.tree import ProcessTree
from computemesh.sandbox.users import change_owner

MAX_LINE_LENGTH = 2**16


class BuildRunner:
    """The agent's `computemesh.environments.builder.CommandRunner`. `get_slots` returns a user's slots for builds."""

    def __init__(self, resources: ResourceManager, sandboxes: SandboxFactory, get_slots: Callable[[str], int]) -> None:
        self._resources, self._sandboxes, self._get_slots = resources, sandboxes, get_slots
        self._trees: set[ProcessTree] = set()

    def update_slots(self) -> None:
        """Apply the current result of `get_slots` to the running builds."""
        for tree in self._trees:
            tree.slots = max(1, self._get_slots(tree.user))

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
        """Run `command` once the node is available, and return its exit code. Cancellation kills the command."""
        await self._resources.enabled.wait()
        sandbox = self._sandboxes.create(user)
        if sandbox.user is not None:
            for directory in writable:
                await asyncio.to_thread(change_owner, directory, sandbox.user)
        # The directories that the owner shares with tasks are not needed for a build.
        sandbox = replace(sandbox, writable=tuple(map(str, writable))).with_readable(map(str, readable))
        tree = self._resources.add_tree(user, sandbox)
        self._trees.add(tree)
        self.update_slots()

        async def communicate(process: Process) -> None:
            cast(asyncio.StreamWriter, process.stdin).close()
            await asyncio.gather(*(_read_lines(stream, on_output) for stream in (process.stdout, process.stderr)))

        try:
            self._sandboxes.prepare()
            tree.prepare()
            return await tree.run(command, communicate, variables)
        finally:
            self._trees.remove(tree)
            self._resources.remove_tree(tree)
            self._sandboxes.remove(sandbox)


async def _read_lines(stream: asyncio.StreamReader | None, on_line: Callable[[str], None]) -> None:
    rest = b""
    while stream is not None and (data := await stream.read(MAX_LINE_LENGTH)):
        *lines, rest = (rest[-MAX_LINE_LENGTH:] + data).split(b"\n")
        for line in lines:
            on_line(line.decode(errors="replace").rstrip())
    if rest:
        on_line(rest.decode(errors="replace").rstrip())

"""Gives each allocation and each build its own sandbox, and each user their own user ID."""

from __future__ import annotations

import itertools
from dataclasses import replace
from pathlib import Path

from computemesh.node_agent.migration.container.mounts import kill_orphans
from computemesh.sandbox.layers import Sandbox
from computemesh.sandbox.users import SandboxUsers
from computemesh.utils.directories import remove_tree


class SandboxFactory:
    """Derives sandboxes from `template`, with work directories inside the template's. `uid_file` stores user IDs."""

    def __init__(self, template: Sandbox, uid_file: Path) -> None:
        self._template, self._users = template, SandboxUsers(uid_file)
        # Numbers keep the paths short enough for Unix sockets.
        self._numbers = itertools.count(1)

    def create(self, user: str) -> Sandbox:
        """Return a sandbox with an unused work directory. Raise `OSError` if the user's ID cannot be saved."""
        work = self._template.work / str(next(self._numbers))
        return replace(
            self._template,
            work=work,
            user=None if self._template.user is None else self._users.get_uid(user, self._template.user),
        )

    def prepare(self) -> None:
        """Create the parent of the work directories. Raise `OSError` on failure."""
        self._template.create_work_directory()

    def remove(self, sandbox: Sandbox) -> None:
        """Delete a sandbox's work directory. Its processes must have exited."""
        remove_tree(sandbox.work)

    def remove_stale(self) -> None:
        """Remove the processes and files that a crashed agent left behind. Call this before `create`."""
        self.prepare()
        for work in self._template.work.glob("[0-9]*"):
            kill_orphans(work / "tasks")
            remove_tree(work)

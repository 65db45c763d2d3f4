"""Collects the facts about this node that decide its access to workspaces."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from pathlib import Path

from computemesh.models.workspace import AccessMode, WorkspaceAccess, WorkspaceSpec
from computemesh.node_agent.workspace.access import NodeFacts, select_access
from computemesh.node_agent.workspace.mount import find_missing_requirement
from computemesh.sandbox.layers import Sandbox
from computemesh.sandbox.paths import private_paths
from computemesh.sandbox.selection import configured_directories
from computemesh.security.credentials import home_directory
from computemesh.workspace.grants import is_granted

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class WorkspaceSupport:
    """Selects the access for each new worker. `home` is the agent's home directory."""

    node: str
    home: Path

    def select(self, user: str, spec: WorkspaceSpec, sandbox: Sandbox, mount_error: str) -> WorkspaceAccess:
        """Return the access of a worker that will start in `sandbox`. `mount_error` comes from an earlier start."""
        private = [str(path) for home in (self.home, home_directory()) for path in private_paths(home) if path.exists()]
        error = mount_error or find_missing_requirement(sandbox.layer)
        facts = NodeFacts(self.node, error, is_granted(user, spec), configured_directories("read"), private)
        access = select_access(spec, sandbox, facts)
        for directory in access.select(AccessMode.NONE):
            logger.warning("Tasks of %s cannot use %s, because %s", user, directory.path, directory.reason)
        return access

"""Endpoints that install the driver's version of ComputeMesh on nodes.

The script and the wheel are public, because a new machine has no certificate. They contain no secrets.
"""

from __future__ import annotations

import time

from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler, get_certificate_peer
from computemesh.driver.deploy.installer import InstallerService
from computemesh.driver.deploy.rolling_upgrade import UpgradeService
from computemesh.exceptions import RequestRejectedError


class InstallScriptHandler(ApiHandler):
    """``/install.sh``."""

    allowed_roles = None
    installer: InstallerService

    async def get(self) -> None:
        """Return the shell script that installs ComputeMesh."""
        self.installer.check_rate_limit(self.remote_ip, time.monotonic())
        self.set_header("content-type", "text/x-shellscript; charset=utf-8")
        self.finish(await self.installer.script(self.request.host or ""))


class WheelHandler(ApiHandler):
    """``/install/FILENAME``."""

    allowed_roles = None
    installer: InstallerService

    async def get(self, filename: str) -> None:
        """Return the wheel of the driver's version."""
        # Enrolled nodes are exempt, because many nodes behind one address can upgrade at the same time.
        if get_certificate_peer(self.request) is None:
            self.installer.check_rate_limit(self.remote_ip, time.monotonic())
        self.set_header("content-type", "application/octet-stream")
        self.finish(await self.installer.file(filename))


class UpgradeHandler(ApiHandler):
    """``/v1/upgrade``."""

    allowed_roles = ADMIN_ROLES
    upgrades: UpgradeService

    def post(self) -> None:
        """Start a rolling upgrade of ``nodes``, by default of all nodes."""
        body = self.json_body()
        nodes, max_unavailable = body.get("nodes", []), body.get("max_unavailable", 1)
        if not isinstance(max_unavailable, int) or max_unavailable < 1 or not isinstance(nodes, list):
            raise RequestRejectedError(
                f"'nodes' must be a list and 'max_unavailable' at least 1, but got {nodes!r} and {max_unavailable!r}."
            )
        self.write_json(self.upgrades.start([str(name) for name in nodes], max_unavailable))

"""Endpoints that install the driver's version of ComputeMesh on nodes.

The script and the wheel are public, because a new machine has no certificate. They contain no secrets.
"""

from __future__ import annotations

import time
from typing import Annotated, Any

from msgspec import Meta, Struct

from computemesh.driver.api.base import ADMIN_ROLES, ApiHandler, get_certificate_peer
from computemesh.driver.api.operations import BINARY, operation
from computemesh.driver.deploy.installer import InstallerService
from computemesh.driver.deploy.rolling_upgrade import UpgradeService


class UpgradeRequest(Struct, forbid_unknown_fields=True):
    """The nodes to upgrade, and how many of them may be unavailable at the same time."""

    nodes: tuple[str, ...] = ()
    max_unavailable: Annotated[int, Meta(ge=1)] = 1


class InstallScriptHandler(ApiHandler):
    """``/install.sh``."""

    allowed_roles = None
    installer: InstallerService

    @operation(produces=("text/x-shellscript",))
    async def get(self) -> None:
        """Return the shell script that installs ComputeMesh."""
        self.installer.check_rate_limit(self.remote_ip, time.monotonic())
        self.set_header("content-type", "text/x-shellscript; charset=utf-8")
        self.finish(await self.installer.script(self.request.host or ""))


class WheelHandler(ApiHandler):
    """``/install/FILENAME``."""

    allowed_roles = None
    installer: InstallerService

    @operation(produces=(BINARY,))
    async def get(self, filename: str) -> None:
        """Return the wheel of the driver's version."""
        # Enrolled nodes are exempt, because many nodes behind one address can upgrade at the same time.
        if get_certificate_peer(self.request) is None:
            self.installer.check_rate_limit(self.remote_ip, time.monotonic())
        self.set_header("content-type", BINARY)
        self.finish(await self.installer.file(filename))


class UpgradeHandler(ApiHandler):
    """``/v1/upgrade``."""

    allowed_roles = ADMIN_ROLES
    upgrades: UpgradeService

    @operation()
    def post(self, *, body: UpgradeRequest) -> dict[str, Any]:
        """Start a rolling upgrade of ``nodes``, by default of all nodes."""
        return self.upgrades.start(list(body.nodes), body.max_unavailable)

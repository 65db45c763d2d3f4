"""The routes by which machines get the driver's version: two that install it, open to all, and one that upgrades."""

from __future__ import annotations

import time
from typing import Any

from computemesh.driver.api.rest import ADMINS, Handler, peer_behind
from computemesh.driver.core import Driver
from computemesh.driver.deploy.rolling_upgrade import UpgradeService
from computemesh.exceptions import RequestRejectedError


class InstallScript(Handler):
    """For machines that have nothing of ours yet, so without a client certificate too."""

    allowed = frozenset()

    async def get(self) -> None:
        """Return the shell script that installs ComputeMesh."""
        self.driver.offer.check_rate_limit(self.request.remote_ip or "", time.monotonic())
        self.set_header("content-type", "text/x-shellscript; charset=utf-8")
        self.finish(await self.driver.offer.script(self.request.host or ""))


class InstallWheel(Handler):
    """What that script installs; it holds nothing secret either."""

    allowed = frozenset()

    async def get(self, name: str) -> None:
        """Return this driver's version as a wheel."""
        if peer_behind(self.request) is None:  # many nodes of the mesh may have one address, and fetch it at once
            self.driver.offer.check_rate_limit(self.request.remote_ip or "", time.monotonic())
        wheel = await self.driver.offer.file(name)
        self.set_header("content-type", "application/octet-stream")
        self.finish(wheel)


class UpgradeRoute(Handler):
    """Brings nodes to the driver's version."""

    allowed = ADMINS

    def initialize(self, driver: Driver, upgrades: UpgradeService) -> None:  # type: ignore[override]
        """Keep both; called by tornado."""
        super().initialize(driver)
        self._upgrades = upgrades

    def post(self) -> None:
        """Begin with the nodes named, or all, so many at once."""
        asked = self.json_body()
        nodes, at_once = asked.get("nodes", []), asked.get("max_unavailable", 1)
        if not isinstance(at_once, int) or at_once < 1 or not isinstance(nodes, list):
            raise RequestRejectedError("Give the names of nodes, and how many may change at once, 1 or more", 400)
        self.write_json(self._upgrades.start([str(name) for name in nodes], at_once))


def version_routes(driver: Driver, upgrades: UpgradeService) -> list[Any]:
    """Return them."""
    return [
        (r"/install.sh", InstallScript, {"driver": driver}),
        (r"/install/([\w.-]+)", InstallWheel, {"driver": driver}),
        (r"/v1/upgrade", UpgradeRoute, {"driver": driver, "upgrades": upgrades}),
    ]

"""Stores the wheels that users upload."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

from computemesh.driver.state.file_store import UserFileStore
from computemesh.models.environment import EnvironmentSpec, Package


class WheelStore(UserFileStore):
    """The wheels of the users' environments. Any driver can `fetch` from ``WheelStore(storage)``."""

    kind = "wheels"
    noun = "wheel"
    limit_key = "environments.upload-limit"
    full_advice = "List large packages in computemesh.environments.exclude"
    missing_advice = "Connect again"

    def missing(self, user: str, spec: EnvironmentSpec) -> list[Package]:
        """Return the packages of `spec` whose wheels `user` has yet to upload."""
        return [package for package in spec.packages if package.wheel and not self.contains(user, package.sha256)]

    async def fetch(self, user: str, package: Package, destination: Path) -> None:
        """Copy a wheel to the file `destination`."""
        with destination.open("wb") as file:
            async for chunk in self.stream(user, package.sha256):
                await asyncio.to_thread(file.write, chunk)

    async def copy(self, owner: str, user: str, sha256: str) -> None:
        """Give `user` a copy of a wheel of `owner`."""
        with closing(self.start_upload(user, sha256, self.get_size(owner, sha256))) as upload:
            async for chunk in self.stream(owner, sha256):
                await upload.append(chunk)
            await self.commit(upload)

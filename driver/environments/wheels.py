"""Stores the wheels that users upload."""

from __future__ import annotations

import asyncio
import os
import shutil
from contextlib import closing
from pathlib import Path

from computemesh.driver.state.file_store import UserFileStore
from computemesh.models.environment import EnvironmentSpec, Package


class WheelStore(UserFileStore):
    """The wheels of the users' environments."""

    noun = "wheel"
    limit_key = "environments.upload-limit"
    full_advice = "List large packages in computemesh.environments.exclude"
    missing_advice = "Connect again"

    def missing(self, user: str, spec: EnvironmentSpec) -> list[Package]:
        """Return the packages of `spec` whose wheels `user` has yet to upload."""
        return [package for package in spec.packages if package.wheel and not self.contains(user, package.sha256)]

    async def fetch(self, user: str, package: Package, destination: Path) -> None:
        """Copy a wheel to the file `destination`."""
        await asyncio.to_thread(shutil.copyfile, self.get_path(user, package.sha256), destination)

    async def copy(self, owner: str, user: str, sha256: str) -> None:
        """Give `user` a copy of a wheel of `owner`."""
        with (
            self.get_path(owner, sha256).open("rb") as file,
            closing(self.start_upload(user, sha256, os.fstat(file.fileno()).st_size)) as upload,
        ):
            while chunk := await asyncio.to_thread(file.read, 2**20):
                upload.write(chunk)
            self.commit(upload)

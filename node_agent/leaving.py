"""Takes this machine out of the mesh, and, when its owner wants that, everything of ComputeMesh off the machine."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from pathlib import Path

from computemesh.errors import BadConfiguration, ComputeMeshError, NoAgent
from computemesh.locks import HeldElsewhere, held
from computemesh.sandbox.layers import Layer, work_folder

from .control import ask_agent
from .installation import is_root, own_installation, places
from .service import every_service, uninstall

END_SECONDS = 30.0
OURS = ("policy.toml", "logs/agent.log*", "logs/worker.log*", "logs/launchd.log")
"""What an agent has in its home beside the folders `node` and `work`."""


def leave(home: Path, *, forget: bool) -> str:
    """Have the agent give all back, say goodbye and end; with `forget`, forget the mesh too. Return the node's name.

    Raises:
        NoAgent: none runs here, and there is nothing to forget.
        ComputeMeshError: it does not end.
    """
    folder = home / "node"
    try:
        name = str(ask_agent(folder, "leave")["name"])
    except NoAgent:
        if not forget or not (folder / "identity.json").exists():
            raise
        name = "This machine"
    deadline = time.monotonic() + END_SECONDS
    while True:
        try:
            with held(folder / "agent.lock"):
                break
        except HeldElsewhere:
            if time.monotonic() > deadline:
                raise ComputeMeshError(
                    f"The agent was told to end and has not done so for {END_SECONDS:g} s: see its log"
                ) from None
            time.sleep(0.05)
    if forget:
        shutil.rmtree(folder)
    return name


def remove_everything(home: Path) -> list[str]:
    """Leave, and remove service, files and installation; return what is left to the owner to remove, a sentence each.

    What a driver or a notebook user has in the same home stays.

    Raises:
        ComputeMeshError: the agent does not end, or this user may not remove its service.
    """
    for manager in every_service(home):
        uninstall(manager)
    with contextlib.suppress(NoAgent):
        leave(home, forget=True)
    for folder in (home / "node", home / "work", work_folder(home, 0, Layer.LANDLOCK)):
        shutil.rmtree(folder, ignore_errors=True)
    for pattern in OURS:
        for file in home.glob(pattern):
            file.unlink()
    for folder in (home / "logs", home):
        with contextlib.suppress(OSError):
            folder.rmdir()
    left = [f"{home} holds more than this machine's agent, and stays"] if home.exists() else []
    installation = own_installation()
    if installation is None:
        return [*left, "This environment was not made by the driver's install script: `pip uninstall computemesh`"]
    try:
        installation.remove(places(os.environ, is_root())[1])
    except OSError as error:
        raise BadConfiguration(
            f"{installation.folder} cannot be removed ({error.strerror}): run this as root"
        ) from None
    return left

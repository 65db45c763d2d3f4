"""A machine that the system's agent lends obeys whoever uses it, as far as that is theirs to say."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from computemesh.node_agent.availability.controller import Lending, Surface, clock
from computemesh.node_agent.control_server import Control, OwnersDesk
from computemesh.node_agent.monitor.network import Networks

ADA, GRACE, A_TASK = 1000, 1001, 61200


@pytest.fixture
def door() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        yield Path(folder, "agent.sock")
        assert not os.listdir(folder), "a closed door stays on no disk"  # noqa: PTH208


def asked_by(user: int, door: Path, what: str, **about: Any) -> dict[str, Any]:
    """Ask in a process of that user's."""
    ours, theirs = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.setuid(user)
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(str(door))
                connection.sendall(json.dumps({"what": what, **about}).encode() + b"\n")
                os.write(theirs, connection.makefile("rb").readline())
        finally:
            os._exit(0)
    os.close(theirs)
    with os.fdopen(ours, "rb") as answer:
        said: dict[str, Any] = json.loads(answer.read())
    os.waitpid(child, 0)
    return said


@pytest.mark.netns
async def test_who_uses_the_machine_takes_it_back_and_nobody_else_ends_that(tmp_path: Path, door: Path) -> None:
    lending = Lending(Surface(tmp_path / "node", False, lambda: False), clock, lambda _kind, _text: None, Networks)
    left: list[str] = []
    desk = OwnersDesk(lending, lambda: None, lambda: left.append("left"), lambda: {"name": "desk"})
    control = Control(tmp_path / "node", desk.answer, door)
    await control.start()
    try:
        for person, what, about, said in (
            (A_TASK, "pause", {}, "does not know you"),
            (ADA, "leave", {}, "put `sudo` before the command"),
            (ADA, "pause", {"seconds": 3600}, None),
            (GRACE, "resume", {}, "Somebody else has paused this machine"),
            (GRACE, "pause", {"seconds": 10**7}, None),
            (GRACE, "resume", {}, None),
        ):
            answer = await asyncio.to_thread(asked_by, person, door, what, **about)
            assert (said is None) == ("error" not in answer), answer
            assert said is None or said in answer["error"]
        assert not left
        assert lending.paused
        assert lending.paused_until is not None
        assert 3000 < (lending.paused_until - clock().wall).total_seconds() <= 3600, "Ada's own, as she said"
        kept = Lending(Surface(tmp_path / "node", False, lambda: False), clock, lambda _kind, _text: None, Networks)
        assert kept.paused
        assert (await asyncio.to_thread(asked_by, ADA, door, "resume"))["was_paused"]
        assert not lending.paused
    finally:
        await control.stop()

"""What a running task may do and still move: tried, and written into the docs as it was found."""

from __future__ import annotations

import importlib.util
import os
import re
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import dask
import pytest
import pytest_asyncio

from computemesh.node_agent.migration.postcopy import session as pipes
from computemesh.testing import async_wait_for
from tests.node_agent.migration.harness import Node, adopts, departs, two_nodes
from tests.node_agent.migration.workloads import MOVING, STAYING, take_turns

pytestmark = pytest.mark.criu


PAGE = Path(__file__).parents[3] / "docs" / "what-moves.md"
"""Written anew by this test where ``WRITE_DOCS`` is set."""
HEAD = "| --- | --- |\n"


@pytest_asyncio.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[tuple[Node, Node]]:
    async with two_nodes(tmp_path) as both:
        yield both


async def becomes(here: Node, there: Node, wanted: Sequence[str], follows: bool = False) -> str:
    """Move a task that does all of this; return "moves", or why it stays. In both cases all of it must end right."""
    capsule = await here.runs(take_turns, wanted)
    name = capsule.name
    departs(here, there, name, follows=follows)
    said = (here.said, there.said)
    (end,) = await async_wait_for(
        lambda: {each.phase for one in said for each in one} - {"started", "sent"}, f"{wanted} there"
    )
    if end == "failed":
        (why,) = [said.text for said in here.said if said.phase == "failed"]
        assert await here.result(capsule) == dict.fromkeys(wanted, True)
        return "stays: " + re.sub(r"[:=][0-9]+", "", why)
    assert follows <= any(said.data.get("post_copy", False) for said in there.said)
    capsule = await adopts(here, there, name)
    await here.has_nothing_of(name)
    assert await there.result(capsule) == dict.fromkeys(wanted, True)
    return "moves"


async def test_the_table_in_the_docs_is_what_happens(nodes: tuple[Node, Node]) -> None:
    moving = list(MOVING)
    if importlib.util.find_spec("torch") is None:  # too large to be installed for one line
        moving = [words for words in moving if "PyTorch" not in words]
    with dask.config.set({"computemesh.agent.post-copy": False}):
        found = dict.fromkeys(moving, await becomes(*nodes, moving))
    with pipes.wide():
        assert await becomes(*nodes, moving, follows=True) == found[moving[0]], "also before their memory is there"
    found |= {words: await becomes(*nodes, [words]) for words in STAYING}
    rows = [f"| {words} | {end} |" for words, end in found.items()]
    before, _, after = PAGE.read_text("utf-8").partition(HEAD)
    known, _, rest = after.partition("\n\n")
    if os.environ.get("WRITE_DOCS"):
        PAGE.write_text(before + HEAD + "\n".join(rows) + "\n\n" + rest, "utf-8")
    else:
        assert [row for row in known.splitlines() if row.split(" | ")[0][2:] in found] == rows

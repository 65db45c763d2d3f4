"""Check the documented table of supported workloads against real migrations."""

from __future__ import annotations

import importlib.util
import os
import re
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import dask
import pytest
import pytest_asyncio

from computemesh.node_agent.migration.postcopy import session
from computemesh.testing import async_wait_for
from tests.node_agent.migration.harness import Node, adopt, start_migration, two_nodes
from tests.node_agent.migration.workloads import SUPPORTED, UNSUPPORTED, run_workloads

pytestmark = pytest.mark.criu


PAGE = Path(__file__).parents[3] / "docs" / "reference" / "migration-support.md"
"""Set ``WRITE_DOCS=1`` to regenerate its table."""
TABLE_RULE = "| --- | --- |\n"


@pytest_asyncio.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[tuple[Node, Node]]:
    async with two_nodes(tmp_path) as pair:
        yield pair


async def try_migration(source: Node, target: Node, workloads: Sequence[str], post_copy: bool = False) -> str:
    """Try to migrate a task and return the table cell for the outcome. The results must be correct either way."""
    task = await source.start_task(run_workloads, workloads)
    name = task.name
    start_migration(source, target, name, post_copy=post_copy)
    (outcome,) = await async_wait_for(
        lambda: {status.phase for status in (*source.driver_messages, *target.driver_messages)} - {"started", "sent"},
        f"the migration of {workloads}",
    )
    if outcome == "failed":
        (reason,) = [status.text for status in source.driver_messages if status.phase == "failed"]
        assert await source.result(task) == dict.fromkeys(workloads, True)
        return "No: " + re.sub(r"[:=][0-9]+", "", reason)
    assert post_copy <= any(status.data.get("post_copy", False) for status in target.driver_messages)
    task = await adopt(source, target, name)
    await source.wait_for_cleanup(name)
    assert await target.result(task) == dict.fromkeys(workloads, True)
    return "Yes"


async def test_documented_support_table(nodes: tuple[Node, Node]) -> None:
    supported = list(SUPPORTED)
    if importlib.util.find_spec("torch") is None:  # PyTorch is too large for a test dependency.
        supported = [title for title in supported if "PyTorch" not in title]
    with dask.config.set({"computemesh.agent.post-copy": False}):
        outcomes = dict.fromkeys(supported, await try_migration(*nodes, supported))
    with session.large_pipes():
        assert await try_migration(*nodes, supported, post_copy=True) == outcomes[supported[0]]
    outcomes |= {title: await try_migration(*nodes, [title]) for title in UNSUPPORTED}
    rows = [f"| {title} | {outcome} |" for title, outcome in outcomes.items()]
    before, _, after = PAGE.read_text("utf-8").partition(TABLE_RULE)
    table, _, rest = after.partition("\n\n")
    if os.environ.get("WRITE_DOCS"):
        PAGE.write_text(before + TABLE_RULE + "\n".join(rows) + "\n\n" + rest, "utf-8")
    else:
        assert [row for row in table.splitlines() if row.split(" | ")[0][2:] in outcomes] == rows

"""A node whose worker could not be reached gets tasks as soon as it can be."""

from __future__ import annotations

import pytest

from computemesh.driver.nodes.reachability import probe_until_reachable


@pytest.mark.parametrize(
    ("wanted", "heard"),
    [(True, ["no answer", "no route", ""]), (False, ["no answer"])],
    ids=["cable back", "worker gone"],
)
async def test_it_is_asked_until_it_answers_or_is_gone(wanted: bool, heard: list[str]) -> None:
    faults, told = iter(["no answer", "no route", "", "never asked"]), []

    async def ask() -> str:
        return next(faults)

    def hear(fault: str) -> bool:
        told.append(fault)
        return wanted

    await probe_until_reachable(ask, hear, interval=0)
    assert told == heard
